// Could everything be restored today? If not, which virtual machines, and why?

import { ask, query as toQuery } from "../api.js";
import { capacityChart, protectionChart, rpoChart } from "../charts.js";
import { h } from "../dom.js";
import { bytes, zone } from "../format.js";
import { isOpen, isWaiting, jobHosts, jobPage, jobState, jobStatus, jobSubject, jobType, updateJob } from "../job-parts.js";
import { helpLink } from "../manual.js";
import { badge, card, condition, firstSteps, kindTag, may, me, pageTitle, problem, recoverLink, severity, vmName, vmPage, vmProblem, when } from "../parts.js";
import { address, definePage } from "../routes.js";
import { fabricRecovery, recoveryColumns } from "../recovery.js";
import { remedyButtons } from "../remedies.js";
import { dayStrip, resultCounts, runTable } from "../run-parts.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t } from "../texts.js";
import "../texts/overview.js";

const MAX_ROWS = 8;
const MAX_CARD_ROWS = 5;
/** The trends of a fabric with more VMs than this are reused for a while, because they read all jobs. */
const LARGE_FABRIC_VMS = 500;
const TRENDS_MAX_AGE_MS = 60000;

let trends = { at: 0, found: null };

/** The overview is shown also if its trends or runs cannot be loaded. */
async function loadTrends(total) {
  if (total <= LARGE_FABRIC_VMS || Date.now() - trends.at > TRENDS_MAX_AGE_MS) trends = { at: Date.now(), found: await ask("GET", "/trends").catch(() => null) };
  return trends.found;
}

export const overview = definePage("overview", {
  topics: ["vms", "points", "jobs", "groups", "alarms", "hosts", "targets", "standbys"],
  async load() {
    const [found, recentRuns] = await Promise.all([ask("GET", "/overview"), ask("GET", `/runs/summary${toQuery({ zone })}`).catch(() => null)]);
    return { ...found, recentRuns, trends: found.total > 0 && (await loadTrends(found.total)) };
  },
  job(data, news) {
    if (!updateJob(data.jobs, news) && isRunning(news)) data.jobs.unshift(news);
    updateJob(data.pending_jobs, news);
    return true;
  },
  render(data) {
    const room = card(h("a", { href: "#/storage" }, t("room")), data.storage.length > 0 ? [capacityChart(data.room), roomLine(data)] : h("p", null, t("noStorage")));
    if (data.total === 0) return [pageTitle(t("overview")), firstSteps(), h("div", { class: "cards" }, alarmCard(data), room)];
    const isAlarming = data.alarms.some((alarm) => !isAboutBackups(alarm) && !alarm.acknowledged);
    const shown = data.vms.slice(0, MAX_ROWS);
    const more = h(
      "p",
      { class: "buttons" },
      may("admin") && data.counts["no-group"] === data.at_risk && data.counts.protected === 0 && h("a", { class: "button primary", href: "#/groups/new" }, t("overview.newGroup")),
      data.at_risk > shown.length && h("a", { href: address("vms", { sort: "condition" }) }, t("showAll", { n: data.at_risk })),
    );
    return [
      answer(data),
      data.failed_over > 0 && h("p", null, badge("warn", t("overview.failedOver", { n: data.failed_over })), " ", !me.scoped && h("a", { href: "#/standbys" }, t("standbys"))),
      fabricRecovery(data.recovery),
      isAlarming && alarmCard(data),
      shown.length > 0 && card(shown.some((vm) => severity(vm) !== "plain") ? t("worstFirst") : t("noSchedule"), riskTable(shown), more),
      data.recentRuns && runsCard(data.recentRuns),
      h(
        "div",
        { class: "cards" },
        data.trends?.protection.length > 0 && [card(h("a", { href: "#/report" }, t("overview.protection")), protectionChart(data.trends.protection)), card(h("a", { href: address("vms", { sort: "newest" }) }, t("overview.rpo")), rpoChart(data.trends))],
        room,
      ),
      h("div", { class: "cards" }, jobCards(data), !isAlarming && alarmCard(data), data.moves?.length > 0 && card(h("a", { href: "#/map" }, t("moves")), moveList(data.moves))),
      protectedCard(data),
    ];
  },
});

function answer(/** @type {Api.Overview} */ { counts, at_risk: open, severity: worst, without_point: bare, newest_point_unix_ms: newest, storage_unreadable: unreadable }) {
  const safe = counts.protected;
  const sentence = () => {
    if (unreadable) return ["bad", t("storageUnreadable")];
    // Without a schedule nothing says how old a recovery point may be.
    if (safe === 0 && open === counts["on-demand"]) return ["plain", t("noneScheduled")];
    if (open) return [severity({ condition_severity: worst }), t("someUnsafe", { bad: open, n: open + safe })];
    if (worst === "warning") return ["warn", t("overview.missesObjectives")];
    return ["good", safe === 1 ? t("oneSafe") : t("allSafe", { n: safe })];
  };
  const [level, text] = sentence();
  const latest = newest ? [" ", t("overview.newest"), " ", when(newest)] : null;
  return h("div", { class: `answer ${level}` }, h("div", { class: "spread" }, h("h1", null, badge(level, text)), helpLink()), h("p", { class: "quiet" }, bare > 0 && t("withoutPoint", { n: bare }), latest));
}

function riskTable(/** @type {Api.Vm[]} */ vms) {
  /** @type {Column<Api.Vm>[]} */
  const columns = [
    { title: t("workload"), main: true, cell: (vm) => [vmName(vm.vm, vm.name), kindTag(vm)] },
    { title: t("condition"), cell: condition },
    { title: t("overview.why"), text: true, cell: (vm) => vmProblem(vm, recoverLink(vm)) },
  ];
  return table(columns, vms, { label: t("worstFirst"), key: (vm) => vm.vm });
}

function runsCard(/** @type {Api.RunSummary} */ { counts, left_out, runs, days }) {
  const hasHistory = days.some((day) => day.result);
  if (runs.length === 0 && !hasHistory) return null;
  const recent = runs.length > 0 ? [h("p", null, resultCounts(counts, { left_out })), runTable(runs, { label: t("run.lastHours") })] : h("p", { class: "quiet" }, t("run.none"));
  return card(h("a", { href: "#/runs" }, t("run.lastHours")), recent, h("h3", null, t("run.lastDays", { n: days.length })), dayStrip(days));
}

function isRunning(/** @type {Api.Job} */ job) {
  return isOpen(job) && !isWaiting(job);
}

function jobCards(/** @type {Api.Overview} */ { jobs, jobs_running: running, pending_jobs: pending, jobs_pending: waiting }) {
  return [
    jobCard(t("running"), "running", jobs.filter(isRunning), running),
    jobCard(t("overview.waiting", { n: waiting }), "pending", pending.filter(isWaiting), waiting),
  ];
}

function jobCard(title, state, /** @type {Api.Job[]} */ jobs, total) {
  const href = address("jobs", { state });
  const row = (job) => h("li", { "data-key": job.job_id }, h("div", { class: "spread" }, h("a", { href: jobPage(job), class: "name" }, jobSubject(job)), h("span", { class: "quiet" }, `${jobType(job)} · ${jobHosts(job).join(" → ")}`)), jobStatus(job) ?? jobState(job));
  const more = total > MAX_CARD_ROWS && h("p", null, h("a", { href }, t("showAll", { n: total })));
  return jobs.length > 0 && card(h("a", { href }, title), h("ul", { class: "rows" }, jobs.slice(0, MAX_CARD_ROWS).map(row)), more);
}

/** VMs that are not backed up have a list of their own. */
function isAboutBackups(/** @type {Api.Alarm} */ alarm) {
  return alarm.code.startsWith("backup-");
}

function objectLink(/** @type {Api.Alarm} */ { object }) {
  const link = (text, href) => h("a", { class: "button", href }, text);
  if (object.startsWith("vm/")) return link(t("overview.showVm"), vmPage(object.slice("vm/".length)));
  const list = { host: "hosts", storage: "storage", target: "targets" }[object.split("/")[0]];
  return list && link(t(list), `#/${list}`);
}

function alarmCard(/** @type {Api.Overview} */ { alarms }) {
  const others = alarms.filter((alarm) => !isAboutBackups(alarm));
  const row = (alarm) => h("li", { "data-key": `${alarm.code} ${alarm.object}` }, problem({ level: alarm.acknowledged ? "plain" : "bad", what: alarm.what, details: alarm.next, actions: [objectLink(alarm), remedyButtons(alarm.remedies)] }));
  const more = others.length > MAX_CARD_ROWS && h("p", null, h("a", { href: "#/alarms" }, t("showAll", { n: alarms.length })));
  return others.length > 0 && card(h("a", { href: "#/alarms" }, t("alarms")), h("ul", { class: "rows" }, others.slice(0, MAX_CARD_ROWS).map(row)), more);
}

/** Protected virtual machines, each with the reason for calling it so. */
function protectedCard(/** @type {Api.Overview} */ { protected: vms = [], counts }) {
  /** @type {Column<Api.Vm>[]} */
  const columns = [
    { title: t("workload"), main: true, cell: (vm) => [vmName(vm.vm, vm.name), kindTag(vm)] },
    { title: t("group"), cell: (vm) => vm.group_name },
    ...recoveryColumns(),
    { title: "", cell: (vm) => recoverLink(vm) },
  ];
  const more = counts.protected > vms.length && h("p", null, h("a", { href: address("vms", { condition: "protected" }) }, t("showAll", { n: counts.protected })));
  const label = t("condition.protected");
  return vms.length > 0 && card(label, table(columns, vms, { label, key: (vm) => vm.vm }), more);
}

/** How urgent it is that storage is full in so many days. */
export function roomLevel(days) {
  return days < 14 ? "bad" : days < 45 ? "warn" : "plain";
}

/** The latest moves of virtual machines between hosts. */
function moveList(/** @type {Api.Migration[]} */ moves) {
  const row = (move) => h("li", { class: "spread", "data-key": `${move.vm} ${move.unix_ms}` }, h("a", { class: "name", href: vmPage(move.vm) }, move.name), h("span", null, `${move.from} → ${move.to} `, h("span", { class: "quiet" }, when(move.unix_ms))));
  return h("ul", { class: "rows" }, moves.map(row));
}

export function roomLine(/** @type {{ room: Api.StorageCapacity }} */ { room }) {
  const days = room.days_until_full;
  return [
    h("p", null, days !== null ? badge(roomLevel(days), t("daysLeft", { n: days })) : room.steady ? t("notFilling") : t("noPace")),
    h("p", { class: "quiet" }, t("stored", { bytes: bytes(room.stored_bytes) }), Number.isFinite(room.usable_bytes) && ` · ${t("usable", { bytes: bytes(room.usable_bytes) })}`),
  ];
}
