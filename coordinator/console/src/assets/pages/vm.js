// One virtual machine: why it is as it is, its recovery points, its disks and its jobs.

import { ask, query as toQuery } from "../api.js";
import { calendar, firstDay } from "../calendar.js";
import { recoverDatabase } from "../database.js";
import { h } from "../dom.js";
import { filter } from "../filters.js";
import { bytes, date, day, instant, moment, relative } from "../format.js";
import { jobTable, updateJob } from "../job-parts.js";
import { action, backUp, badge, card, condition, empty, facts, failure, filesLink, id, kindTag, may, me, menu, offers, pageTitle, problem, restoreLink, streamLink, unusualChange, vmProblem, when } from "../parts.js";
import { diskName, doubtTags, omissions, pointLabel, screenshot, withAllPoints } from "../point-parts.js";
import { failOver, mayRollBack, rollbackButton } from "../remedies.js";
/** @import { PARAMETERS } from "../parameters.js" */
import { address, definePage } from "../routes.js";
import { changesLink, markButton, scanButton, scanState } from "../scan-parts.js";
import { selectionIn } from "../selection.js";
import { vmRecovery } from "../recovery.js";
import { loadStatistics, statistics } from "../statistics.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t, word } from "../texts.js";
import "../texts/standbys.js";
import "../texts/vm.js";
import { findingNotice, loadFindings, timelineCard } from "../timeline-card.js";
import { addToGroup, backUpAll, clearChange, excludeDisk, forget, includeDisk, pauseAll, release, testRestore, verify } from "../vm-actions.js";
import { windowCard } from "../windows.js";

const POINT_ROWS = 15;
const JOB_ROWS = 8;

/** A function of point-actions.js, which is fetched when it is needed. */
const pointAction = (name) => async (/** @type {Api.RecoveryPoint[]} */ points) => (await import("../point-actions.js"))[name](points);
const [hold, lock, remove, undelete] = ["hold", "lock", "remove", "undelete"].map(pointAction);

/** Its standby, and whether that should start because the VM or its host is gone. Scoped users see no standbys. */
async function loadStandby(/** @type {Api.Vm} */ found) {
  const answers = found?.standby_host && !me.scoped && (await Promise.all([ask("GET", "/standbys"), ask("GET", "/hosts")]).catch(() => null));
  if (!answers) return { standby: null, failsOver: false };
  const standby = answers[0].standbys.find((one) => [one.vm, one.active_vm].includes(found.vm));
  const isLost = found.condition === "gone" || answers[1].hosts.some((one) => one.name === found.host && !one.state.startsWith("up"));
  return { standby, failsOver: isLost && may("restore-operator") && Boolean(standby?.point_id) && ["ready", "held", "lagging", "misplaced", "orphaned"].includes(standby.state) };
}

/** What retention says of its points, and the deleted ones. Scoped users see neither. The page is shown also without them. */
async function loadRetention(wanted) {
  const nothing = { kept: new Map(), deleted: [], retentionError: null };
  if (me.scoped) return nothing;

  try {
    const [kept, deleted] = await Promise.all([ask("POST", "/retention/preview", { vm: wanted }), ask("GET", `/points/deleted${toQuery({ vm: wanted })}`)]);
    return { ...nothing, kept: new Map(kept.points.map((one) => [one.point.point_id, one])), deleted: deleted.points.filter((one) => one.state === "deleted") };
  } catch (error) {
    return { ...nothing, retentionError: error };
  }
}

export const vm = definePage("vm", {
  topics: ["vms", "points", "findings", "jobs", "groups", "targets", "hosts", "standbys"],
  async load({ vm: wanted, point: onLine, day: chosen, back, all, selected }) {
    const [newest, numbers, retention, findings] = await Promise.all([ask("GET", `/vms/${encodeURIComponent(wanted)}`), loadStatistics({ vm: wanted }), loadRetention(wanted), loadFindings(wanted)]);
    const reachesBack = all || chosen || back > 0 || !new Set([...selected, onLine].filter(Boolean)).isSubsetOf(new Set(newest.points.map((point) => point.point_id)));
    const details = reachesBack ? await withAllPoints(newest) : newest;
    return { ...details, ...numbers, ...retention, ...findings, ...(await loadStandby(details.vm)) };
  },
  job: (data, news) => updateJob(data.jobs, news),
  render(data, parameters) {
    const wanted = parameters.vm;
    const { vm: found, points, jobs, deleted } = data;
    const name = found?.name ?? points[0]?.vm_name ?? wanted;
    const hasDisks = found && found.disks.length + found.excluded_disks.length > 0;
    const onlyDisk = found?.disks.length === 1 && found.excluded_disks.length === 0 && found.disks[0];
    const replays = offers(found, "replay_log");
    const hasFiles = points.some((point) => offers(point, "restore_files"));
    const present = found && !["gone", "off"].includes(found.condition);
    return [
      pageTitle([name, found && kindTag(found), " ", found && condition(found)], data.failsOver && failOver(found.vm, "primary"), recoveryButtons(data, parameters), hasFiles && scanButton({ vm: wanted }, name), offers(found, "back_up") && backUp(wanted), testButton(found), moreMenu(data, parameters, present)),
      findingNotice(data, wanted),
      found?.unusual_change && changeNotice(found, points[0]),
      found?.unassessed_point_id && !found.unusual_change && uncheckedNotice(found),
      found?.condition_why && h("div", { class: "notice plain" }, vmProblem(found)),
      found &&
        facts([
          [t("host"), found.host || t("none")],
          hasDisks || offers(found, "compare") ? [t("state"), word("power", found.state)] : [t("size"), bytes(found.size_bytes)],
          [t("group"), found.group_id ? h("a", { href: `#/groups/${found.group_id}` }, found.group_name) : t("none")],
          found.guests?.length > 0 && [t("vm.guests"), found.guests.map((guest) => h("a", { class: "next", href: `#/hosts/${encodeURIComponent(guest)}` }, guest))],
          data.standby && [t("type.standby"), h("a", { href: "#/standbys" }, `${data.standby.host}: ${word("standbyState", data.standby.state)}`)],
          onlyDisk && [t("disks"), diskName(onlyDisk, 0)],
          found.cluster_group && [t("vm.role"), found.cluster_group],
          hasDisks && found.compared_unix_ms > 0 && [t("compared"), when(found.compared_unix_ms)],
          ["Id", id(found.vm)],
        ]),
      points.length > 0 && !replays && wayBack(found ?? points[0], parameters.selected.length === 1 ? parameters.selected[0] : (data.latest_point_id ?? points[0].point_id), name),
      found && vmRecovery(found),
      hasFiles && timelineCard(data, parameters),
      found && windowCard(found),
      h("div", { class: "cards" }, points.length > 0 && calendarCard(data, parameters), hasDisks && !onlyDisk && diskCard(found, offers(found, "exclude_disk")), found?.proof && (found.proof.result === "failed" || screenshot(found)) && testCard(found)),
      points.length === 0 && empty(t("noPoints"), t("noPointsNext")),
      points.length + parameters.selected.length > 0 && pointCard(data, parameters),
      data.retentionError && failure(data.retentionError),
      data.ways_back?.length > 0 && waysBackCard(data, wanted),
      deleted.length > 0 && deletedCard(deleted, parameters),
      jobs.length > 0 && card(h("a", { href: address("jobs", { vm: wanted }) }, t("latestJobs")), jobTable(jobs.slice(0, JOB_ROWS), { label: t("latestJobs"), named: false })),
      statistics(data),
    ];
  },
});

/** They begin with the ticked point, if there is one. */
function recoveryButtons(/** @type {Api.VmDetails & { failsOver: boolean }} */ { vm: found, points, latest_point_id: latest, failsOver }, /** @type {typeof PARAMETERS.vm} */ { vm: wanted, selected }) {
  const replays = offers(found, "replay_log");
  const recover = replays && may("restore-operator") && action(t("restore"), () => recoverDatabase(found), { kind: "primary" });
  if (selected.length > 1) return [recover, !replays && may("restore-operator") && h("span", { class: "quiet" }, t("vm.tickOne"))];

  const [point] = selected;
  return [
    points.length > 0 && mayRollBack(found) && rollbackButton(wanted, point),
    offers(points[0], "restore_vm") && restoreLink(wanted, point, failsOver ? "" : "primary"),
    offers(points[0], "restore_files") && filesLink(wanted, point),
    recover,
    !replays && offers(points[0], "read_stream") && streamLink(wanted, point ?? latest, "primary"),
  ];
}

/** Volumes, streams and logs are written by a command on the machine that needs them. */
function wayBack(/** @type {Api.Vm | Api.RecoveryPoint} */ subject, point, name) {
  const ways = [
    ["write_device", t("vm.wayBack"), `outrider disk write --point ${point} --disk 1 --to DEVICE`],
    ["read_stream", t("vm.wayBack"), `outrider restore --point ${point} --to -`],
    ["replay_log", t("vm.replayLog"), `outrider postgres recover --name ${name.replace(/\.wal$/, "")} --to TIME DIR`],
  ].filter(([way]) => offers(subject, way));
  return ways.length > 0 && h("div", { class: "notice plain" }, ways.map(([, text, command]) => h("p", null, text, " ", h("code", null, command))));
}

function changeNotice(/** @type {Api.Vm} */ vm, /** @type {Api.RecoveryPoint} */ newest) {
  const { vm: key, unusual_change: change } = vm;
  const restoreHeld = may("restore-operator") && h("a", { class: "button", href: address("restore", { vm: key, point: change.held_point_id }) }, t("vm.restoreHeld"));
  return unusualChange(change, { next: t(change.deletion ? "vm.checkDeletion" : "vm.checkFiles"), actions: [newest && changesLink(key, newest, change.held_point_id), mayRollBack(vm) && rollbackButton(key, change.held_point_id), restoreHeld, may("admin") && action(t("clearChange"), () => clearChange(key))] });
}

function uncheckedNotice(/** @type {Api.Vm} */ { vm: key, assessment_failure: reason }) {
  const accept = reason && may("admin") && action(t("action.acceptUnchecked"), () => clearChange(key));
  return h("div", { class: "notice plain" }, problem({ what: t("vm.unchecked"), next: reason && t("vm.checkFailed", { reason }), actions: [accept] }));
}

function moreMenu(/** @type {Api.VmDetails} */ { vm: found, points }, /** @type {typeof PARAMETERS.vm} */ { vm: wanted, selected }, present) {
  const restores = (mode, text) => selected.length < 2 && h("a", { href: address("restore", { vm: wanted, mode, point: selected[0] }) }, text);
  return menu(t("more"), [
    offers(points[0], "restore_disk") && may("restore-operator") && [offers(points[0], "instant_recovery") && restores("instant", t("instantRecovery")), restores("disk", t("restoreDisk"))],
    points.length > 0 && selected.length === 0 && may("operator") && !me.scoped && action(t("verify"), () => verify([points[0]])),
    offers(found, "compare") && may("operator") && [action(t("vm.fullBackup"), () => backUpAll([found], "full")), action(t("compareNow"), () => backUpAll([found], "consistency check"))],
    present && may("admin") && action(found.group_id ? t("vm.changeGroup") : t("protect"), () => addToGroup([found.vm])),
    found?.group_id && may("admin") && action(t("vm.backupOptions"), async () => (await import("../policy-form.js")).editVmPolicy(found)),
    found?.group_id && may("operator") && action(found.paused_by ? t("resume") : t("pause"), () => pauseAll([found], !found.paused_by)),
    offers(found, "standby") && may("admin") && action(t("vm.addGuest"), async () => (await import("../join.js")).addGuest(found.name)),
    offers(found, "forget") && may("admin") && action(t("forget"), () => forget(found.vm)),
  ]);
}

function calendarCard(/** @type {Api.VmDetails} */ { points, total_points }, /** @type {typeof PARAMETERS.vm} */ parameters) {
  const { back } = parameters;
  const begin = firstDay(back).getTime();
  const hasOlder = points.length < total_points || points.some((point) => point.taken_unix_ms < begin);
  const turn = (to, text, possible) => h("button", { type: "button", disabled: !possible, onclick: () => filter(parameters, { back: to, day: "" }) }, text);
  const turns = (back > 0 || hasOlder) && h("p", { class: "buttons" }, turn(back + 1, t("earlier"), hasOlder), turn(back - 1, t("later"), back > 0));
  return card(t("calendar"), calendar(points, parameters.day, (chosen) => filter(parameters, { day: chosen }), back), turns);
}

function diskCard(/** @type {Api.Vm} */ found, mayExclude) {
  const same = (disk) => (other) => other.disk_id === disk.disk_id && other.slot === disk.slot;
  const excluded = found.excluded_disks ?? [];
  const disks = [...found.disks, ...excluded.filter((disk) => !found.disks.some(same(disk)))];
  const row = (disk, place) => {
    const isExcluded = excluded.some(same(disk));
    // A VM without any disk in its backups would not be protected.
    const button = isExcluded ? action(t("action.include"), () => includeDisk(found, disk)) : mayExclude && disk.disk_id && disks.filter((one) => one.disk_id).length - excluded.length > 1 && action(t("action.exclude"), () => excludeDisk(found, disk, diskName(disk, place)));
    return h("li", { class: "spread" }, h("span", { title: disk.slot }, diskName(disk, place), " ", h("span", { class: "quiet" }, found.disk_names?.[place]), " ", isExcluded && badge("plain", t("vm.excluded"))), may("admin") && button);
  };
  return card(t("disks"), disks.length > 0 ? h("ul", { class: "rows" }, disks.map(row)) : h("p", { class: "quiet" }, t("none")));
}

function testButton(/** @type {Api.Vm} */ found) {
  return offers(found, "test_restore") && may("restore-operator") && !me.scoped && action(t("vm.testNow"), () => testRestore({ vms: [{ vm: found.vm }] }, { mayBoot: offers(found, "boot_test") }));
}

/** When the VM last passed a test restore, what its screen showed, and why the last one failed. */
function testCard(/** @type {Api.Vm} */ found) {
  const { proof } = found;
  const passed = proof?.proven_unix_ms > 0 ? [badge("good", t("vm.passed")), " ", when(proof.proven_unix_ms)] : h("span", { class: "quiet" }, t("notProven"));
  return card(
    t("testRestore"),
    h("p", null, passed),
    proof?.result === "failed" && problem({ level: "bad", what: proof.why, actions: h("a", { class: "button", href: `#/jobs/${proof.job_id}` }, t("remedy.showJob")) }),
    screenshot(found),
  );
}

function pointCard(/** @type {Api.VmDetails & { kept: Map<string, Api.RetainedPoint>, findings: Api.Finding[], findingError?: Error }} */ { vm: found, points, total_points, kept, findings, findingError }, /** @type {typeof PARAMETERS.vm} */ parameters) {
  const { vm: wanted, day: chosen } = parameters;
  const listed = chosen ? points.filter((point) => day(point.taken_unix_ms) === chosen) : parameters.all ? points : points.slice(0, POINT_ROWS);
  const isHeld = (point) => Boolean(kept.get(point.point_id)?.held_by);
  const selection = selectionIn(parameters, "selected", points);
  const actions = (selected) => [
    !me.scoped && action(t("verify"), () => verify(selected)),
    selected.length === 1 && mayRollBack(found) && rollbackButton(wanted, selected[0].point_id),
    selected.length === 1 && offers(selected[0], "test_restore") && may("restore-operator") && !me.scoped && action(t("testRestore"), () => testRestore({ vms: [{ point_id: selected[0].point_id }] }, { mayBoot: offers(selected[0], "boot_test") })),
    selected.length === 2 && changesBetween(wanted, selected),
    may("admin") && [
      offers(selected[0], "restore_files") && markButton(selected),
      !selected.every(isHeld) && action(t("action.hold"), () => hold(selected.filter((point) => !isHeld(point)))),
      selected.some(isHeld) && action(t("remedy.release"), () => release(selected.filter(isHeld))),
      action(t("action.lock"), () => lock(selected)),
      action(t("delete"), async () => (await remove(selected)) && selection.change([])),
    ],
  ];
  /** @type {Column<Api.RecoveryPoint>[]} */
  const columns = [
    { title: t("taken"), main: true, sort: (point) => point.taken_unix_ms, cell: (point) => h("span", { class: "whole", title: relative(point.taken_unix_ms) }, instant(point.taken_unix_ms)) },
    offers(points[0], "restore_disk") && { title: t("kind"), sort: (point) => point.kind, cell: (point) => `${word("backup", point.kind)}, ${word("level", point.consistency)}` },
    { title: t("state"), text: true, cell: (point) => [pointState(point, kept.get(point.point_id)), !findingError && scanTag(scanState(point, findings))] },
    { title: t("read"), number: true, minor: true, sort: (point) => point.stats?.read_bytes ?? 0, cell: (point) => bytes(point.stats?.read_bytes) },
    { title: t("host"), minor: true, cell: (point) => point.hosts.join(" → ") },
    { title: "Id", minor: true, cell: (point) => id(point.point_id) },
    { title: "", cell: (point) => h("span", { class: "buttons" }, offers(point, "restore_files") && filesLink(wanted, point.point_id), offers(point, "restore_vm") && restoreLink(wanted, point.point_id), offers(point, "read_stream") && streamLink(wanted, point.point_id)) },
  ];
  return card(
    t("vm.points"),
    may("admin") && h("p", { class: "quiet" }, t("vm.pointsHint")),
    table(columns, listed, { label: t("vm.points"), key: (point) => point.point_id, name: pointLabel, selection, actions: may(me.scoped ? "restore-operator" : "operator") && actions }),
    listed.length < total_points && h("p", null, h("button", { type: "button", class: "flat", onclick: () => filter(parameters, { day: "", all: true }) }, t("showAll", { n: total_points }))),
  );
}

function changesBetween(vm, /** @type {Api.RecoveryPoint[]} */ pair) {
  const [earlier, later] = pair.toSorted((first, second) => first.taken_unix_ms - second.taken_unix_ms);
  return changesLink(vm, later, earlier.point_id);
}

/** The states that rollbacks and replacements have discarded. */
function waysBackCard(/** @type {Api.VmDetails} */ { vm: found, ways_back: points }, wanted) {
  const holding = (/** @type {Api.RecoveryPoint} */ point) => (point.hold ? action(t("remedy.release"), () => release([point])) : action(t("action.hold"), () => hold([point])));
  /** @type {Column<Api.RecoveryPoint>[]} */
  const columns = [
    { title: t("taken"), main: true, cell: (point) => h("a", { class: "whole", href: `#/jobs/${point.way_back_of}` }, instant(point.taken_unix_ms)) },
    { title: t("state"), text: true, cell: (point) => pointState(point, null) },
    { title: "Id", minor: true, cell: (point) => id(point.point_id) },
    { title: "", cell: (point) => h("span", { class: "buttons" }, mayRollBack(found) && rollbackButton(wanted, point.point_id), restoreLink(wanted, point.point_id), filesLink(wanted, point.point_id), may("admin") && holding(point)) },
  ];

  return card(t("vm.waysBack"), h("p", { class: "quiet" }, t("vm.waysBackHint")), table(columns, points, { label: t("vm.waysBack") }));
}

/** What is wrong with a point, what protects it, where its off-site copies are, and which checks it passed. */
function pointState(/** @type {Api.RecoveryPoint} */ point, /** @type {Api.RetainedPoint} */ kept) {
  const checks = point.verified ?? [];
  const faults = [point.damage && { what: point.damage, next: point.remedy, remedies: point.remedies }, point.suspicion && { what: point.suspicion }, ...checks.filter((check) => !check.ok).map((check) => ({ what: check.failure }))];
  const flaws = [...omissions(point), point.content === "vm" && point.disks_only].filter(Boolean);
  const tag = (text, title = null, level = "") => h("span", { class: `tag ${level}`, title }, text);
  const copy = (one) => {
    const locked = one.immutable_until_unix_ms > Date.now() ? t("vm.lockedUntil", { day: date(one.immutable_until_unix_ms) }) : null;
    return tag(`${one.target}: ${word("copy", one.state)}`, locked, one.state === "damaged" ? "bad" : "");
  };
  const holder = kept ? [kept.held_by, kept.held_why].filter(Boolean).join(": ") : !point.hold_is_lock && point.hold;
  const tags = [
    doubtTags(point),
    point.mark?.mark === "clean" && tag(t("flag.vouched"), point.mark.reason),
    holder && tag(t("vm.held"), holder),
    kept?.locked_until_unix_ms > Date.now() && tag(t("vm.lockedUntil", { day: date(kept.locked_until_unix_ms) })),
    kept?.state === "expires" && tag(t("vm.expires")),
    (point.offsite_copies ?? []).map(copy),
    checks.filter((check) => check.ok).map((check) => tag(`✓ ${word("check", check.level)}`, moment(check.unix_ms), "good")),
    point.tracking_unproven && tag(t("unproven")),
    point.stats?.excluded_bytes > 0 && tag(t("excluded", { bytes: bytes(point.stats.excluded_bytes) })),
  ];
  return [faults.filter(Boolean).map((fault) => problem({ level: "bad", ...fault })), flaws.map((what) => problem({ level: "warn", what })), tags];
}

/** The other states are among a point's doubts, or are not worth a word. */
function scanTag(state) {
  if (state === "clean") return h("span", { class: "tag good" }, `✓ ${t("scanState.clean")}`);
  return state === "partial" && h("span", { class: "tag" }, `◐ ${t("scanState.partial")}`);
}

function deletedCard(/** @type {Api.RetainedPoint[]} */ deleted, /** @type {typeof PARAMETERS.vm} */ parameters) {
  /** @type {Column<Api.RetainedPoint>[]} */
  const columns = [
    { title: t("taken"), main: true, cell: (one) => pointLabel(one.point) },
    { title: t("vm.deletedBy"), cell: (one) => one.deleted_by },
    { title: t("when"), cell: (one) => when(one.deleted_unix_ms) },
    { title: t("vm.removedAfter"), cell: (one) => moment(one.removed_after_unix_ms) },
    { title: "", cell: (one) => may("admin") && action(t("action.undelete"), () => undelete([one.point])) },
  ];
  const selection = selectionIn(parameters, "deleted");
  const actions = may("admin") && ((selected) => action(t("action.undelete"), () => undelete(selected.map((one) => one.point)).then(() => selection.change([]))));
  return card(t("vm.deleted"), table(columns, deleted, { label: t("vm.deleted"), key: (one) => one.point.point_id, name: (one) => pointLabel(one.point), selection, actions }));
}
