// What can be done with VMs and their recovery points. Each gives false if the person changed their mind.

import { ask } from "./api.js";
import { changeGroup, previewLoss } from "./copy-loss.js";
import { confirm, dialog } from "./dialog.js";
import { fill, h } from "./dom.js";
import { bytes, day, moment } from "./format.js";
import { badge, failure, field, option, prose, say } from "./parts.js";
import { askingAboutRisk } from "./risk.js";
import { address, frame } from "./routes.js";
import { t } from "./texts.js";
import "./texts/vm-actions.js";

const DAY = 86400000;
const DEFAULT_LOCK_DAYS = 30;
const POLL_INTERVAL = 1000;
const MAX_LISTED = 8;

const vmPath = (vm) => /** @type {const} */ (`/vms/${encodeURIComponent(vm)}`);
const ids = (/** @type {Api.RecoveryPoint[]} */ points) => points.map((point) => point.point_id);

/** Shows the page as it is after a change, and says what was done. */
function report(answer, text) {
  if (answer === false) return false;
  frame.reload();
  say([text, answer.not_durable && h("span", { class: "next" }, badge("warn", t("notDurable")))]);
  return answer;
}

/** Makes a call for each VM. One that is refused does not stop the others. */
async function forEach(vms, call, done) {
  const refused = [];
  for (const vm of vms) await call(vm).catch((error) => refused.push([vm, error]));
  if (vms.length === 1 && refused.length === 1) throw refused[0][1];
  const lines = refused.slice(0, MAX_LISTED).map(([vm, error]) => h("span", { class: "next" }, badge("bad", [`${vm.name}: `, prose(error.message)])));
  return report({}, [done(vms.length - refused.length), lines]);
}

export function backUpAll(vms, /** @type {Api.BackupKind} */ kind = "incremental") {
  return forEach(vms, ({ vm }) => ask("POST", "/backups", { vm, kind }), (n) => t("runStarted", { n }));
}

export function pauseAll(vms, paused) {
  return forEach(vms, ({ vm }) => ask("POST", `${vmPath(vm)}/pause`, { paused }), (n) => (paused ? t("action.paused", { n }) : t("action.resumed", { n })));
}

/** `vms`: names or ids. */
export async function addToGroup(vms) {
  const { groups } = await ask("GET", "/groups");
  const fresh = address("groupForm", { vm: vms });
  if (groups.length === 0) return (location.hash = fresh);
  const group = h("select", { name: "group" }, groups.map((one) => h("option", { value: one.group_id }, one.name)));
  const answer = await dialog({
    title: t("action.protect", { n: vms.length }),
    content: [field(t("group"), group), h("p", null, h("a", { href: fresh }, t("newGroup")))],
    yes: t("action.add"),
    submit: () => changeGroup(group.value, { add_vms: vms, move: true }),
  });
  return report(answer, t("action.added", { group: answer.group?.name }));
}

export async function forget(wanted) {
  const { vm } = await ask("GET", vmPath(wanted));
  const content = await previewLoss({ forget_vm: wanted });
  const answer = await confirm({ title: t("action.forgetVm", { vm: vm?.name ?? wanted }), text: t("action.forgetNote"), content, yes: t("forget"), submit: () => ask("DELETE", vmPath(wanted)) });
  return report(answer, t("action.forgotten"));
}

export async function clearChange(wanted) {
  const clear = (body) => ask("POST", `${vmPath(wanted)}/unusual-change/clear`, body);
  const [{ vm }, { expiring, marked_point_ids: marked = [] }] = await Promise.all([ask("GET", vmPath(wanted)), clear({ dry_run: true })]);
  const expected = h("input", { type: "checkbox", name: "expected" });
  const content = [expiring > 0 && h("p", null, badge("warn", t("action.clearExpires"))), marked.length > 0 && h("p", null, t("action.clearMarks", { points: marked.map((id) => id.slice(0, 8)).join(", ") })), option(expected, t("action.expected"))];
  const isUnchecked = !vm.unusual_change;
  const yes = isUnchecked ? t("action.acceptUnchecked") : t("clearChange");
  const answer = await confirm({ title: isUnchecked ? yes : t("action.clearOf", { vm: vm.name }), text: t("action.clearNote"), content, name: vm.name, yes, submit: () => clear({ expected: expected.checked }) });
  return report(answer, isUnchecked ? t("action.accepted") : t("action.cleared"));
}

export async function excludeDisk(vm, disk, title) {
  const submit = () => ask("POST", `${vmPath(vm.vm)}/exclude-disk`, { disk: disk.slot });
  const answer = await confirm({ title: t("action.excludeDisk", { disk: title }), text: t("action.excludeNote", { vm: vm.name }), yes: t("action.exclude"), submit });
  return report(answer, t("action.excluded"));
}

export async function includeDisk(vm, disk) {
  return report(await ask("POST", `${vmPath(vm.vm)}/include-disk`, { disk: disk.disk_id }), t("action.included"));
}

/** `chosen` has a `group`, or `vms`: each with `vm`, or with `point_id` for another point than its newest. */
export async function testRestore(chosen, { mayBoot = true, boot = mayBoot } = {}) {
  const boots = h("input", { type: "radio", name: "check", value: "boot", checked: boot });
  const disks = h("input", { type: "radio", name: "check", value: "disks", checked: !boot });
  const submit = async () => {
    const { jobs, plan } = await ask("POST", "/restores/bulk", { ...chosen, test: true, disks_only: disks.checked });
    const blocked = plan.restores.filter((one) => one.obstacles.length > 0).map((one) => `${one.vm_name}: ${one.obstacles.join("; ")}`);
    if (jobs.length === 0) throw new Error(blocked.slice(0, MAX_LISTED).join(" · "));
    if (blocked.length > 0) return report({}, [t("action.testsStarted", { n: jobs.length }), blocked.slice(0, MAX_LISTED).map((text) => h("span", { class: "next" }, badge("bad", prose(text))))]);
    location.hash = jobs.length === 1 ? `#/jobs/${jobs[0].job_id}` : "#/jobs";
  };
  if (!mayBoot) return dialog({ title: t("testRestore"), text: t("action.readNote"), yes: t("action.startTest"), submit });
  return dialog({ title: t("testRestore"), text: t("action.testNote"), content: [option(boots, t("action.testBoot")), option(disks, t("action.testDisks"))], yes: t("action.startTest"), submit });
}

export async function verifyNewest(vm) {
  const { points } = await ask("GET", vmPath(vm));
  if (points.length === 0) throw new Error(t("noPoints"));
  return verify([points[0]]);
}

/** Verifies one point after the other, for as long as its dialog is open. */
export async function verify(/** @type {Api.RecoveryPoint[]} */ points) {
  let open = true;
  const results = points.map(() => h("div", { class: "quiet" }, t("state.pending")));
  const rows = points.map((point, n) => h("li", null, h("strong", null, `${point.vm_name} · ${moment(point.taken_unix_ms)}`), results[n]));
  const check = async (point, result) => {
    for (let started = 0; open; await new Promise((resume) => setTimeout(resume, POLL_INTERVAL))) {
      const now = await ask("POST", `/points/${point.point_id}/verify`, { started_unix_ms: started });
      if (now.ended) return fill(result, now.failure ? badge("bad", prose(now.failure)) : badge("good", t("action.verified", { bytes: bytes(now.read_bytes) })));
      fill(result, h("span", { class: "progress" }, h("progress", { max: now.total_bytes || 1, value: now.read_bytes, "aria-label": t("progress") }), bytes(now.read_bytes)));
      started = now.started_unix_ms;
    }
  };
  const closed = dialog({ title: t("verify"), text: t("action.verifyNote"), content: h("ul", { class: "plain", "aria-live": "polite" }, rows) }).then(() => (open = false));
  for (const [n, point] of points.entries()) await check(point, results[n]).catch((error) => fill(results[n], failure(error)));
  frame.reload();
  return closed;
}

export async function hold(/** @type {Api.RecoveryPoint[]} */ points) {
  const why = h("input", { name: "why", maxlength: 200, autocomplete: "off" });
  const submit = () => ask("POST", "/points/hold", { point_ids: ids(points), why: why.value });
  return report(await dialog({ title: t("action.holdPoints", { n: points.length }), text: t("action.holdNote"), content: field(t("action.reason"), why), yes: t("action.hold"), submit }), t("action.held"));
}

export async function release(/** @type {Api.RecoveryPoint[]} */ points) {
  const submit = () => ask("POST", "/points/release", { point_ids: ids(points) });
  return report(await confirm({ title: t("action.releasePoints", { n: points.length }), text: t("action.releaseNote"), yes: t("remedy.release"), submit }), t("action.released"));
}

export async function lock(/** @type {Api.RecoveryPoint[]} */ points) {
  const until = h("input", { type: "date", name: "until", required: true, min: day(Date.now()), value: day(Date.now() + DEFAULT_LOCK_DAYS * DAY) });
  const submit = () => askingAboutRisk((isAccepted) => ask("POST", "/points/lock", { point_ids: ids(points), until_unix_ms: new Date(`${until.value}T23:59:59`).getTime(), long_lock: isAccepted }));
  const answer = await confirm({ title: t("action.lockPoints", { n: points.length }), text: t("action.lockNote"), content: field(t("action.lockUntil"), until), name: points[0].vm_name, yes: t("action.lock"), submit });
  const late = answer.not_yet_enforced_by ?? [];
  return report(answer, late.length > 0 ? t("action.lockedPartly", { nodes: late.join(", ") }) : t("action.locked"));
}

export async function remove(/** @type {Api.RecoveryPoint[]} */ points) {
  const why = h("input", { name: "why", maxlength: 200, autocomplete: "off" });
  const last = h("input", { type: "checkbox", name: "last" });
  const listed = h("ul", null, points.slice(0, MAX_LISTED).map((point) => h("li", null, moment(point.taken_unix_ms))), points.length > MAX_LISTED && h("li", null, t("andMore", { n: points.length - MAX_LISTED })));
  const answer = await confirm({
    title: t("action.deletePoints", { n: points.length }),
    text: t("action.deleteNote"),
    content: [listed, field(t("action.reason"), why), option(last, t("action.deleteLast"))],
    name: points[0].vm_name,
    yes: t("delete"),
    submit: () => ask("POST", "/points/delete", { point_ids: ids(points), why: why.value, last: last.checked }),
  });
  return report(answer, t("action.deleted"));
}

export async function undelete(/** @type {Api.RecoveryPoint[]} */ points) {
  return report(await ask("POST", "/points/undelete", { point_ids: ids(points) }), t("action.undeleted"));
}
