// The state of the daemon, and the connections of the last minutes.

import { endpoint, matcher } from "./search.js";

export const MAX_POINTS = 40; // of a curve

export const store = {
  services: [],
  byName: new Map(),
  summary: null,
  announcer: null,
  vrrp: [],
  cluster: null,
  at: 0,
  role: "read-only",
  caller: "",
  isTeam: false, // the token is limited to some services
  overrides: [],
  events: [],
  total: [],
  curves: new Map(),
};

// A server of /v1/overview is an array: address, state, weight, active connections, why it is down, and
// then what each failed check says.
export const stateOfServer = ([, state]) => state;
const connectionsOfServer = ([, , , active]) => active;

/** A healthy server with weight 0 gets no clients, so the page counts it as out. */
export const shownState = (state, weight) => (state === "up" && weight === 0 ? "weightless" : state);

/** Store a response of /v1/overview. */
export function update(overview) {
  const seconds = overview.at - store.at,
    earlier = store.byName;
  store.at = overview.at;
  store.summary = overview.summary;
  store.announcer = overview.announcer;
  store.vrrp = overview.vrrp?.instances || [];
  store.cluster = overview.cluster;
  for (const row of overview.overview) for (const server of row.servers) server[1] = shownState(server[1], server[2]);
  store.services = overview.overview.map((row, place) => ({
    ...row,
    name: row.service,
    place,
    ...stateOf(row),
    title: titleOf(row),
    protocol: isByMark(row) ? "" : row.protocol,
  }));
  store.byName = new Map(store.services.map((service) => [service.name, service]));
  for (const service of store.services) service.rate = rateOf(service, earlier.get(service.name), seconds);
  if (!seconds) return; // a busy daemon repeats a response
  const before = store.curves,
    known = store.services.filter((each) => each.rate !== null);
  store.curves = new Map(store.services.map((each) => [each.name, append(before.get(each.name) || [], each.rate)]));
  store.total = append(store.total, known.length ? known.reduce((sum, each) => sum + each.rate, 0) : null);
}

/** Return the new connections a second since the last response; null if that is unknown. */
function rateOf(service, earlier, seconds) {
  if (!earlier || service.connections === null || earlier.connections === null) return null;
  if (!seconds) return earlier.rate;
  return service.connections < earlier.connections ? null : (service.connections - earlier.connections) / seconds;
}

export function append(curve, value) {
  curve.push(value);
  if (curve.length > MAX_POINTS) curve.shift();
  return curve;
}

export const HELD = new Set(["drained", "disabled", "weightless"]);
/** The shape and colour of each state of a server. */
export const MARKS = {
  up: "ok",
  down: "bad",
  kept: "bad",
  suppressed: "warn",
  waiting: "warn",
  drained: "held",
  disabled: "held",
  weightless: "held",
  standby: "off",
  closed: "bad",
  ejected: "bad",
  leaving: "off",
};

const MARK_ORDER = ["bad", "warn", "held", "off", "ok"];
/** Compare two things that have the state of a server. */
export const worstFirst = (a, b) => MARK_ORDER.indexOf(MARKS[a.state]) - MARK_ORDER.indexOf(MARKS[b.state]);

/** state: ok, warn (some servers are down), bad (no server is usable), off (suspended), held (drained or disabled servers). */
function stateOf(row) {
  const states = row.servers.map(stateOfServer);
  const up = states.filter((state) => state === "up").length;
  const held = states.filter((state) => HELD.has(state)).length;
  const known = row.servers.map(connectionsOfServer).filter((connections) => connections !== null);
  const active = known.length ? known.reduce((sum, connections) => sum + connections, 0) : null;
  const wrong = states.some((each) => MARKS[each] === "bad" || each === "suppressed");
  const failover = row.served && (row.tier === "backup" || row.tier === "both");
  // The quorum also counts servers that are drained, disabled or have weight 0.
  const unserved = row.quorum_up && (!row.served || row.tier === "sorry");
  let state = "ok";
  if (row.suspended) state = "off";
  else if (failover) state = "warn";
  else if (!row.quorum_up || unserved) state = "bad";
  else if (wrong) state = "warn";
  else if (held) state = "held";
  return { state, up, held, unserved, failover, down: states.filter((each) => each === "down").length, active };
}

/** A firewall mark takes packets of any protocol. */
const isByMark = (row) => row.fwmark !== undefined || row.members?.every((member) => member.startsWith("fwmark"));

function addressOf(row) {
  if (row.address !== undefined) return endpoint(row.address, row.port);
  return row.fwmark !== undefined ? row.service.replace("FWM", "fwmark") : `group ${row.group}`;
}

/** Return the name of a service, if it has one, and its address. Several services may share a name. */
function titleOf(row) {
  return row.service_name ? `${row.service_name} ${addressOf(row)}` : addressOf(row);
}

export const WORDS = { ok: "up", warn: "degraded", bad: "no quorum", off: "suspended", held: "up" };

/** Describe the state of a service. */
export function describeState(service) {
  const sorry = service.sorry_server && service.sorry_server.in_use ? ", sorry server in use" : "";
  if (service.failover) return "backup servers in use";
  return (service.unserved ? "no server gets connections" : WORDS[service.state]) + sorry;
}

const SHORT = { kept: "kept although down", weightless: "at weight 0" };

/** Count the servers that are not simply up, by state: "1 down, 2 drained". */
export function counts(servers) {
  const found = new Map();
  for (const [, state] of servers) if (state !== "up") found.set(state, (found.get(state) || 0) + 1);
  return [...found].map(([state, number]) => `${number} ${SHORT[state] || state}`).join(", ");
}

const TESTS = {
  all: () => true,
  trouble: (service) => service.state === "warn" || service.state === "bad",
  held: (service) => service.held > 0,
};
const RANK = { bad: 0, warn: 1, held: 2, off: 3, ok: 4 };
const ORDERS = {
  config: (a, b) => a.place - b.place,
  trouble: (a, b) => RANK[a.state] - RANK[b.state] || b.down - a.down || a.place - b.place,
  connections: (a, b) => (b.active || 0) - (a.active || 0) || (b.rate || 0) - (a.rate || 0) || a.place - b.place,
  name: (a, b) => a.title.localeCompare(b.title, "en", { numeric: true }),
};

export function selected(filter, sort, words) {
  const found = store.services.filter(TESTS[filter]).filter(matcher(words));
  return sort === "config" ? found : found.sort(ORDERS[sort]);
}

export const counted = (filter) => store.services.reduce((sum, service) => sum + (TESTS[filter](service) ? 1 : 0), 0);
