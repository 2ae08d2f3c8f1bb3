// The buttons for the `remedies` of errors, alarms, conditions, jobs and plans. No button is made from a text.

import { ask } from "./api.js";
import { h } from "./dom.js";
import { groupPath } from "./group-path.js";
import { action, may, me, offers } from "./parts.js";
import { frame } from "./routes.js";
import { t } from "./texts.js";

const path = encodeURIComponent;

function link(text, href) {
  return h("a", { class: "button", href }, text);
}

/** The text of a button that changes an object. */
function about(text, name) {
  return t("remedy.about", { text, name });
}

function button(text, run, done = t("remedy.done")) {
  return action(text, () => run().finally(frame.reload), { done, kind: "remedy" });
}

/** Asks first, with the coordinator's preview of the `request`. `submit` confirms that preview. */
function confirmed(text, /** @type {Api.ConfirmationRequest} */ request, submit) {
  return button(text, async () => (await import("./confirmation.js")).confirmAction(text, request, submit));
}

/** A function of vm-actions.js, which is fetched when it is needed. */
function vmAction(text, /** @type {Api.RemedyVm} */ vm, name, ...values) {
  return action(about(text, vm.name), async () => (await import("./vm-actions.js"))[name](...values), { kind: "remedy" });
}

/** Opens the plan of an unplanned failover. */
export function failOver(vm, kind = "", text = t("failOver")) {
  return action(text, async () => (await import("./standby-operation.js")).failOver(vm).finally(frame.reload), { kind });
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
 * For each action, the least role and its button. That may be null.
 * @type {{ [Action in Api.Remedy["action"]]: [role: string, button: (remedy: Extract<Api.Remedy, { action: Action }>) => Element] }}
 */
export const REMEDIES = {
  list_jobs: ["viewer", () => link(t("jobs"), "#/jobs")],
  list_hosts: ["viewer", () => link(t("hosts"), "#/hosts")],
  list_standbys: ["viewer", standbysLink],
  list_storage_nodes: ["viewer", () => link(t("storage"), "#/storage")],
  list_targets: ["viewer", () => (me.scoped ? null : link(t("targets"), "#/targets"))],
  show_job: ["viewer", jobLink],
  cancel_job: ["viewer", jobLink],
  back_up: ["operator", ({ vm }) => backUp(t("backUp"), vm, "incremental")],
  check_consistency: ["operator", ({ vm }) => backUp(t("compareNow"), vm, "consistency check")],
  restore: ["restore-operator", ({ vm }) => link(t("restore"), `#/restore/${path(vm.id)}`)],
  verify: ["operator", verify],
  add_to_group: ["admin", addToGroup],
  leave_group: ["admin", ({ group, vm }) => groupChange(about(t("remedy.hasLeft"), vm.name), group, { action: "leave_group", group, vm: vm.id }, { remove_vms: [vm.id] })],
  accept_incomplete: ["admin", ({ group, vm }) => groupChange(about(t("remedy.acceptIncomplete"), vm.name), group, { action: "accept_incomplete", group, vm: vm.id }, { only_for: vm.id, policy: { accept_incomplete: true } })],
  edit_group: ["admin", ({ group, only_for: vm }) => link(t("edit"), vm ? `#/vms/${path(vm.id)}` : `#/groups/${path(group)}/edit`)],
  resume_group: ["operator", ({ group }) => button(about(t("resume"), group), async () => ask("POST", `${await groupPath(group)}/pause`, { paused: false }), t("resumed"))],
  accept_retention: ["admin", ({ group }) => confirmed(about(t("remedy.acceptRetention"), group), { action: "accept_retention", group }, async (shown) => ask("POST", `${await groupPath(group)}/retention/accept`, {}, shown))],
  release_point: ["admin", ({ point }) => confirmed(about(t("remedy.release"), point.slice(0, 8)), { action: "release_points", point_ids: [point] }, (shown) => ask("POST", "/points/release", { point_ids: [point] }, shown))],
  resume_vm: ["operator", ({ vm }) => vmAction(t("resume"), vm, "pauseAll", [{ vm: vm.id, name: vm.name }], false)],
  clear_change: ["admin", ({ vm }) => vmAction(t("clearChange"), vm, "clearChange", vm.id)],
  forget_vm: ["admin", ({ vm }) => vmAction(t("forget"), vm, "forget", vm.id)],
  inherit_history: ["admin", inherit],
  settle_cleanup: ["admin", ({ vm }) => confirmed(about(t("remedy.settle"), vm.name), { action: "settle_cleanup", vm: vm.id }, (shown) => ask("POST", `/vms/${path(vm.id)}/settle`, {}, shown))],
  confirm_guardians: ["admin", ({ vm }) => confirmed(about(t("remedy.guardians"), vm.name), { action: "confirm_guardians", vm: vm.id }, (shown) => ask("POST", `/vms/${path(vm.id)}/guardians/confirmation`, {}, shown))],
  confirm_clock: ["admin", () => confirmed(t("remedy.confirmClock"), { action: "confirm_clock" }, (shown) => ask("POST", "/clock/confirm", {}, shown))],
  confirm_recovery: ["admin", () => confirmed(t("remedy.confirmRecovery"), { action: "confirm_recovery" }, (shown) => ask("POST", "/recovery/confirm", {}, shown))],
  confirm_garbage_collection: ["admin", () => confirmed(t("remedy.confirmGc"), { action: "confirm_garbage_collection" }, (shown) => ask("POST", "/storage/gc/confirm", {}, shown))],
  accept_empty_node: ["admin", ({ node }) => confirmed(about(t("remedy.acceptEmpty"), node), { action: "accept_empty_node", node }, (shown) => ask("POST", `/storage/nodes/${path(node)}/accept-empty`, {}, shown))],
  confirm_copy_stop: ["admin", confirmStop],
  approve_request: ["admin", () => link(t("alarms"), "#/alarms")],
  operate_standby: ["viewer", ({ vm, operation }) => (operation === "unplanned_failover" && may("restore-operator") && !me.scoped ? failOver(vm.id, "remedy", about(t("failOver"), vm.name)) : standbysLink())],
};

function standbysLink() {
  return me.scoped ? null : link(t("standbys"), "#/standbys");
}

function jobLink({ job }) {
  return link(t("remedy.showJob"), `#/jobs/${path(job)}`);
}

function backUp(text, /** @type {Api.RemedyVm} */ vm, /** @type {Api.BackupKind} */ kind) {
  return button(about(text, vm.name), () => ask("POST", "/backups", { vm: vm.id, kind }), t("backUpStarted"));
}

function verify({ vm, level }) {
  if (level === "source") return backUp(t("compareNow"), vm, "consistency check");
  if (me.scoped) return null;
  if (level === "presence" || level === "content") return vmAction(t("verify"), vm, "verifyNewest", vm.id);
  return may("restore-operator") ? vmAction(t("testRestore"), vm, "testRestore", { vms: [{ vm: vm.id }] }, { boot: level === "boot" }) : null;
}

function addToGroup({ group = null, vm }) {
  if (group === null) return vmAction(t("protect"), vm, "addToGroup", [vm.id]);
  return button(t("remedy.addTo", { vm: vm.name, group }), async () => (await import("./copy-loss.js")).changeGroup(group, { add_vms: [vm.id] }));
}

function groupChange(text, group, /** @type {Api.ConfirmationRequest} */ request, settings) {
  return confirmed(text, request, async (shown) => ask("PATCH", await groupPath(group), settings, shown));
}

function inherit({ vm, from }) {
  const submit = (shown) => ask("POST", `/vms/${path(vm.id)}/inherit`, { from: from.id, reduce_protection: true }, shown);
  return confirmed(about(t("remedy.inherit"), vm.name), { action: "inherit_history", vm: vm.id, from: from.id }, submit);
}

function confirmStop({ target, vm = null }) {
  const submit = (shown) => ask("POST", `/targets/${path(target)}/confirm-stop`, { vms: vm ? [vm.id] : [] }, shown);
  return confirmed(about(t("remedy.confirmStop"), vm?.name ?? target), { action: "confirm_copy_stop", target, vm: vm?.id }, submit);
}

/** The buttons that the user's role allows. Links to one page appear once. */
export function remedyButtons(/** @type {Api.Remedy[]} */ remedies = []) {
  const buttons = remedies.flatMap((remedy) => {
    // A newer coordinator may know further actions.
    const [role, make] = /** @type {[string, (remedy: Api.Remedy) => Element]} */ (REMEDIES[remedy.action]) ?? [];
    return (make && may(role) && make(remedy)) || [];
  });
  return [...new Map(buttons.map((one) => [one.getAttribute("href") ?? one, one])).values()];
}
