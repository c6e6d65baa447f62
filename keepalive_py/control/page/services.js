// A row of the list: one virtual server.

import { dress, h, hint, rate, say, short } from "./dom.js";
import { option } from "./list.js";
import { draw, spark } from "./spark.js";
import { MARKS, counts, describeState, store, worstFirst } from "./store.js";

const MAX_CELLS = 40;

export function makeRow() {
  return option(
    h("span", { class: "mark" }),
    h("span", { class: "name" }, h("b"), h("span")),
    h("span", { class: "strip", "aria-hidden": "true" }),
    h("span", { class: "up" }, h("span"), h("small")),
    h("span", { class: "conns" }),
    h("span", { class: "conns rate" }),
    spark(),
  );
}

export function showRow(element, service) {
  const [mark, name, strip, up, conns, fresh, curve] = element.children;
  dress(mark, `mark ${service.state}`);
  say(name.children[0], service.title);
  const about = [service.protocol, service.scheduler, service.forwarding].filter(Boolean);
  const wrong = service.state === "bad" || service.state === "off" ? describeState(service) : counts(service.servers);
  if (wrong) about.unshift(wrong); // first, because the end may be truncated
  say(name.children[1], about.join(" · "));
  hint(name, about.join(" · "));
  showStrip(strip, service.servers);
  say(up.children[0], service.up);
  say(up.children[1], ` / ${service.servers.length}`);
  say(conns, short(service.active));
  say(fresh, rate(service.rate));
  draw(curve, store.curves.get(service.name) || []);
  element.setAttribute(
    "aria-label",
    `${service.protocol} ${service.title}, ${describeState(service)}, ${service.up} of ${service.servers.length} servers up, ` +
      `${service.active === null ? "connections unknown" : `${service.active} connections`}` +
      `${service.rate === null ? "" : `, ${rate(service.rate)} new a second`}`,
  );
}

/** Draw a cell for each server. A large pool gets a bar for each state, as wide as its share. */
function showStrip(strip, servers) {
  const isLarge = servers.length > MAX_CELLS;
  const cells = isLarge ? barsOf(servers) : servers.map(cellOf);
  strip.classList.toggle("shares", isLarge);
  while (strip.children.length > cells.length) strip.lastChild.remove();
  while (strip.children.length < cells.length) strip.append(h("i"));
  cells.forEach((cell, index) => {
    const element = strip.children[index];
    dress(element, MARKS[cell.state]);
    hint(element, cell.text);
    element.style.flexGrow = cell.size;
  });
}

function cellOf([address, state, weight, active, why]) {
  const facts = [state, why, weight === null ? "" : `weight ${weight}`, active === null ? "" : `${active} connections`];
  return { state, size: 1, text: `${address} ${facts.filter(Boolean).join(", ")}` };
}

function barsOf(servers) {
  const sizes = new Map();
  for (const [, state] of servers) sizes.set(state, (sizes.get(state) || 0) + 1);
  return [...sizes].map(([state, size]) => ({ state, size, text: `${size} ${state}` })).sort(worstFirst);
}
