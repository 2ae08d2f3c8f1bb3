// What the forms of restores have in common.

import { fill, h } from "./dom.js";
import { jobPage } from "./job-parts.js";
import { failure, field, option, runsVms } from "./parts.js";
import { t } from "./texts.js";
import "./texts/restore.js";

export const TYPING_PAUSE_MS = 300;

/**
 * The VM of a restore page, with the hosts and the list of its points.
 * @typedef {Api.VmDetails & Api.HostList & { name: string, point: HTMLSelectElement, lost: boolean }} RestoreSubject
 * @typedef {(typeof import("./parameters.js").PARAMETERS)["restore"]} RestoreParameters
 */

/** `flag` is the option by which messages name the control, if that is not its name. */
export function input(type, name, flag = null, attributes = {}) {
  return h("input", { type, name, autocomplete: "off", "data-option": flag, ...attributes });
}

export function hasFeature(/** @type {Api.Host[]} */ hosts, name, feature) {
  return hosts.some((host) => host.name === name && host.features.includes(feature));
}

/** The hypervisors that are up. Chosen ones stay, so that the plan says what is wrong with them. */
export function hostNames(/** @type {Api.Host[]} */ hosts, /** @type {string[]} */ chosen) {
  const names = hosts.filter(runsVms).map((host) => host.name);
  return [...new Set([...names, ...chosen.filter(Boolean)])];
}

/** With the text `any`, the host can be left open. */
export function hostSelect(/** @type {Api.Host[]} */ hosts, chosen, any = null) {
  const entry = (name) => h("option", { value: name, selected: name === chosen }, name);
  const open = any && h("option", { value: "" }, any);
  const attributes = { name: "host", required: !any, "data-option": "to-host" };
  return h("select", attributes, open, hostNames(hosts, [chosen]).map(entry));
}

/** The host where the VM ran last, or else one of its cluster. */
export function usualHost(/** @type {RestoreSubject} */ { vm, points, hosts }) {
  const up = hosts.filter(runsVms);
  const last = up.find((host) => host.name === (vm?.host || points[0].hosts.at(-1)));
  const sibling = up.find((host) => points[0].vm.startsWith(`${host.realm}/`));
  return (last ?? sibling ?? up[0])?.name ?? "";
}

/** Where a VM goes, and what it is there. */
export function placementChoices() {
  const folder = input("text", "folder", "to");
  const network = input("text", "switch");
  const disconnect = input("checkbox", "disconnect");
  const newGuid = input("checkbox", "new-guid", "new-guid");
  const role = input("checkbox", "role", "highly-available");

  const labels = [
    field(t("restore.folder"), folder),
    field(t("restore.switch"), network),
    option(disconnect, t("restore.disconnect")),
    option(newGuid, t("restore.giveNewGuid")),
    option(role, t("restore.role")),
  ];
  /** `isIsolated`: the VM stays off the network, unless a switch is named. */
  const read = (isIsolated) => ({
    folder: folder.value.trim(),
    switches: network.value.trim() ? { "*": network.value.trim() } : {},
    disconnect: disconnect.checked || (isIsolated && !network.value.trim()),
    new_guid: newGuid.checked,
    highly_available: role.checked,
  });
  return { labels, read, role };
}

/** A handler that starts the job and shows it, or why it is refused. */
export function starter(refused, /** @type {() => Promise<Api.JobAnswer>} */ start) {
  return async (event) => {
    event.preventDefault();
    try {
      location.hash = jobPage((await start()).job);
    } catch (error) {
      fill(refused, failure(error));
    }
  };
}

/** The side of a form that has its plan, why it was refused, and its button. */
export function planCard(...content) {
  return h("section", { class: "card plan" }, h("h2", null, t("plan")), content);
}
