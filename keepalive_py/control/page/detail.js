// Details of a virtual server: its real servers and their checks.

import { $, age, count, fill, h, short, took, when } from "./dom.js";
import { covers, overrideLine } from "./overrides.js";
import { endpoint, wordsOf } from "./search.js";
import { draw, spark } from "./spark.js";
import { MARKS, append, describeState, shownState, store, worstFirst } from "./store.js";

const MAX_FULL_SERVERS = 12; // in a larger pool, sought and failed servers come first and healthy ones get one line

let curves = new Map(); // connections by server, for the open service

export function forget() {
  curves = new Map();
  $("detail").hidden = true;
}

/** Show a row of /v1/services, with its `overrides`. Focus and scroll position stay. `sought` is the search text. */
export function showDetail(full, act, close, sought) {
  const place = $("detail"),
    service = store.byName.get(full.service);
  fill(place, [
    h(
      "div",
      { class: "head" },
      h(
        "h2",
        { id: "detail-title", tabindex: "-1", "data-focus": "title" },
        service ? `${service.title} ${service.protocol}`.trim() : full.service,
      ),
      service ? h("span", { class: `pill ${service.state}` }, describeState(service)) : null,
      h(
        "button",
        { class: "close", type: "button", "aria-label": "Close", "data-focus": "close", onclick: close },
        "×",
      ),
    ),
    facts(full, service),
    h("ul", { class: "servers" }, ...serverItems(full, act, wordsOf(sought))),
  ]);
  place.hidden = false;
}

function serverItems(full, act, words) {
  const isLarge = full.real_servers.length > MAX_FULL_SERVERS;
  const servers = full.real_servers.map((each) => ({ ...each, state: shownState(each.state, each.effective_weight) }));
  const likeness = ({ address, port }) => {
    const place = endpoint(address, port);
    return words.includes(place) || words.includes(address) ? 2 : Number(words.some((word) => place.includes(word)));
  };
  if (isLarge) servers.sort((a, b) => likeness(b) - likeness(a) || worstFirst(a, b));
  return servers.map((server) => {
    const isBrief = isLarge && server.state === "up" && !server.override;
    return h("li", { class: isBrief ? "brief" : null }, serverOf(full, server, act, isBrief));
  });
}

function facts(full, service) {
  const counters = full.counters || {};
  const pairs = [
    ["scheduler", full.scheduler],
    ["forwarding", full.forwarding],
    ["quorum", full.hysteresis ? `${full.quorum} ± ${full.hysteresis}` : full.quorum],
    ["weight alive", count(full.alive_weight)],
    ["for", age(store.at - full.changed_at)],
    ["connections", count(service?.active)],
    ["total", short(counters.connections)],
    full.sorry_server
      ? ["sorry server", `${full.sorry_server.server}${full.sorry_server.in_use ? " (in use)" : ""}`]
      : null,
    full.members ? ["addresses", full.members.join(", ")] : null,
  ];
  return h(
    "div",
    { class: "facts" },
    ...pairs.filter(Boolean).map(([name, value]) => h("span", {}, `${name} `, h("b", {}, String(value)))),
  );
}

function serverOf(full, server, act, isBrief) {
  const state = server.state,
    place = endpoint(server.address, server.port);
  const active = server.counters ? server.counters.active_connections : null;
  const mark = h("span", { class: `mark ${MARKS[state]}` });
  const name = h("b", {}, server.backup ? `${place} (backup)` : place);
  const actions = h("span", { class: "acts" }, ...buttons(full, server, place, state, act));
  if (isBrief) {
    const load = h("small", {}, `weight ${weightOf(server)}, ${count(active)} active`);
    return h("div", { class: "server" }, mark, h("span", { class: "who" }, name, load), actions);
  }
  const curve = append(curves.get(server.server) || [], active);
  curves.set(server.server, curve);
  const connections = spark(`Recent active connections, now ${active}`);
  draw(connections, curve);
  return h(
    "div",
    { class: "server" },
    mark,
    h("span", { class: "who" }, name, h("span", { class: `pill ${MARKS[state]}` }, LABELS[state] || state)),
    actions,
    ...held(full, server, place, act),
    ...handshakes(server.clients),
    h(
      "div",
      { class: "more" },
      h("span", {}, "weight ", h("b", {}, weightOf(server))),
      h("span", {}, `${server.alive ? "up" : "down"} for `, h("b", {}, age(store.at - server.changed_at))),
    ),
    h(
      "div",
      { class: "check" },
      h("span", {}, "connections"),
      connections,
      h("span", { class: "took" }, count(active)),
      h(
        "span",
        { class: "said" },
        server.counters ? `${count(server.counters.inactive_connections)} ending` : "not in table",
      ),
    ),
    ...server.checks.map(checkOf),
  );
}

function weightOf(server) {
  const weight = server.effective_weight,
    now = weight === null ? "–" : String(weight);
  return weight !== null && weight !== server.configured_weight
    ? `${now} (configured ${server.configured_weight})`
    : now;
}

const LABELS = {
  kept: "down, kept in the pool",
  suppressed: "up, suppressed for flapping",
  waiting: "up, waiting for the quorum, DNS or a check",
  weightless: "up, at weight 0",
  standby: "up, on standby",
  closed: "closed, no access control",
  ejected: "ejected, clients fail",
  leaving: "leaving, has left its source",
};

function handshakes(clients) {
  if (!clients) return [];
  const ejection = clients.ejection
    ? `; ${clients.ejection.text}; next trial from ${when(clients.ejection.trial_at)}`
    : "";
  return [
    h(
      "div",
      { class: "more" },
      `handshakes: ${count(clients.begun)} begun, ${count(clients.completed)} completed${ejection}`,
    ),
  ];
}

function held(full, server, place, act) {
  const lines = full.overrides.filter((each) => covers(each, place)).map((each) => overrideLine(each, act));
  return server.override && !server.alive ? [...lines, h("div", { class: "more" }, "its checks also fail")] : lines;
}

function buttons(full, server, place, state, act) {
  if (store.role !== "operator") return [];
  const make = (word, what) =>
    h(
      "button",
      {
        type: "button",
        "data-focus": `${what} ${place}`,
        "aria-label": `${word} ${place}`,
        onclick: () => act(what, full, server, place),
      },
      word,
    );
  return [server.checks.length ? make("Check now", "check") : null, make("Drain…", "drain")];
}

function checkOf(check) {
  const runs = check.history || [],
    last = check.last || { result: "has not run yet" };
  const curve = spark(`Latency of the last ${runs.length} checks`);
  draw(
    curve,
    runs.map((run) => run.duration_seconds),
    runs.flatMap((run, at) => (run.passed === false ? [at] : [])),
  );
  const text = describeResult(check, last);
  const style = { failed: "whole bad", unknown: "whole" }[last.result] ?? ""; // an error gets a line of its own
  return h(
    "div",
    { class: "check" },
    h("code", {}, check.kind),
    curve,
    h("span", { class: "took" }, took(check.duration_seconds)),
    h("span", { class: `said ${style}`, title: text }, text),
  );
}

function describeResult(check, last) {
  if (last.result === "passed" && !check.up) return `passed ${check.successes} of ${check.rise} times in a row`;
  if (last.result === "failed") return [last.reason, last.detail].filter(Boolean).join(": ");
  if (last.result === "unknown") return `unknown: ${last.reason} ${last.detail}`;
  return [last.result, last.detail].filter(Boolean).join(": ");
}
