// The overrides of servers, addresses and the node, each with a button that ends it.

import { $, fill, h, say, when } from "./dom.js";
import { store } from "./store.js";

const MAX_SHOWN = 200;
const STATES = { drain: "drained", disable: "disabled" };

export const targetOf = (override) => override.server || override.vip || (override.only_on ? "the node" : "this node");

/** "10.0.0.1 in all services: drained by anna: new disk" */
export function describe(override) {
  const given = override.service_name || (override.by_name && override.given_as);
  const name = given ? `${given} ` : "";
  const node = override.only_on ? ` on ${override.only_on}` : "";
  const scope = !override.server ? "" : override.service ? ` in ${name}${override.service}` : " in all services";
  const state = STATES[override.action] || `weight ${override.weight}`;
  return `${targetOf(override)}${scope}${node}: ${state} by ${override.by || "unknown"}: ${override.reason || "no reason"}`;
}

/** Tell whether an override is for a server, given as ADDRESS:PORT. */
export const covers = (override, place) =>
  [place, place.replace(/:\d+$/, "").replace(/^\[|\]$/g, "")].includes(override.server);

export function overrideLine(override, act) {
  const text = describe(override) + (override.expires_at ? `, until ${when(override.expires_at)}` : "");
  return h("div", { class: "drained" }, h("span", {}, text), store.role === "operator" ? ending(override, act) : null);
}

function ending(override, act) {
  if (override.ended_on) return h("i", {}, `ended on ${override.ended_on}`);
  if (override.only_on && !override.server) return h("i", {}, `end it on ${override.only_on}`);
  if (store.isTeam && !override.by_team) return h("i", {}, "ask an operator");
  return h(
    "button",
    {
      type: "button",
      class: "small",
      "data-focus": `end ${describe(override)}`,
      "aria-label": `End: ${describe(override)}`,
      onclick: () => act("end", null, override),
    },
    "End",
  );
}

/** Show all overrides, and the buttons that drain the node and those addresses that BGP does not announce. */
export function showOverrides(act) {
  const announced = store.announcer?.vips || {};
  const mayDrain = store.role === "operator" && !store.isTeam;
  const addresses = mayDrain ? [...new Set(store.vrrp.flatMap((instance) => instance.addresses || []))] : [];
  const others = addresses.filter((address) => !announced[address]);
  $("node").hidden = !mayDrain || !(store.vrrp.length || Object.keys(announced).length);
  $("overrides-panel").hidden = $("node").hidden && !store.overrides.length;
  say($("overrides-count"), store.overrides.length || "");
  const lines = store.overrides.slice(0, MAX_SHOWN).map((override) => overrideLine(override, act));
  const text = JSON.stringify([lines.map((line) => line.textContent), store.overrides.map(timeOf), others]);
  if ($("overrides").dataset.text === text) return;
  $("overrides").dataset.text = text;
  const buttons = others.map((address) =>
    h(
      "button",
      {
        type: "button",
        class: "small",
        "data-focus": `address ${address}`,
        onclick: () => act("drain address", null, null, address),
      },
      `Drain ${address}…`,
    ),
  );
  const isCut = store.overrides.length > MAX_SHOWN;
  fill($("overrides"), [
    ...lines,
    isCut ? h("p", { class: "plain" }, "The services show the others.") : null,
    buttons.length ? h("div", { class: "vips" }, ...buttons) : null,
  ]);
}

const timeOf = (override) => override.created_at;
