// The summary tiles, and the panels beside the list: attention, announcements, events.

import { $, age, clock, count, fill, h, many, rate, say, short, when } from "./dom.js";
import { draw, spark } from "./spark.js";
import { HELD, counts, describeState, stateOfServer, store } from "./store.js";

const MAX_NOTES = 5,
  MAX_EVENTS = 300;
const NODE = "all"; // key of a drain of all addresses
const BAD_ENDINGS = new Set(["down", "lost", "failed", "refused", "withdrawn"]); // last words of event kinds

// Tiles.

const tiles = {};

export function makeTiles() {
  for (const [name, title] of Object.entries({
    services: "Services with quorum",
    servers: "Real servers up",
    connections: "New connections",
    vips: "Addresses announced",
    vrrp: "VRRP master",
    uplinks: "Uplinks up",
    table: "Kernel table",
    capacity: "Capacity used",
  })) {
    const value = h("span"),
      small = h("small"),
      note = h("div", { class: "note" });
    const tile = h("div", { class: "tile" }, h("h3", {}, title), h("div", { class: "value" }, value, small), note);
    tiles[name] = { tile, value, small, note };
    $("tiles").append(tile);
  }
  for (const name of ["services", "servers"]) {
    tiles[name].bars = h(
      "div",
      { class: "bars", "aria-hidden": "true" },
      h("b", { class: "ok" }),
      h("b", { class: "held" }),
      h("b", { class: "bad" }),
    );
    tiles[name].note.before(tiles[name].bars);
  }
  tiles.connections.curve = spark();
  tiles.connections.tile.append(tiles.connections.curve);
}

function tile(name, value, small, note, state = "") {
  const { tile: element, value: first, small: second, note: third } = tiles[name];
  element.className = `tile ${state}`;
  say(first, value);
  say(second, small);
  say(third, note);
  third.title = note;
}

function bars(name, ...parts) {
  const total = parts.reduce((sum, part) => sum + part, 0) || 1;
  [...tiles[name].bars.children].forEach((bar, place) => {
    bar.style.width = `${(100 * parts[place]) / total}%`;
  });
}

export function showTiles() {
  const { summary, announcer, services } = store;
  const servers = services.flatMap((service) => service.servers);
  const held = servers.filter((server) => HELD.has(stateOfServer(server))).length;
  const up = services.reduce((sum, service) => sum + service.up, 0),
    down = servers.filter((server) => stateOfServer(server) === "down" || stateOfServer(server) === "kept").length;
  const { total, with_quorum: quorum, suspended } = summary.services;
  tile(
    "services",
    count(quorum),
    `of ${count(total)}`,
    suspended ? `${count(suspended)} suspended` : "",
    quorum < total ? "bad" : "",
  );
  bars("services", quorum, 0, total - quorum);
  tile("servers", count(up), `of ${count(servers.length)}`, counts(servers), down ? "warn" : "");
  bars("servers", servers.length - held - down, held, down);
  tile(
    "connections",
    rate(store.total.at(-1)),
    "a second",
    `${short(services.reduce((sum, each) => sum + (each.active || 0), 0))} active`,
  );
  draw(tiles.connections.curve, store.total);
  showAnnounced(announcer);
  showRouters(store.vrrp);
  showTable(summary.table, summary.problems || []);
  showCapacity(summary.capacity?.resources[0], summary.problems || []);
  for (const name of ["services", "servers", "connections"]) tiles[name].tile.hidden = !services.length;
  tiles.table.tile.hidden = !services.length && !summary.table.trouble;
}

function showCapacity(tightest, problems) {
  tiles.capacity.tile.hidden = !tightest;
  if (!tightest) return;
  const severities = problems
    .filter(({ kind }) => kind === "conntrack_full" || kind === "local_address_full")
    .map((each) => each.severity);
  const state = severities.includes("critical") ? "bad" : severities.length ? "warn" : "";
  tile(
    "capacity",
    `${Math.round(100 * tightest.used_ratio)} %`,
    `of ${short(tightest.limit)}`,
    tightest.where ? `ports of ${tightest.where}` : "connection tracking",
    state,
  );
}

function showAnnounced(announcer) {
  const vips = Object.values(announcer?.vips || {}),
    uplinks = Object.values(announcer?.uplinks || {});
  tiles.vips.tile.hidden = !announcer?.vips;
  tiles.uplinks.tile.hidden = !uplinks.length;
  if (!announcer?.vips) return;
  const announced = vips.filter((vip) => vip.state === "announced").length;
  const others = ["last_resort", "draining", "withdrawn", "not_announced"].map((state) => [
    vips.filter((vip) => vip.state === state).length,
    state,
  ]);
  const note = announcer.drains?.[NODE]
    ? "the node is drained"
    : others
        .filter(([number]) => number)
        .map((each) => each.join(" ").replace("_", " "))
        .join(", ");
  tile("vips", count(announced), `of ${count(vips.length)}`, note, announced < vips.length ? "warn" : "");
  const up = uplinks.filter((uplink) => uplink.state === "up").length;
  tile(
    "uplinks",
    up,
    `of ${uplinks.length}`,
    Object.keys(announcer.uplinks || {}).join(", "),
    up === 0 ? "bad" : up < uplinks.length ? "warn" : "",
  );
}

function showRouters(instances) {
  const number = (state) => instances.filter((each) => each.state === state).length;
  const others = ["BACKUP", "FAULT"].filter(number).map((state) => `${number(state)} ${state.toLowerCase()}`);
  const note = store.summary.drains?.includes(NODE) ? "the node is drained" : others.join(", ");
  tile("vrrp", count(number("MASTER")), `of ${count(instances.length)}`, note, number("FAULT") ? "warn" : "");
  tiles.vrrp.tile.hidden = !instances.length;
}

function showTable(table, problems) {
  const repaired = table.policy === "repair" && table.in_sync;
  const absent = problems.find((problem) => problem.kind === "no_dataplane");
  if (absent) tile("table", "none", "", absent.what, "bad");
  else if (table.trouble) tile("table", "unknown", "", table.trouble, "bad");
  else if (table.refused_steps)
    tile("table", "refused", `${table.refused_steps} steps`, table.drift[0] || table.dataplane, "bad");
  else if (table.drift.length)
    tile("table", repaired ? "repaired" : "changed", "", `by another program: ${table.drift[0]}`, "warn");
  else tile("table", "in sync", "", `${table.dataplane}${table.repaired ? `, ${table.repaired} repaired so far` : ""}`);
}

// Attention.

export function showAttention(open) {
  const notes = [...troubles()];
  const limit = Math.max(MAX_NOTES, notes.filter((note) => note.isProblem).length); // only here are they shown
  const shown = notes.slice(0, limit).map((note) => h("li", {}, line(note, open)));
  if (notes.length > limit)
    shown.push(
      h(
        "li",
        {},
        h(
          "div",
          { class: "note" },
          h("span"),
          h("small", {}, `and ${notes.length - limit} more: show “trouble” in the list`),
          h("span"),
        ),
      ),
    );
  if (!notes.length) shown.push(h("li", { class: "well" }, h("span", { class: "mark ok" }), "No problems."));
  fill($("attention"), shown);
  say($("attention-count"), notes.length ? count(notes.length) : "");
}

function line(note, open) {
  const parts = [
    h("span", { class: `mark ${note.state}` }),
    h("span", {}, h("b", {}, note.title), note.isFolded ? folded(note.text) : h("small", {}, note.text)),
    h("span", { class: "more" }, note.more || ""),
  ];
  return note.service
    ? h("button", { type: "button", "data-focus": note.title, onclick: () => open(note.service) }, ...parts)
    : h("div", { class: "note" }, ...parts);
}

/** Show the first reason for a refusal. Its remedies and further causes are a click away. */
function folded(text) {
  const end = /(?<=\))(?<!\d \([^()\s]*\)): |\. (?=[A-Z`])/.exec(text); // not after the name in "192.0.2.1:80 (shop): "
  if (!end) return h("small", {}, text);
  return h(
    "small",
    {},
    h("details", {}, h("summary", {}, text.slice(0, end.index)), text.slice(end.index + end[0].length)),
  );
}

function* troubles() {
  const outages = new Map(
    store.services.filter((service) => service.state === "bad").map((service) => [service.name, ""]),
  );
  for (const { kind, severity, what, where, evidence, remedy } of store.summary.problems || []) {
    if (kind === "no_server" && outages.has(where)) {
      // the line of its service tells it
      outages.set(where, `. Remedy: ${remedy}`);
      continue;
    }
    const title = where ? `${where}: ${what}` : what.charAt(0).toUpperCase() + what.slice(1);
    yield {
      state: { critical: "bad", note: "off" }[severity] || "warn",
      title,
      text: [evidence, remedy && `Remedy: ${remedy}`].filter(Boolean).join(". "),
      isProblem: true,
      isFolded: kind === "reload_refused",
    };
  }
  for (const service of store.services) {
    if (service.state === "bad")
      yield {
        state: "bad",
        title: service.title,
        text:
          [describeState(service), counts(service.servers), some(failures(service))].filter(Boolean).join(": ") +
          outages.get(service.name),
        isProblem: Boolean(outages.get(service.name)),
        service: service.name,
        more: service.quorum_up ? "" : age(store.at - service.changed_at), // the time is that of the quorum
      };
  }
  yield* networkTroubles();
  yield* nodeTroubles(store.summary);
  const { table } = store.summary;
  if (table.drift.length)
    yield {
      state: "warn",
      title: `Another program changed the IPVS table${table.policy === "repair" && table.in_sync ? "; it was repaired" : ""}`,
      text: table.drift.join("; "),
    };
  yield* downServers();
}

function* nodeTroubles({ session_replication: replication }) {
  if (replication && !replication.can_stop)
    yield { state: "warn", title: "Connections have no copies", text: "They are lost if this node stops now" };
}

function* networkTroubles() {
  const { announcer } = store;
  for (const [name, drain] of Object.entries(announcer?.drains || {})) {
    const text = `by ${drain.by || "unknown"}${drain.reason ? `: ${drain.reason}` : ""}`;
    yield {
      state: "held",
      title: name === NODE ? "This node is drained" : `${name} is drained`,
      text,
      more: drain.expires_at ? `until ${when(drain.expires_at)}` : "",
    };
  }
  for (const name of announcer ? [] : store.summary.drains || [])
    yield {
      state: "held",
      title: name === NODE ? "This node is drained" : `${name} is drained`,
      text: "VRRP yields to another node",
    };
  yield* clusterTroubles();
}

function* clusterTroubles() {
  const { cluster } = store;
  if (!cluster) return;
  const outage = cluster.maintenance,
    newest = cluster.newest_version;
  if (outage)
    yield {
      state: "held",
      title: `${outage.node} is ${outage.action}`,
      text: `by ${outage.by}${outage.reason ? `: ${outage.reason}` : ""}`,
    };
  if (newest?.failure && !hasRecovered(cluster))
    yield {
      state: "warn",
      title: `Version ${newest.number} of the configuration stopped`,
      text: newest.failure,
      isFolded: true,
    };
  const own = cluster.own_texts;
  for (const name of own?.nodes ?? [])
    yield {
      state: "warn",
      title: name,
      text: "runs a text of its own, and takes no version",
      more: `to replace that: ${own.command}`,
    };
  for (const [name, node] of Object.entries(cluster.nodes))
    if (node.hold && name !== cluster.node && !own?.nodes.includes(name))
      yield {
        state: "warn",
        title: name,
        text: "is held, and does not run its files",
        more: `to run them, there: keepalive-ctl reload --confirm ${node.hold}`,
      };
  for (const name of cluster.missing_nodes ?? [])
    yield { state: "warn", title: name, text: "is missing from the cluster" };
  for (const [server, nodes] of Object.entries(cluster.disagreements))
    yield { state: "warn", title: server, text: `down only for ${nodes.join(", ")}: check the network of these nodes` };
}

/** Tell whether a failed version is over: all nodes run the good one, and none is left with a refused edit. */
function hasRecovered({ newest_version: newest, nodes }) {
  const good = newest.is_complete ? newest.number : newest.good;
  const sharing = Object.values(nodes).filter((node) => Number.isInteger(node.version_running));
  return (
    sharing.length > 0 &&
    sharing.every((node) => node.version_running === good && !node.version_differs && !node.refused)
  );
}

const some = (names) =>
  names.length > 3 ? `${names.slice(0, 3).join(", ")} and ${names.length - 3} more` : names.join(", ");

const failures = (service) =>
  service.servers.filter(([, , , , , said]) => said).map(([name, , , , , said]) => `${name} (${said})`);

/** Report a server that is down in several services once, and the servers of one service together. */
function* downServers() {
  const found = new Map(),
    alone = new Map();
  for (const service of store.services) {
    if (service.state === "bad") continue; // reported as a whole
    for (const [name, state, , , reason, why = reason] of service.servers) {
      if (state !== "down" && state !== "kept") continue;
      const known = found.get(name) || { why: state === "kept" ? `${why}, kept in the pool` : why, services: [] };
      known.services.push(service);
      found.set(name, known);
    }
  }
  for (const [name, { why, services }] of found) {
    if (services.length > 1)
      yield {
        state: "warn",
        title: name,
        text: `down in ${services.length} services (${why})`,
        service: services[0].name,
      };
    else alone.set(services[0], [...(alone.get(services[0]) || []), `${name} (${why})`]);
  }
  for (const [service, names] of alone) {
    yield {
      state: "warn",
      title: service.title,
      text: some(names),
      more: `${names.length} of ${service.servers.length} down`,
      service: service.name,
    };
  }
}

// Announcements.

/** Show how many connections carried the client's address to a FULLNAT server, and what else the program did. */
export function showClientAddresses() {
  const { counters, services } = store.summary.client_addresses || {};
  $("client-addresses").hidden = !counters;
  if (!counters) return;
  const more = Object.entries(counters)
    .filter(([name, value]) => value && !name.startsWith("inserted"))
    .map(([name, value]) => `${count(value)} ${name.replace("_", " ")}`);
  say(
    $("client-addresses"),
    [
      `Client addresses (TOA): ${many(services, "service")}, ${many(counters.inserted_syn, "connection")}`,
      ...more,
    ].join(", "),
  );
}

/** Show how traffic reaches this node, and who has copies of its connections. Without either, the panel is hidden. */
export function showNetwork(act) {
  const { announcer } = store;
  const replication = store.summary.session_replication;
  const vips = Object.values(announcer?.vips || {});
  $("network-panel").hidden = !announcer?.vips && !replication && $("client-addresses").hidden;
  say($("network-title"), announcer?.vips ? "Announcements" : "Network");
  const text = JSON.stringify([announcer, store.role, replication]);
  if ($("network").dataset.text === text) return;
  $("network").dataset.text = text;
  if (!announcer?.vips) {
    say($("network-count"), "");
    fill($("network"), replication ? [h("ul", { class: "leaves" }, ...replicationMembers(replication))] : []);
    return;
  }
  say($("network-count"), `${vips.filter((vip) => vip.state === "announced").length} of ${vips.length} announced`);
  const chips = Object.entries(announcer.vips).map(([address, vip]) =>
    h("li", {}, chip(address, vip, act)),
  );
  fill($("network"), [
    tree(announcer),
    h("h3", { class: "sub" }, "Virtual addresses"),
    h("ul", { class: "vips" }, ...chips),
  ]);
}

const VIP_STATES = { announced: "ok", last_resort: "held", draining: "held", withdrawn: "held", not_announced: "bad" };

/** Show an address. Operators can click it to drain the address. */
function chip(address, vip, act) {
  const state = vip.state.replace("_", " "),
    why = [
      state,
      vip.why,
      vip.damped ? "damped" : "",
      vip.drained_by ? `drained by ${vip.drained_by}${vip.drain_reason ? `: ${vip.drain_reason}` : ""}` : "",
    ]
      .filter(Boolean)
      .join(", ");
  const label = vip.state === "announced" ? address : `${address} ${state}`;
  const looks = { class: `pill vip ${VIP_STATES[vip.state] || ""}`, title: why };
  if (store.role !== "operator") return h("span", { ...looks, "aria-label": `${address}: ${why}` }, label);
  return h(
    "button",
    {
      ...looks,
      type: "button",
      "data-focus": `address ${address}`,
      "aria-label": `${address}: ${why}. Drain`,
      title: `${why}\nDrain this address`,
      onclick: () => act("drain address", null, null, address),
    },
    label,
  );
}

function tree(announcer) {
  const leaves = [
    ...Object.entries(announcer.uplinks || {}).map(([name, uplink]) =>
      leaf(
        `uplink ${name}`,
        uplink.detail || uplink.kind,
        uplink.state,
        { up: "ok", degraded: "warn", down: "bad" }[uplink.state],
      ),
    ),
    ...Object.entries(announcer.sessions || {}).map(([name, session]) =>
      leaf(
        name,
        `BGP to ${session.neighbour}${session.bfd ? `, BFD ${session.bfd}` : ""}`,
        session.state.toLowerCase(),
        session.state.toLowerCase() === "established" ? "ok" : "bad",
      ),
    ),
    ...replicationMembers(store.summary.session_replication),
  ];
  const vips = Object.keys(announcer.vips).length,
    drained = Boolean(announcer.drains?.[NODE]);
  const node = h(
    "div",
    { class: drained ? "node held" : "node" },
    "this node",
    h("small", {}, drained ? "drained" : vips === 1 ? "1 address" : `${vips} addresses`),
  );
  if (!leaves.length) return h("div", { class: "tree" }, node);
  return h("div", { class: "tree" }, node, h("div", { class: "trunk" }), h("ul", { class: "branches" }, ...leaves));
}

/** Show the nodes that exchange copies of connections with this one. */
function replicationMembers(replication) {
  return Object.entries(replication?.members || {}).map(([address, { is_connected: connected, error }]) =>
    leaf(
      `member ${address}`,
      address === replication.buddy ? "has copies of our connections" : error,
      connected ? "connected" : "lost",
      connected ? "ok" : "bad",
    ),
  );
}

function leaf(name, detail, state, mark) {
  return h(
    "li",
    { class: mark },
    h(
      "div",
      { class: "leaf" },
      h("span", { class: `mark ${mark}` }),
      h("span", { class: "about" }, h("b", {}, name), " ", h("small", {}, detail || "")),
      h("span", { class: `pill ${mark}` }, state),
    ),
  );
}

// Events.

export function addEvents(fresh) {
  const feed = $("events"),
    rows = fresh.slice(-MAX_EVENTS).reverse().map(row);
  feed.querySelector(".plain")?.remove(); // an error of the stream, which works again
  feed.prepend(...rows);
  while (feed.children.length > MAX_EVENTS) feed.lastChild.remove();
  say($("events-count"), feed.children.length >= MAX_EVENTS ? `the last ${MAX_EVENTS}` : count(feed.children.length));
}

export function noEvents(text) {
  if (!$("events").children.length) fill($("events"), [h("li", { class: "plain" }, text)]);
}

export function row(event) {
  const why = event.reason && !event.text.includes(event.reason) ? h("span", { class: "why" }, event.reason) : null;
  return h(
    "li",
    {},
    h(
      "time",
      { datetime: new Date(event.at * 1000).toISOString(), title: new Date(event.at * 1000).toLocaleString() },
      clock(event.at),
    ),
    h("span", { class: `mark ${markOf(event.kind)}` }),
    h("p", {}, event.text, why),
  );
}

function markOf(kind) {
  const last = kind.split("_").at(-1);
  if (BAD_ENDINGS.has(last) || /emptied|not_announced|despite_failure|ejected/.test(kind)) return "bad";
  if (/override|drain/.test(kind)) return "held";
  if (/up|gained|passed|announced|restored|refilled/.test(last)) return "ok";
  return /weight|sorry|failover|repaired|missed|pending/.test(kind) ? "warn" : "off";
}
