// The coordinator's hints propose commands. Those that the console can carry out become buttons.

import { ask } from "./api.js";
import { changeGroup, previewGroupLoss, previewLoss } from "./copy-loss.js";
import { h } from "./dom.js";
import { action, may, offers } from "./parts.js";
import { frame } from "./routes.js";
import { t } from "./texts.js";

const path = encodeURIComponent;

function link(text, href) {
  return h("a", { class: "button", href }, text);
}

function button(text, run, done = t("remedy.done")) {
  return action(text, () => run().finally(frame.reload), { done });
}

/** Asks first, with the coordinator's preview of the `request`, and any further `warnings`. */
function confirmed(text, /** @type {Api.ConfirmationRequest} */ request, submit, warnings = () => null) {
  return button(text, async () => (await import("./confirmation.js")).confirmAction(text, request, submit, warnings));
}

/** A function of vm-actions.js, which is fetched when it is needed. */
function vmAction(text, name, ...values) {
  return action(text, async () => (await import("./vm-actions.js"))[name](...values));
}

/** Opens the plan of an unplanned failover. */
export function failOver(vm, kind = "") {
  return action(t("failOver"), async () => (await import("./pages/standbys.js")).failOver(vm).finally(frame.reload), { kind });
}

/** Opens the dialog of a rollback. `point` is an id, or a function that gives one. */
export function rollbackButton(vm, point = null, kind = "") {
  const open = async () => (await import("./rollback.js")).rollBack(vm, typeof point === "function" ? point() : point);
  return may("restore-operator") ? action(t("rollBack"), open, { kind }) : null;
}

/** Whether a VM exists with disks that a rollback could write. */
export function mayRollBack(/** @type {Api.Vm} */ vm) {
  return Boolean(vm) && offers(vm, "restore_in_place") && !["gone", "off"].includes(vm.condition) && !vm.is_failed_over;
}

/**
 * The first words of a command, the least role, and its button. That gets the command's arguments as `names`, the first as `name`,
 * and its flags by their names. It may give null.
 */
/** @type {[words: string, role: string, button: (command: any) => Element][]} */
export const REMEDIES = [
  ["job show", "viewer", ({ name }) => name && link(t("remedy.showJob"), `#/jobs/${path(name)}`)],
  ["job cancel", "viewer", ({ name }) => link(t("remedy.showJob"), name ? `#/jobs/${path(name)}` : "#/jobs?state=running")],
  ["job list", "viewer", () => link(t("jobs"), "#/jobs")],
  ["instant discard", "viewer", ({ name }) => name && link(t("remedy.showJob"), `#/jobs/${path(name)}`)],
  ["backup run", "operator", ({ vm, kind }) => vm && button(t("backUp"), () => ask("POST", "/backups", { vm, kind: kind === "check" ? "consistency check" : kind }), t("backUpStarted"))],
  ["rollback", "restore-operator", ({ vm, point }) => vm && rollbackButton(vm, point)],
  ["restore", "restore-operator", ({ vm }) => vm && link(t("restore"), `#/restore/${path(vm)}`)],
  ["verify boot", "restore-operator", ({ vm, point }) => (vm || point) && vmAction(t("testRestore"), "testRestore", { vms: [{ vm, point_id: point }] })],
  ["verify restore", "restore-operator", ({ vm, point }) => (vm || point) && vmAction(t("testRestore"), "testRestore", { vms: [{ vm, point_id: point }] }, { boot: false })],
  ["verify source", "operator", ({ vm }) => vm && button(t("compareNow"), () => ask("POST", "/backups", { vm, kind: "consistency check" }), t("backUpStarted"))],
  ["verify content", "operator", ({ vm }) => vm && vmAction(t("verify"), "verifyNewest", vm)],
  ["verify presence", "operator", ({ vm }) => vm && vmAction(t("verify"), "verifyNewest", vm)],
  ["group edit", "admin", groupChange],
  ["group resume", "operator", ({ name }) => name && button(t("resume"), () => ask("POST", `/groups/${path(name)}/pause`, { paused: false }), t("resumed"))],
  ["group retention accept", "admin", ({ name, vm }) => name && confirmed(t("remedy.acceptRetention"), { action: "accept_retention", group: name, vm }, () => ask("POST", `/groups/${path(name)}/retention/accept`, { vm }))],
  ["point release", "admin", ({ name, names }) => name && confirmed(t("remedy.release"), { action: "release_points", point_ids: names }, () => ask("POST", "/points/release", { point_ids: names }))],
  ["vm resume", "operator", ({ name }) => name && button(t("resume"), () => ask("POST", `/vms/${path(name)}/pause`, { paused: false }), t("resumed"))],
  ["vm clear-change", "admin", ({ name }) => name && vmAction(t("clearChange"), "clearChange", name)],
  ["vm forget", "admin", ({ name }) => name && vmAction(t("forget"), "forget", name)],
  ["vm inherit", "admin", ({ name, from }) => from && confirmed(t("remedy.inherit"), { action: "inherit_history", vm: name, from }, () => ask("POST", `/vms/${path(name)}/inherit`, { from, reduce_protection: true }), () => previewLoss({ inherit_vm: name, from }))],
  ["vm settle", "admin", ({ name }) => name && confirmed(t("remedy.settle"), { action: "settle_cleanup", vm: name }, () => ask("POST", `/vms/${path(name)}/settle`))],
  ["vm confirm-guardians", "admin", ({ name }) => name && confirmed(t("remedy.guardians"), { action: "confirm_guardians", vm: name }, () => ask("POST", `/vms/${path(name)}/guardians/confirmation`))],
  ["fabric confirm-clock", "admin", () => confirmed(t("remedy.confirmClock"), { action: "confirm_clock" }, () => ask("POST", "/clock/confirm"))],
  ["fabric confirm-recovery", "admin", () => confirmed(t("remedy.confirmRecovery"), { action: "confirm_recovery" }, () => ask("POST", "/recovery/confirm"))],
  ["storage gc confirm", "admin", () => confirmed(t("remedy.confirmGc"), { action: "confirm_garbage_collection" }, () => ask("POST", "/storage/gc/confirm"))],
  ["storage accept-empty", "admin", ({ name }) => name && confirmed(t("remedy.acceptEmpty"), { action: "accept_empty_node", node: name }, () => ask("POST", `/storage/nodes/${path(name)}/accept-empty`))],
  ["storage", "viewer", () => link(t("storage"), "#/storage")],
  ["host", "viewer", () => link(t("hosts"), "#/hosts")],
  ["notification", "admin", () => link(t("notifications"), "#/notifications")],
  ["target confirm-stop", "admin", ({ name, vm }) => name && confirmed(t("remedy.confirmStop"), { action: "confirm_copy_stop", target: name, vm }, () => ask("POST", `/targets/${path(name)}/confirm-stop`, { vms: vm ? [vm] : [] }))],
  ["standby failover", "restore-operator", ({ vm, unplanned, force }) => (vm && unplanned && !force ? failOver(vm) : link(t("standbys"), "#/standbys"))],
  ["standby", "viewer", () => link(t("standbys"), "#/standbys")],
  ["target", "viewer", () => link(t("targets"), "#/targets")],
];

function groupChange({ name, vm, ...flags }) {
  if (!name || name === "GROUP") return vm ? vmAction(t("protect"), "addToGroup", [vm]) : link(t("groups"), "#/groups");
  if (vm) return button(t("remedy.addTo", { group: name }), () => changeGroup(name, { add_vms: [vm] }));

  const change = (text, request, settings) => confirmed(text, request, () => ask("PATCH", `/groups/${path(name)}`, settings), () => previewGroupLoss(name, settings));
  const { "remove-vm": leaving, "only-for": onlyFor, "accept-incomplete": acceptsIncomplete } = flags;
  if (leaving) return change(t("remedy.hasLeft"), { action: "leave_group", group: name, vm: leaving }, { remove_vms: [leaving] });
  if (acceptsIncomplete && onlyFor) return change(t("remedy.acceptIncomplete"), { action: "accept_incomplete", vm: onlyFor }, { only_for: onlyFor, policy: { accept_incomplete: true } });
  return link(t("edit"), `#/groups/${path(name)}/edit`);
}

/** The arguments of a command. Quoted parts of a word are joined, as a shell does. */
function parse(text) {
  const words = text.match(/(?:'[^']*'|"[^"]*"|[^\s'"])+/g) ?? [];
  const unquote = (word) => word.replace(/'([^']*)'|"([^"]*)"/g, "$1$2");
  const isValue = (word) => word !== undefined && !word.startsWith("--");
  const flags = words.flatMap((word, n) => (isValue(word) ? [] : [[word.slice(2), isValue(words[n + 1]) ? unquote(words[n + 1]) : true]]));
  const named = flags.filter(([flag, value]) => value !== true || !["vm", "point", "from"].includes(flag));
  const names = words.filter((_, n) => words.slice(0, n + 1).every(isValue)).map(unquote);
  return { ...Object.fromEntries(named), names, name: names[0] };
}

/** The buttons for the commands in a hint, each once. */
export function remedies(hint = "") {
  const buttons = [...hint.matchAll(/`outrider ([^`]*)`/g)].map(([, rest]) => {
    const [words, role, make] = REMEDIES.find(([first]) => `${rest} `.startsWith(`${first} `)) ?? [];
    return words && may(role) && make(parse(rest.slice(words.length)));
  });
  return [...new Map(buttons.filter(Boolean).map((one) => [one.textContent, one])).values()];
}
