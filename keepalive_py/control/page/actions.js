// Actions of operators: drain, end an override, run checks.

import { $, toast } from "./dom.js";
import { ask } from "./api.js";
import { covers, describe, targetOf } from "./overrides.js";
import { store } from "./store.js";

const OWN_KEY = "keepalive_py overrides"; // the times of the overrides that this tab has set

// The second click of a double click may meet another button, because the first has changed the page.
addEventListener(
  "click",
  (event) => {
    if (event.detail < 2 || !event.target.closest("button")) return;
    event.preventDefault();
    event.stopPropagation();
  },
  true,
);

let target = null; // of the open dialog
let pending = null; // the AbortController of its request

/** `done` is called after each change. */
export function makeActions(done) {
  const dialog = $("dialog");
  $("confirm-cancel").addEventListener("click", () => $("confirm").close());
  $("dialog-cancel").addEventListener("click", () => {
    cancel();
    dialog.close();
  });
  dialog.addEventListener("cancel", cancel);
  $("dialog-form").addEventListener("submit", async (event) => {
    event.preventDefault();
    const reason = $("dialog-reason");
    reason.value = reason.value.trim();
    if (!reason.reportValidity()) return;
    const request = (pending = new AbortController());
    $("dialog-trouble").hidden = true;
    showWaiting(target.server ? "Waiting for the daemon…" : "Waiting for another node to take over…");
    try {
      if (await drain(target, request.signal)) dialog.close();
    } catch (error) {
      if (request.signal.aborted) return; // the dialog may be another by now
      $("dialog-trouble").textContent = error.message;
      $("dialog-trouble").hidden = false;
    } finally {
      if (pending === request) stopWaiting();
      done();
    }
  });
  return async (what, service, server, place) => {
    if (what === "drain") return open(service, server, place);
    if (what === "drain node") return openNode();
    if (what === "drain address") return openAddress(place);
    try {
      if (what === "end") await end(server);
      else await check(service, server, place);
      done();
    } catch (error) {
      toast(error.message);
    }
  };
}

function showWaiting(text) {
  $("dialog-waiting").textContent = text;
  $("dialog-waiting").hidden = !text;
  $("dialog-go").disabled = Boolean(text);
}

function stopWaiting() {
  pending = null;
  showWaiting("");
}

/** The daemon drops a request that still waits when its caller hangs up, but completes one that has begun. */
function cancel() {
  if (!pending) return;
  pending.abort();
  stopWaiting();
  toast("Cancelled. If the drain had begun already, it appears under Overrides.");
}

function open(service, server, place) {
  target = { service, server, place };
  $("dialog-service").textContent = [service.service_name, service.service].filter(Boolean).join(" ");
  $("dialog-scope").hidden = false;
  show(`Drain ${place}`, "It gets no new connections. Existing connections and its checks continue.");
}

function openNode() {
  target = { node: true };
  $("dialog-scope").hidden = true;
  show(
    "Drain this node",
    "All its addresses are drained and then withdrawn, and other nodes take over. Its IPVS table does not change.",
  );
}

function openAddress(place) {
  target = { vip: place, place };
  $("dialog-scope").hidden = true;
  show(`Drain ${place}`, "The address is withdrawn, and other nodes take over. Its services stay in the IPVS table.");
}

function show(title, text) {
  $("dialog-title").textContent = title;
  $("dialog-text").textContent = text;
  $("dialog-form").reset();
  $("dialog-trouble").hidden = true;
  $("dialog").showModal();
  $("dialog-reason").focus();
}

/** Return false if the operator has decided not to replace another person's override. */
async function drain({ service, place, node, vip }, signal) {
  const scope = document.querySelector("input[name=scope]:checked").value;
  const seconds = $("dialog-for").value;
  let selection = { server: place };
  if (node) selection = { node };
  else if (vip) selection = { vip };
  else if (scope === "service") selection.service = service.service;
  const reason = $("dialog-reason").value;
  const { overrides, addresses } = await ask("GET", "/v1/overrides", undefined, signal);
  const foreign = [...overrides, ...addresses].filter((each) => isReplaced(each, selection, reason) && !isOwn(each));
  if (foreign.length && !(await confirm("Replace", foreign))) return false;
  const body = { action: "drain", ...selection, reason, ...(seconds ? { seconds: Number(seconds) } : {}) };
  const reply = await ask("POST", "/v1/overrides", body, signal);
  const created = reply.overrides || reply.addresses;
  const replaced = reply.replaced.filter((each) => !isOwn(each));
  // An override that has taken the place of a colleague's may do that one's work, so its end needs a question too.
  if (!replaced.length) sessionStorage.setItem(OWN_KEY, JSON.stringify([...ownTimes(), created[0].created_at]));
  const instead = replaced.length ? `This replaces: ${describeAll(replaced)}.` : "";
  tell(`Set: ${describeAll(created)}.`, instead, stillHolds(reply), notApplied(reply));
  return true;
}

function isReplaced(override, { server, service, vip, node }, reason) {
  if (override.reason !== reason) return false;
  if (!server) return node ? Boolean(override.node) : override.vip === vip;
  return override.server === server && (service ? override.service === service : store.isTeam || !override.service);
}

const describeAll = (overrides) => overrides.map(describe).join("; ");
const tell = (...sentences) => toast(sentences.filter(Boolean).join(" "));

function notApplied({ applied, nodes_not_reached: nodes }) {
  if (applied === false) return "The kernel's table has not followed yet.";
  return nodes?.length ? `It has not reached ${nodes.join(", ")} yet.` : "";
}

const ownTimes = () => JSON.parse(sessionStorage.getItem(OWN_KEY) || "[]");

/** Everybody may be root on the control socket, so only a token proves that an earlier override is one's own. */
const isOwn = (override) =>
  ownTimes().includes(override.created_at) || (override.by_token && override.by === store.caller);

function stillHolds(reply) {
  const [other] = [...(reply.prevailing || []), ...(reply.kept || []), ...(reply.elsewhere || [])];
  const [idle] = reply.idle || [];
  if (other) return `This still holds: ${describe(other)}.`;
  return idle ? `${idle.server} gets no connections yet: it is ${idle.state}.` : "";
}

/** Resolves to whether the operator agrees. The `close` event would not do: it can come after the next opening. */
function confirm(verb, overrides) {
  $("confirm-title").textContent = `${verb} an override that somebody else may need?`;
  $("confirm-text").textContent = describeAll(overrides);
  $("confirm-go").textContent = `${verb} it`;
  $("confirm").showModal();
  return new Promise((answer) => {
    $("confirm").onsubmit = () => answer(true);
    $("confirm").oncancel = $("confirm-cancel").onclick = () => answer(false);
  });
}

/** End exactly this override: its time tells it from one that has replaced it meanwhile. */
async function end(override) {
  if (!isOwn(override) && !(await confirm("End", [override]))) return;
  const { server, vip, node, reason, created_at } = override;
  const service = override.by_name ? "" : override.service; // one order by names ends as a whole
  const target = Object.entries({ server, service, vip, node, reason }).filter(([, value]) => value);
  const query = new URLSearchParams([...target, ["created_at", created_at]]);
  const reply = await ask("DELETE", `/v1/overrides?${query}`).catch((error) => {
    if (error.details?.code === "still-out") return error.details;
    throw error;
  });
  const ended = reply.deleted.length ? `Ended: ${describeAll(reply.deleted)}.` : "That override had ended already.";
  tell(ended, [stillHolds(reply), notApplied(reply)].filter(Boolean).join(" ") || whatFollows(override));
}

function whatFollows(override) {
  if (!override.server) return "VRRP or BGP decides when clients return.";
  const isCovered = ({ name, service_name: given }) =>
    !override.service || name.startsWith(override.service) || (override.by_name && given === override.given_as);
  const isInPool = store.services.some(
    (service) => isCovered(service) && service.servers.some(([place]) => covers(override, place)),
  );
  return `${targetOf(override)} ${isInPool ? "takes connections again" : "is not in that pool now"}.`;
}

async function check(service, server, place) {
  const { started } = await ask("POST", "/v1/checks/run", { service: service.service, server: server.server });
  toast(`${started} ${started === 1 ? "check" : "checks"} of ${place} started.`);
}
