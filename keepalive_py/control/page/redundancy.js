// The cards above the services: the nodes of the cluster, and the VRRP instances.

import { $, count, fill, h, many, rate, say } from "./dom.js";
import { store } from "./store.js";

const MAX_ADDRESSES = 3; // that a card names
const INSTANCE_MARKS = { MASTER: "ok", BACKUP: "held", FAULT: "bad" };

export function showRedundancy() {
  showCluster(store.cluster);
  showInstances(store.vrrp);
}

/** Replace the cards of a list if their data has changed. The text in them can be selected meanwhile. */
function fillCards(list, data, makeCards) {
  const text = JSON.stringify(data);
  if (list.dataset.text === text) return;
  list.dataset.text = text;
  fill(list, makeCards());
}

function card(name, state, mark, ...lines) {
  const head = h(
    "div",
    { class: "title" },
    h("span", { class: `mark ${mark}` }),
    h("b", {}, name),
    h("span", { class: `pill ${mark}` }, state),
  );
  return h("li", { class: "card" }, head, ...lines);
}

/** Return a line of small text, or null if there is no text. */
function line(text, mark = "") {
  return text ? h("p", { class: mark }, text) : null;
}

function figure(value, unit) {
  return h("p", { class: "figure" }, h("b", {}, value), ` ${unit}`);
}

function listAddresses(addresses) {
  const named = addresses.slice(0, MAX_ADDRESSES).join(", ");
  const others = addresses.length - MAX_ADDRESSES;
  return others > 0 ? `${named} and ${count(others)} more` : named;
}

// The cluster.

function showCluster(cluster) {
  $("cluster").hidden = !cluster;
  if (!cluster) return;
  const nodes = Object.entries(cluster.nodes);
  const missing = cluster.missing_nodes ?? [];
  say($("cluster-title"), `Cluster ${cluster.name}`);
  say(
    $("cluster-count"),
    cluster.error
      ? "last known state; etcd does not answer"
      : `${nodes.length} of ${many(nodes.length + missing.length, "node")} present`,
  );
  const totalRate = nodes.reduce((sum, [, node]) => sum + (node.connection_rate ?? 0), 0);
  fillCards($("nodes"), [nodes, missing, cluster.maintenance, Boolean(cluster.error)], () => [
    ...missing.map((name) => card(name, "missing", "bad", line("It has not reported to etcd."))),
    ...nodes.map(([name, node]) => nodeCard(name, node, cluster, totalRate)),
  ]);
}

function nodeCard(name, node, cluster, totalRate) {
  const [state, mark] = stateOfNode(name, node, cluster);
  const isRateKnown = node.connection_rate !== null && node.connection_rate !== undefined;
  const share = isRateKnown && totalRate ? `, ${Math.round((100 * node.connection_rate) / totalRate)} % of all` : "";
  const addresses = node.addresses?.length ?? 0;
  const facts = [
    addresses === 1 ? "1 address" : `${count(addresses)} addresses`,
    describeConfiguration(node),
    `release ${node.version?.replace(/\.dev.*/, ".dev").replace(/(\.post|\+).*/, "+")}`,
  ];
  return card(
    name === cluster.node ? `${name} (this node)` : name,
    state,
    mark,
    isRateKnown
      ? figure(`≈ ${rate(node.connection_rate)}`, `new connections a second${share}`)
      : line("Its traffic is unknown."),
    line(facts.join(" · ")),
    line(node.down_count ? `${count(node.down_count)} of ${many(node.servers, "server")} down` : "", "warn"),
    line(describeProblem(node.problem), node.has_critical_problem ? "bad" : "warn"),
  );
}

/** Return the word and the mark for the worst thing that is known of a node. */
function stateOfNode(name, node, cluster) {
  if (cluster.error) return ["unknown", "off"];
  if (node.has_critical_problem) return ["critical", "bad"];
  if (node.refused) return ["reload refused", "bad"];
  if (cluster.maintenance?.node === name) return [cluster.maintenance.action, "held"];
  if (node.version_differs) return ["differs", "warn"];
  if (node.hold) return ["on hold", "warn"];
  if (node.problem) return ["warning", "warn"];
  if (node.addresses?.length) return ["serving", "ok"];
  return [node.standby?.length ? "standby" : "no address", "off"];
}

function describeConfiguration(node) {
  if (node.version_on_trial) return `trying version ${node.version_on_trial}`;
  if (!node.version_running) return `generation ${node.generation ?? "-"}`;
  return `${node.version_differs ? "differs from" : "shared"} version ${node.version_running}`;
}

function describeProblem(problem) {
  if (!problem) return "";
  const text = problem.where ? `${problem.where}: ${problem.what}` : problem.what;
  return problem.others ? `${text} (and ${problem.others} more)` : text;
}

// VRRP.

function showInstances(instances) {
  $("vrrp").hidden = !instances.length;
  const masters = instances.filter((instance) => instance.state === "MASTER").length;
  say($("vrrp-count"), `master of ${count(masters)} of ${count(instances.length)}`);
  const troubledFirst = [...instances].sort((a, b) => hasTrouble(b) - hasTrouble(a));
  const views = troubledFirst.map(viewOfInstance);
  fillCards($("instances"), views, () => views.map(instanceCard));
}

function hasTrouble(instance) {
  return instance.state === "FAULT" || Object.keys(instance.failed_trackers ?? {}).length > 0;
}

/** Return what the card shows. The status also has counters, which change with each advert. */
function viewOfInstance(instance) {
  const failures = instance.failed_trackers ?? {};
  const otherTrackers = Object.entries(instance.trackers ?? {}).filter(([name]) => !(name in failures));
  return {
    name: instance.instance,
    state: instance.state,
    priority: instance.effective_priority,
    configuredPriority: instance.priority,
    addresses: [listAddresses(instance.addresses ?? []), instance.interface].filter(Boolean).join(" on "),
    role: describeRole(instance),
    failures: [...new Set([...Object.values(instance.faults ?? {}), ...Object.values(failures)])],
    trackers: otherTrackers.map(([name, weight]) => (weight ? `${name} (weight ${weight})` : name)),
  };
}

function describeRole({ state, master, master_priority: priority, reason }) {
  if (state === "BACKUP" && master) return `The master is ${master}, with priority ${priority}.`;
  return state === "MASTER" || state === "FAULT" ? "" : reason;
}

function instanceCard(view) {
  const configured = view.priority === view.configuredPriority ? "" : `, configured ${view.configuredPriority}`;
  return card(
    view.name,
    view.state.toLowerCase(),
    INSTANCE_MARKS[view.state] ?? "warn",
    view.priority === undefined ? null : figure(String(view.priority), `priority${configured}`),
    line(view.addresses),
    line(view.role),
    ...view.failures.map((text) => line(text, "bad")),
    line(view.trackers.length ? `Tracks ${view.trackers.join(", ")}` : ""),
  );
}
