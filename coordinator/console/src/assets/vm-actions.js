// What can be done with VMs and their recovery points. Each gives false if the person changed their mind.

import { ask } from "./api.js";
import { changeGroup, lossWarnings } from "./copy-loss.js";
import { dialog } from "./dialog.js";
import { fill, h } from "./dom.js";
import { bytes } from "./format.js";
import { badge, failure, field, option, prose, say } from "./parts.js";
import { planDialog } from "./plan-dialog.js";
import { pointLabel } from "./point-parts.js";
import { address, frame } from "./routes.js";
import { t } from "./texts.js";
import "./texts/vm-actions.js";

const POLL_INTERVAL = 1000;
const MAX_LISTED = 8;

const vmPath = (vm) => /** @type {const} */ (`/vms/${encodeURIComponent(vm)}`);
const ids = (/** @type {Api.RecoveryPoint[]} */ points) => points.map((point) => point.point_id);

/** Shows the page as it is after a change, and says what was done. */
export function report(answer, text) {
  if (answer === false) return false;
  frame.reload();
  say([text, answer.not_durable && h("span", { class: "next" }, badge("warn", t("notDurable")))]);
  return answer;
}

/** Makes a call for each VM. One that is refused does not stop the others. */
async function forEach(vms, call, done) {
  const refused = [];
  const answers = [];
  for (const vm of vms) await call(vm).then((answer) => answers.push(answer), (error) => refused.push([vm, error]));
  if (vms.length === 1 && refused.length === 1) throw refused[0][1];
  const lines = refused.slice(0, MAX_LISTED).map(([vm, error]) => h("span", { class: "next" }, badge("bad", [`${vm.name}: `, prose(error.message)])));
  return report({}, [done(answers), lines]);
}

export function backUpAll(vms, /** @type {Api.BackupKind} */ kind = "incremental") {
  return forEach(vms, ({ vm }) => ask("POST", "/backups", { vm, kind }), (answers) => t("runStarted", { n: answers.length }));
}

export function pauseAll(vms, paused) {
  const done = (answers) => (paused ? t("action.paused", { n: answers.length }) : resumed(answers.map(({ vm }) => vm)));
  return forEach(vms, ({ vm }) => ask("POST", `${vmPath(vm)}/pause`, { paused }), done);
}

/** A resumed VM has no scheduled backups while its group is paused. */
function resumed(/** @type {Api.Vm[]} */ vms) {
  const waiting = vms.filter((vm) => vm.group_paused_by);
  const warnings = [...Map.groupBy(waiting, (vm) => vm.group_name)].map(([group, members]) =>
    h("span", { class: "next" }, badge("warn", t("action.groupPaused", { n: members.length, group }))),
  );
  return [waiting.length < vms.length && t("action.resumed", { n: vms.length - waiting.length }), warnings];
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
  const answer = await planDialog({
    title: t("action.forgetVm", { vm: vm?.name ?? wanted }),
    text: t("action.forgetNote"),
    kind: "danger",
    yes: t("forget"),
    preview: () => ask("POST", "/copy-loss/preview", { forget_vm: wanted }),
    describe: lossWarnings,
    send: (_, loss) => ask("DELETE", vmPath(wanted), undefined, loss),
  });
  return report(answer, t("action.forgotten"));
}

export async function clearChange(wanted) {
  const { vm } = await ask("GET", vmPath(wanted));
  const clear = (request, ...shown) => ask("POST", `${vmPath(wanted)}/unusual-change/clear`, request, ...shown);
  const expected = h("input", { type: "checkbox", name: "expected" });
  const isUnchecked = !vm.unusual_change;
  const yes = isUnchecked ? t("action.acceptUnchecked") : t("clearChange");

  const answer = await planDialog({
    title: isUnchecked ? yes : t("action.clearOf", { vm: vm.name }),
    text: t("action.clearNote"),
    content: option(expected, t("action.expected")),
    name: vm.name,
    kind: "danger",
    yes,
    read: () => ({ expected: expected.checked }),
    preview: (request) => clear({ ...request, dry_run: true }),
    describe: ({ expiring, marked_point_ids: marked = [] }) => [
      expiring > 0 && h("p", null, badge("warn", t("action.clearExpires"))),
      marked.length > 0 && h("p", null, t("action.clearMarks", { points: marked.map((id) => id.slice(0, 8)).join(", ") })),
    ],
    send: clear,
  });
  return report(answer, isUnchecked ? t("action.accepted") : t("action.cleared"));
}

/** It names the disk by its id, because another one may take its slot. */
export async function excludeDisk(vm, disk, title) {
  const exclude = (request, ...shown) => ask("POST", `${vmPath(vm.vm)}/exclude-disk`, request, ...shown);
  const answer = await planDialog({
    title: t("action.excludeDisk", { disk: title }),
    kind: "danger",
    yes: t("action.exclude"),
    read: () => ({ disk: disk.disk_id }),
    preview: (request) => exclude({ ...request, dry_run: true }),
    describe: (plan) => h("p", null, t("action.excludeNote", { vm: plan.vm.name })),
    send: exclude,
  });
  return report(answer, t("action.excluded"));
}

export async function includeDisk(vm, disk) {
  return report(await ask("POST", `${vmPath(vm.vm)}/include-disk`, { disk: disk.disk_id }), t("action.included"));
}

/** `chosen` has a `group`, or `vms`: each with `vm`, or with `point_id` for another point than its newest. */
export async function testRestore(chosen, options) {
  return (await import("./test-restore.js")).testRestoreDialog(chosen, options);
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
  const rows = points.map((point, n) => h("li", null, h("strong", null, `${point.vm_name} · ${pointLabel(point)}`), results[n]));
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

export async function release(/** @type {Api.RecoveryPoint[]} */ points) {
  const { confirmAction } = await import("./confirmation.js");
  const request = { point_ids: ids(points) };
  const submit = (shown) => ask("POST", "/points/release", request, shown);
  return report(await confirmAction(t("remedy.release"), { action: "release_points", ...request }, submit), t("action.released"));
}
