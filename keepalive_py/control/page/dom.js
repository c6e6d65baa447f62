// Elements and formats for all parts of the page.

export const $ = (id) => document.getElementById(id);

/** Create an element: h("b", {class: "x", onclick: f, "aria-label": "y"}, "text", child, …). */
export function h(tag, about = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(about)) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) element[name] = value;
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.filter((child) => child !== null && child !== undefined));
  return element;
}

/** Set a text. Unchanged elements are not touched, which would cost a layout. */
export function say(element, text) {
  if (element.textContent !== String(text)) element.textContent = text;
}

export function dress(element, name) {
  if (element.className !== name) element.className = name;
}

/** Set the tooltip. */
export function hint(element, text) {
  if (element.title !== text) element.title = text;
}

/** Give an element these children. What is unchanged stays in place, with its focus and its selected text. If a
 *  focused element has moved, the focus follows its `data-focus`; if it is gone, `element` gets the focus. */
export function fill(element, children) {
  const focused = element.contains(document.activeElement) ? document.activeElement : null;
  patchChildren(element, children.filter(Boolean));
  if (!focused || focused.isConnected) return;
  const moved = element.querySelector(`[data-focus="${CSS.escape(focused.dataset.focus)}"]`);
  (moved || element).focus({ preventScroll: true });
}

function patchChildren(element, wanted) {
  const present = [...element.childNodes];
  for (const surplus of present.slice(wanted.length)) surplus.remove();
  wanted.forEach((child, at) => (present[at] ? patch(present[at], child) : element.append(child)));
}

/** A button with another `data-focus` is replaced, so that a click that has begun cannot get another meaning. */
function patch(node, wanted) {
  if (node.nodeName !== wanted.nodeName || node.dataset?.focus !== wanted.dataset?.focus) node.replaceWith(wanted);
  else if (node.nodeType === Node.TEXT_NODE) say(node, wanted.data);
  else {
    for (const name of node.getAttributeNames())
      if (name !== "open" && !wanted.hasAttribute(name)) node.removeAttribute(name); // the user opens <details>
    for (const { name, value } of wanted.attributes)
      if (node.getAttribute(name) !== value) node.setAttribute(name, value);
    node.onclick = wanted.onclick;
    patchChildren(node, [...wanted.childNodes]);
  }
}

const numbers = new Intl.NumberFormat("en");
export const count = (value) => (value === null || value === undefined ? "–" : numbers.format(value));

/** Shorten a number: 1234567 -> 1.23M. */
export function short(value) {
  if (value === null || value === undefined) return "–";
  for (const [limit, unit] of [
    [1e9, "G"],
    [1e6, "M"],
    [1e4, "k"],
  ]) {
    if (value >= limit) return (value / (unit === "k" ? 1e3 : limit)).toPrecision(3) + unit;
  }
  return numbers.format(value);
}

/** Format a rate; below 10 it has a decimal. */
export const rate = (value) => short(value && (value < 10 ? Math.round(value * 10) / 10 : Math.round(value)));

export function took(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  if (seconds < 0.001) return `${Math.round(seconds * 1e6)} µs`;
  if (seconds < 1) return `${(seconds * 1000).toPrecision(seconds < 0.01 ? 2 : 3)} ms`;
  return `${seconds.toFixed(seconds < 10 ? 2 : 1)} s`;
}

export function age(seconds) {
  if (seconds < 0) seconds = 0;
  if (seconds < 60) return `${Math.floor(seconds)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
  return `${Math.floor(seconds / 86400)} d ${Math.floor((seconds % 86400) / 3600)} h`;
}

export const many = (number, word) => `${count(number)} ${word}${number === 1 ? "" : "s"}`;

/** Format a time, with the date unless it is today. */
export function when(at) {
  const date = new Date(at * 1000),
    two = (number) => String(number).padStart(2, "0");
  const time = `${two(date.getHours())}:${two(date.getMinutes())}`;
  if (date.toDateString() === new Date().toDateString()) return time;
  return `${date.getFullYear()}-${two(date.getMonth() + 1)}-${two(date.getDate())} ${time}`;
}

export const clock = (at) => new Date(at * 1000).toTimeString().slice(0, 8);

let toasting;
export function toast(text) {
  const place = $("toast");
  place.textContent = text;
  place.classList.add("shown");
  clearTimeout(toasting);
  toasting = setTimeout(() => place.classList.remove("shown"), 5000);
}
