// Polls the API, shows the result, and warns when the data is old.

import { $, age, clock, dress, h, many, say, toast } from "./dom.js";
import { Unauthorised, enter, follow, get, hasLink, hasToken, needsLink, setToken } from "./api.js";
import { makeActions } from "./actions.js";
import { forget, showDetail } from "./detail.js";
import { VirtualList } from "./list.js";
import {
  addEvents,
  makeTiles,
  noEvents,
  showAttention,
  showClientAddresses,
  showNetwork,
  showTiles,
} from "./panels.js";
import { showOverrides } from "./overrides.js";
import { showRedundancy } from "./redundancy.js";
import { makeRow, showRow } from "./services.js";
import { counted, selected, store, update } from "./store.js";

const MIN_POLL_INTERVAL = 2000; // ms
const MAX_POLL_INTERVAL = 5000; // ms; a slow response may have waited for a daemon that is well again
const STALE_AGE = 8000,
  LOST_AGE = 20000; // ms since the last response
const FILTERS = { all: "All", trouble: "Trouble", held: "Drained" };

const view = {
  filter: "all",
  caller: "", // the name and the rights of the token, as JSON
  open: null, // the name of the service whose details are shown
  answered: 0, // time of the last response
  changed: 0, // time of the last response with new data
  failure: "", // why the last request has failed
  locked: false, // the API wants a token
  following: false, // the stream of events was started
  asking: false, // a refresh is running
  again: false, // another refresh was requested meanwhile
  rest: 0, // ms that must pass between two refreshes
  ended: 0, // when the last refresh ended, on the clock of `performance`
  began: Date.now(),
};

const list = new VirtualList($("rows"), {
  make: makeRow,
  show: showRow,
  key: (service) => service.name,
  pick: (service) => open(service.name),
});
const act = makeActions(() => refresh());

// Polling.

let timer = 0;

async function refresh() {
  clearTimeout(timer);
  if ($("entry").open) return; // closing it refreshes
  if (view.asking) {
    view.again = true;
    return;
  }
  view.asking = true;
  const began = performance.now();
  try {
    if (!(await loadCaller())) return location.reload(); // nothing that the former rights have shown may stay
    const before = store.at;
    update(await get("/v1/overview"));
    if (store.at !== before) view.changed = Date.now(); // a busy daemon repeats a response for a while
    await refreshOverrides();
    if (view.open) await refreshDetail();
    view.answered = Date.now();
    view.failure = "";
    view.locked = false;
    show();
    followEvents();
  } catch (error) {
    view.failure = describe(error);
    view.locked = error instanceof Unauthorised;
    if (view.locked) askForToken(hasToken() ? error.plain : linkTrouble);
  }
  view.asking = false;
  showLink();
  const cost = performance.now() - began;
  view.rest = Math.min(4 * cost, MAX_POLL_INTERVAL); // limits the load on the daemon
  view.ended = performance.now();
  let pause = Math.min(Math.max(MIN_POLL_INTERVAL, 10 * cost), MAX_POLL_INTERVAL);
  if (view.again) pause = Math.max(150, view.rest);
  else if (document.hidden) pause = 30000;
  view.again = false;
  timer = setTimeout(refresh, pause);
}

/** fetch() throws a TypeError with a text of the browser when the server does not answer; others are bugs of this page. */
function describe(error) {
  if (error instanceof TypeError && /fetch|network/i.test(error.message)) return "no response";
  if (error instanceof TypeError || error instanceof ReferenceError) console.error(error.stack);
  return error.message;
}

/** Return false if the token has other rights than before, or belongs to somebody else. */
async function loadCaller() {
  const caller = await get("/v1/caller");
  view.caller ||= JSON.stringify(caller);
  store.caller = caller.name;
  store.role = caller.role;
  store.isTeam = Boolean(caller.services);
  say($("who"), `${caller.name} · ${caller.role}`);
  return view.caller === JSON.stringify(caller);
}

let linkTrouble = ""; // error of the link that opened this page

/** `reason`: the error of the last token. */
function askForToken(reason) {
  setToken("");
  say($("entry-trouble"), reason);
  $("entry-trouble").hidden = !reason;
  say($("entry-title"), needsLink() ? "New link required" : "Token required");
  $("entry-link").hidden = !needsLink();
  for (const part of $("entry").querySelectorAll("#entry-kept, .field, .buttons")) part.hidden = needsLink();
  if (!$("entry").open) $("entry").showModal();
}

$("entry-form").addEventListener("submit", () => {
  setToken($("entry-token").value.trim());
  $("entry-token").value = "";
});
$("entry").addEventListener("close", refresh);

let scheduled = 0;
/** Refresh soon after an event, within the limits on the load. */
function refreshSoon() {
  const wait = Math.max(250, view.ended + view.rest - performance.now());
  if (!scheduled && !document.hidden)
    scheduled = setTimeout(() => {
      scheduled = 0;
      refresh();
    }, wait);
}

// Display.

function show() {
  const { summary } = store;
  document.title = `${summary.services.with_quorum < summary.services.total ? "▲ " : ""}${summary.host || "keepalive_py"}`;
  say($("host"), summary.host || "");
  document.body.classList.toggle("only-vrrp", !store.services.length && store.vrrp.length > 0);
  showTiles();
  showRedundancy();
  showFilters();
  showList();
  showAttention(open);
  showClientAddresses();
  showNetwork(act);
  showOverrides(act);
  const parts = [
    `version ${summary.version}`,
    `up ${age(summary.uptime_seconds)}`,
    many(summary.reloads, "reload"),
    ...(summary.config_files || []).slice(0, 1),
  ];
  say($("foot"), parts.join("  ·  "));
}

function showList() {
  const services = selected(view.filter, $("sort").value, $("find").value);
  list.set(services);
  const isSearch = $("find").value.trim() !== "";
  const hidden = isSearch ? selected("all", "config", $("find").value).length - services.length : 0;
  $("nothing").hidden = services.length > 0 && !hidden;
  if (hidden) say($("nothing"), `The filter “${FILTERS[view.filter]}” hides ${many(hidden, "matching service")}.`);
  else say($("nothing"), store.services.length ? "No service matches." : "No services are configured.");
}

function showFilters() {
  const place = $("filters");
  if (!place.children.length) {
    for (const name of Object.keys(FILTERS)) {
      place.append(
        h(
          "button",
          {
            type: "button",
            "data-filter": name,
            onclick: () => {
              view.filter = name;
              showFilters();
              showList();
            },
          },
          FILTERS[name],
          h("span", { class: "n" }),
        ),
      );
    }
  }
  for (const button of place.children) {
    button.setAttribute("aria-pressed", String(button.dataset.filter === view.filter));
    say(button.lastChild, counted(button.dataset.filter));
  }
}

/** Show the age of the data. */
function showLink() {
  if (view.locked) {
    dress($("link"), "link stale");
    say($("link-text"), needsLink() ? "needs a new link" : "needs a token");
    document.body.classList.toggle("lost", view.answered > 0);
    $("banner").hidden = true;
    return;
  }
  const since = (view.answered && view.changed) || view.began;
  const old = Date.now() - since;
  const silent = Date.now() - (view.answered || view.began) > LOST_AGE;
  let state = "live";
  if (!view.answered && !view.failure) state = "";
  else if (silent || (view.failure && old > MIN_POLL_INTERVAL * 2)) state = "lost";
  else if (old > STALE_AGE || view.failure) state = "stale";
  dress($("link"), `link ${state}`);
  const ago = Math.round(old / 1000);
  say($("link-text"), { live: "live", stale: `${ago} s old`, lost: "no connection" }[state] ?? "connecting");
  document.body.classList.toggle("lost", state === "lost");
  $("banner").hidden = state !== "lost";
  if (state === "lost") {
    const what = view.answered ? `The page shows the state of ${clock(since / 1000)}.` : "";
    say($("banner-text"), `No response from the daemon${view.failure ? ` (${view.failure})` : ""}. ${what}`);
  }
}

// Events.

let fresh = [];
const missed = (number) => ({
  at: Date.now() / 1000,
  kind: "events_missed",
  reason: "",
  text: `${number} events were missed`,
});

/** Called after the first response, which proves that the token is valid. */
function followEvents() {
  if (view.following) return;
  view.following = true;
  follow(
    "/v1/events?oldest=true",
    (event) => {
      fresh.push(event.missed === undefined ? event : missed(event.missed));
      if (fresh.length === 1)
        requestAnimationFrame(() => {
          addEvents(fresh);
          fresh = [];
        });
      refreshSoon();
    },
    (error) => noEvents(error.message),
  );
}

// One service.

function open(name) {
  location.hash = `#/${encodeURIComponent(name)}`;
}

function leave() {
  if (view.open) history.pushState(null, "", location.pathname);
  followAddress();
}

function close() {
  leave();
  $("rows").focus({ preventScroll: true });
}

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text; // somebody has typed a stray %
  }
}

async function followAddress() {
  if (hasLink()) return location.reload(); // a link with a token was pasted into this tab
  const name = location.hash.startsWith("#/") ? decoded(location.hash.slice(2)) : null;
  if (name !== view.open) forget();
  view.open = name;
  list.choose(name);
  if (name === null) return;
  try {
    await refreshDetail();
    $("detail").scrollIntoView({ block: "nearest" });
    $("detail-title")?.focus({ preventScroll: true });
  } catch (error) {
    view.failure = describe(error);
    showLink();
  }
}

async function refreshOverrides() {
  const { overrides, drains } = store.summary; // for a team, `overrides` omits those of all services
  const mayHaveSome = overrides || drains?.length || store.isTeam || store.cluster;
  const found = mayHaveSome ? await get("/v1/overrides") : { addresses: [], overrides: [], elsewhere: [] };
  store.overrides = [...found.addresses, ...found.overrides, ...found.elsewhere];
}

async function refreshDetail() {
  const name = view.open,
    found = await get(`/v1/services?service=${encodeURIComponent(name)}`);
  const { overrides } = store.overrides.length
    ? await get(`/v1/overrides?service=${encodeURIComponent(name)}`)
    : { overrides: [] };
  if (view.open !== name) return;
  const row = found.services.find((each) => each.service === name) || found.services[0]; // a mark selects both families
  if (row) return showDetail({ ...row, overrides }, act, close, $("find").value);
  toast(`${name} is no longer configured.`);
  history.replaceState(null, "", location.pathname); // or Back would lead here again
  followAddress();
  $("rows").focus({ preventScroll: true });
}

/** Show the results of a search from their beginning. */
function search() {
  if (getComputedStyle($("detail")).position === "fixed") leave(); // it covers the list
  showList();
  list.go(0);
  $("list").scrollTop = 0;
  $("list").parentElement.scrollIntoView({ block: "start" });
}

// Keys and other input.

addEventListener("hashchange", followAddress);
addEventListener("online", refresh);
document.addEventListener("visibilitychange", () => {
  if (!document.hidden) refresh();
});
$("node").addEventListener("click", () => act("drain node"));
$("retry").addEventListener("click", refresh);
$("find").addEventListener("input", search);
$("skip").addEventListener("click", (event) => {
  event.preventDefault(); // the address names the open service
  $("rows").focus();
});
$("sort").addEventListener("change", showList);
document.addEventListener("keydown", (event) => {
  const typing = event.target.matches("input, select, textarea") || event.target.closest("dialog");
  if (event.key === "Escape" && !event.target.closest("dialog")) {
    if (event.target === $("find")) {
      $("find").value = "";
      showList();
      $("rows").focus();
    } else if (view.open) close();
  } else if (event.key === "/" && !typing) {
    event.preventDefault();
    $("find").focus();
    $("find").select();
  } else if (event.key === "ArrowDown" && event.target === $("find")) $("rows").focus();
  else if (event.key === "Enter" && event.target === $("find")) list.pickHere();
});

const bar = document.querySelector(".bar");
new ResizeObserver(() => document.body.style.setProperty("--bar", `${bar.offsetHeight}px`)).observe(bar);

makeTiles();
setInterval(showLink, 1000);
await enter().catch((error) => {
  linkTrouble = view.failure = error.message;
});
await refresh();
if (location.hash) followAddress();
