// Actions of operators: drain, undrain, run checks.

import { $, toast } from "./dom.js";
import { ask } from "./api.js";

let target = null; // of the open dialog

/** `done` is called after each change. */
export function makeActions(done) {
  const dialog = $("dialog");
  $("dialog-cancel").addEventListener("click", () => dialog.close());
  $("dialog-form").addEventListener("submit", async (event) => {
    event.preventDefault();
    $("dialog-go").disabled = true;
    try {
      await drain(target);
      dialog.close();
      done();
    } catch (error) {
      $("dialog-trouble").textContent = error.message;
      $("dialog-trouble").hidden = false;
    } finally {
      $("dialog-go").disabled = false;
    }
  });
  return async (what, service, server, place) => {
    if (what === "drain") return open(service, server, place);
    if (what === "drain node") return openNode();
    if (what === "drain address") return openAddress(place);
    try {
      if (what === "undrain node") await undrainNode();
      else if (what === "undrain address") await undrainAddress(place);
      else if (what === "undrain") await undrain(server, place);
      else await check(service, server, place);
      done();
    } catch (error) {
      toast(error.message);
    }
  };
}

function open(service, server, place) {
  target = { service, server, place };
  $("dialog-service").textContent = service.service;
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
  $("dialog-reason").value = "";
  $("dialog-trouble").hidden = true;
  $("dialog").showModal();
  $("dialog-reason").focus();
}

async function drain({ service, place, node, vip }) {
  const scope = document.querySelector("input[name=scope]:checked").value;
  const seconds = $("dialog-for").value;
  let selection = { server: place };
  if (node) selection = { node };
  else if (vip) selection = { vip };
  else if (scope === "service") selection.service = service.service;
  await ask("POST", "/v1/overrides", {
    action: "drain",
    ...selection,
    reason: $("dialog-reason").value.trim(),
    ...(seconds ? { seconds: Number(seconds) } : {}),
  });
  toast(`${node ? "This node" : place} is draining.`);
}

function stillHolds(reply) {
  const [other] = [...(reply.prevailing || []), ...(reply.kept || [])];
  const [idle] = reply.idle || [];
  if (idle && !other) return `${idle.server} gets no connections yet: it is ${idle.state}.`;
  return (
    other && `This still holds: ${other.action} by ${other.by || "unknown"}${other.reason ? `: ${other.reason}` : ""}.`
  );
}

async function undrainNode() {
  const reply = await ask("DELETE", "/v1/overrides?node=true");
  toast(stillHolds(reply) || "The drain has ended. VRRP or BGP decides when clients return.");
}

async function undrainAddress(vip) {
  const reply = await ask("DELETE", `/v1/overrides?${new URLSearchParams({ vip })}`);
  toast(stillHolds(reply) || `${vip} is announced again while its services are healthy.`);
}

async function undrain(server, place) {
  const { server: name, service, reason, action } = server.override;
  const query = { server: name, prefer: action, ...(service ? { service } : {}), ...(reason ? { reason } : {}) };
  const reply = await ask("DELETE", `/v1/overrides?${new URLSearchParams(query)}`);
  toast(stillHolds(reply) || `${place} takes connections again.`);
}

async function check(service, server, place) {
  const { started } = await ask("POST", "/v1/checks/run", { service: service.service, server: server.server });
  toast(`${started} ${started === 1 ? "check" : "checks"} of ${place} started.`);
}
