// Actions of operators: drain, end an override, run checks.

import { $, toast } from "./dom.js";
import { ask } from "./api.js";
import { describe, targetOf } from "./overrides.js";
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

/** `done` is called after each change. */
export function makeActions(done) {
  const dialog = $("dialog");
  $("confirm-cancel").addEventListener("click", () => $("confirm").close());
  $("dialog-cancel").addEventListener("click", () => dialog.close());
  $("dialog-form").addEventListener("submit", async (event) => {
    event.preventDefault();
    const reason = $("dialog-reason");
    reason.value = reason.value.trim();
    if (!reason.reportValidity()) return;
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
      if (what === "end") await end(server);
      else await check(service, server, place);
      done();
    } catch (error) {
      toast(error.message);
    }
  };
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

async function drain({ service, place, node, vip }) {
  const scope = document.querySelector("input[name=scope]:checked").value;
  const seconds = $("dialog-for").value;
  let selection = { server: place };
  if (node) selection = { node };
  else if (vip) selection = { vip };
  else if (scope === "service") selection.service = service.service;
  const reply = await ask("POST", "/v1/overrides", {
    action: "drain",
    ...selection,
    reason: $("dialog-reason").value,
    ...(seconds ? { seconds: Number(seconds) } : {}),
  });
  const [created] = reply.overrides || reply.addresses;
  sessionStorage.setItem(OWN_KEY, JSON.stringify([...ownTimes(), created.created_at]));
  toast(`Set: ${describe(created)}. ${stillHolds(reply)}`);
}

const ownTimes = () => JSON.parse(sessionStorage.getItem(OWN_KEY) || "[]");

/** Everybody may be root on the control socket, so only a token proves that an earlier override is one's own. */
const isOwn = (override) =>
  ownTimes().includes(override.created_at) || (override.by_token && override.by === store.caller);

function stillHolds(reply) {
  const [other] = [...(reply.prevailing || []), ...(reply.kept || [])];
  const [idle] = reply.idle || [];
  if (other) return `This still holds: ${describe(other)}.`;
  return idle ? `${idle.server} gets no connections yet: it is ${idle.state}.` : "";
}

/** Resolves only if the operator agrees. The `close` event would not do: it can come after the next opening. */
function confirmEnd(override) {
  $("confirm-text").textContent = describe(override);
  $("confirm").showModal();
  return new Promise((agreed) => ($("confirm").onsubmit = agreed));
}

/** End exactly this override: its time tells it from one that has replaced it meanwhile. */
async function end(override) {
  if (!isOwn(override)) await confirmEnd(override);
  const { server, service, vip, node, reason, created_at } = override;
  const target = Object.entries({ server, service, vip, node, reason }).filter(([, value]) => value);
  const query = new URLSearchParams([...target, ["created_at", created_at]]);
  const reply = await ask("DELETE", `/v1/overrides?${query}`).catch((error) => {
    if (error.details?.code === "still-out") return error.details;
    throw error;
  });
  const ended = reply.deleted.length ? `Ended: ${describe(override)}.` : "That override had ended already.";
  const back = server ? `${targetOf(override)} takes connections again.` : "VRRP or BGP decides when clients return.";
  toast(`${ended} ${stillHolds(reply) || back}`);
}

async function check(service, server, place) {
  const { started } = await ask("POST", "/v1/checks/run", { service: service.service, server: server.server });
  toast(`${started} ${started === 1 ? "check" : "checks"} of ${place} started.`);
}
