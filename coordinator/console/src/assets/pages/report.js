// Policies, gaps, copies, restores and changes in a period. A page that prints well.

import { ask, query as toQuery } from "../api.js";
import { backupChart } from "../charts.js";
import { h } from "../dom.js";
import { choice, filter } from "../filters.js";
import { day, duration, moment, zone } from "../format.js";
import { actor, badge, card, changedValues, condition, failure, field, kindTag, pageTitle, tabs, vmName } from "../parts.js";
/** @import { PARAMETERS } from "../parameters.js" */
import { address, definePage } from "../routes.js";
import { describeObjectives, recoveryColumns } from "../recovery.js";
import { describeRetention } from "../retention-picker.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { language, t, word } from "../texts.js";
import "../texts/people.js";
import "../texts/report.js";

const PERIODS = [7, 30, 90];
/** Of each list in an answer. */
const MAX_ROWS = 1000;

function verdict(/** @type {Api.ProtectionReport} */ { scheduled, throughout, since_first_backup: newer = 0, missed_objectives: missed, threatened = 0, total, vms }) {
  if (total === 0) return ["plain", t("noVms")];
  if (threatened > 0) return ["bad", t("report.threatened", { bad: threatened, n: total })];
  if (scheduled === 0 && vms.some((vm) => vm.awaits_first_run)) return ["plain", t("report.noRunYet")];
  if (scheduled === 0) return ["warn", t("noneScheduled")];
  const bad = scheduled - throughout - newer;
  if (bad > 0) return ["bad", t("someGaps", { bad, n: scheduled })];
  if (missed > 0) return ["warn", t("report.missed", { n: missed })];
  if (newer > 0) return ["plain", t("someNewer", { newer, n: scheduled })];
  return [scheduled === total ? "good" : "plain", t("allThroughout", { n: scheduled })];
}

/** A kept report has the days of UTC. */
function chart(/** @type {Api.ProtectionReport} */ { days, zone: dayZone }) {
  const [good, bad] = ["succeeded", "failed"].map((name) => days.reduce((sum, one) => sum + one[name], 0));
  const format = new Intl.DateTimeFormat(language, { dateStyle: "medium", timeZone: dayZone || "UTC" });
  const periods = days.map((one) => ({ ...one, period: format.format(one.unix_ms) }));
  return backupChart(periods, t("runsInAll", { good, bad }) + (dayZone ? "" : " (UTC)"));
}

function kept(/** @type {Api.VmProtection} */ vm) {
  if (vm.threats?.length) return badge("bad", [...new Set(vm.threats.map(threatKind))].join(", "));
  if (vm.awaits_first_run) return badge("plain", t("report.awaitsRun"));
  if (vm.throughout === null) return badge("plain", t("notScheduled"));
  if (vm.throughout) return badge("good", t("throughout"));
  if (vm.protected_since_unix_ms) return badge("plain", t("protectedSince", { time: moment(vm.protected_since_unix_ms) }));
  return badge("bad", t("report.gaps"));
}

const row = (who, level, what, gap) => ({ who, what: badge(level, what), from: gap.from_unix_ms, to: gap.to_unix_ms });
const workload = (/** @type {Api.VmProtection} */ vm) => [vmName(vm.vm, vm.name), kindTag(vm)];

function cause(/** @type {Api.ProtectionGap} */ gap) {
  if (gap.cause === "no-coordinator") return t("report.outage");
  return gap.cause === "retired" ? t("report.retired") : word("condition", gap.cause || "late");
}

const threatKind = (/** @type {Api.ReportedThreat} */ threat) => word("report.threat", threat.kind);

/** Its time is from the first affected recovery point until it ended, or else until the report was made. */
function threatRow(/** @type {Api.VmProtection} */ vm, /** @type {Api.ReportedThreat} */ threat, createdMs) {
  const isFalseAlarm = ["expected", "dismissed"].includes(threat.outcome);
  const name = [threatKind(threat), threat.detail].filter(Boolean).join(": ");
  const outcome = [word("report.outcome", threat.outcome), threat.reason].filter(Boolean).join(": ");
  const details = h("span", { class: "next" }, t("report.noticed", { time: moment(threat.noticed_unix_ms), outcome }));

  return { who: workload(vm), what: [badge(isFalseAlarm ? "warn" : "bad", name), details], from: threat.began_unix_ms, to: threat.ended_unix_ms ?? createdMs };
}

/** Attacks come first. What concerns the whole fabric is listed only once. */
function exceptionSection(/** @type {Api.ProtectionReport} */ { vms, restores, created_unix_ms, from_unix_ms, to_unix_ms, recorded_from_unix_ms: recorded }) {
  const ofVm = (/** @type {Api.VmProtection} */ vm) => [
    ...vm.gaps.filter((gap) => gap.cause !== "not-recorded").map((gap) => row(workload(vm), "bad", cause(gap), gap)),
    ...(vm.missed_objectives ?? []).map((gap) => row(workload(vm), "warn", `${word("coverage", gap.cause)}: ${t("recovery.missed")}`, gap)),
    ...vm.stopped_copies.map((target) => row(workload(vm), "warn", t("report.stopped", { target }), {})),
    vm.throughout === null && !vm.awaits_first_run && row(workload(vm), "warn", t("notScheduled"), {}),
  ];
  const rows = [
    ...vms.flatMap((vm) => (vm.threats ?? []).map((threat) => threatRow(vm, threat, created_unix_ms))),
    recorded && row(t("anyState"), "warn", t("report.unrecorded"), { from_unix_ms, to_unix_ms: Math.min(recorded, to_unix_ms) }),
    ...vms.flatMap(ofVm),
    ...restores.filter((one) => one.failure !== null).map((one) => row(one.vm_name, "bad", `${restoreKind(one)}: ${t("state.failed")}`, { from_unix_ms: one.ended_unix_ms - one.took_ms, to_unix_ms: one.ended_unix_ms })),
  ].filter(Boolean);
  return timeSection(t("report.exceptions"), rows);
}

function eventSection(/** @type {Api.ProtectionReport} */ { vms, outages = [] }) {
  const ofVm = (/** @type {Api.VmProtection} */ vm) => (vm.events ?? []).map((event) => row(workload(vm), "plain", cause(event), event));
  return timeSection(t("report.events"), [...outages.map((outage) => row(t("anyState"), "plain", t("report.outage"), outage)), ...vms.flatMap(ofVm)]);
}

function timeSection(label, rows) {
  const columns = [
    { title: t("workload"), main: true, cell: (one) => one.who },
    { title: t("condition"), text: true, cell: (one) => one.what },
    { title: t("timeSpan"), cell: (one) => one.from && t("period", { from: moment(one.from), to: moment(one.to) }) },
    { title: t("report.length"), number: true, cell: (one) => one.from && duration(one.to - one.from) },
  ];
  return section(label, columns, rows.slice(0, MAX_ROWS));
}

function restoreKind(/** @type {Api.ReportedRestore} */ one) {
  if (one.is_failback) return t("report.failback");
  return (one.is_standby ? [t("report.failover"), t("report.testFailover")] : [t("restore"), t("testRestore")])[Number(one.is_test)];
}

function restoreResult(/** @type {Api.ReportedRestore} */ one) {
  if (one.failure !== null) return badge("bad", one.failure);
  if (one.is_doubtful) return badge("warn", t("report.doubtful"));
  return badge("good", one.boot_check ? t("report.booted") : t("report.restored"));
}

function proven(/** @type {Api.VmProtection} */ vm) {
  if (vm.proof_failed) return badge("bad", t("proofFailedNow"));
  return vm.proven_unix_ms ? badge("good", day(vm.proven_unix_ms)) : h("span", { class: "quiet" }, t("none"));
}

/** The address of the report that the page's parameters ask for. Both of its days belong to the period. */
function reportPath(/** @type {typeof PARAMETERS.report} */ { month, days, from, to }, format = "") {
  const time = (text, clock) => text && new Date(`${text}T${clock}`).getTime();
  return /** @type {const} */ (`/report${toQuery(month ? { month, format } : { days, from_unix_ms: time(from, "00:00"), to_unix_ms: time(to, "24:00"), zone, format })}`);
}

function periodForm(/** @type {typeof PARAMETERS.report} */ parameters, months = []) {
  const days = parameters.month || parameters.from || parameters.to ? 0 : parameters.days || 30;
  const date = (/** @type {"from" | "to"} */ name, label) => field(label, h("input", { type: "date", name, value: parameters[name], onchange: (event) => filter(parameters, { [name]: event.target.value, month: "", days: 0 }) }));
  return [
    tabs(PERIODS.map((count) => [t("days", { n: count }), address("report", { days: count }), count === days])),
    h("div", { class: "filters period" }, date("from", t("report.firstDay")), date("to", t("report.lastDay")), months.length > 0 && choice(parameters, "month", t("report.months"), months, { label: t("report.months") })),
  ];
}

/** @type {<Row>(label: string, columns: Column<NoInfer<Row>>[], rows: Row[], options?: object) => unknown} */
function section(label, columns, rows, options = {}) {
  return rows.length > 0 && card(label, table(columns, rows, { label, ...options }));
}

function vmSections(/** @type {Api.ProtectionReport} */ { vms, created_unix_ms: at }) {
  const name = { title: t("workload"), main: true, sort: (vm) => vm.name, cell: (vm) => [vmName(vm.vm, vm.name), kindTag(vm)] };
  const count = (title, key) => ({ title, number: true, sort: (vm) => vm[key], cell: (vm) => vm[key] });
  const inPeriod = [
    name,
    { title: t("group"), text: true, sort: (vm) => vm.group, cell: (vm) => vm.group || t("none") },
    { title: t("inPeriod"), text: true, sort: (vm) => vm.longest_gap_ms, cell: kept },
    { title: word("readiness", "restore"), text: true, sort: (vm) => vm.proven_unix_ms ?? 0, cell: proven },
    count(t("completed"), "succeeded"),
    count(t("failedOnly"), "failed"),
    count(t("report.copies"), "copies_succeeded"),
    { ...count(t("report.failedCopies"), "copies_failed"), cell: (vm) => (vm.copies_failed > 0 ? badge("warn", String(vm.copies_failed)) : 0) },
  ];
  return [
    section(t("report.protection"), inPeriod, vms, { key: (vm) => vm.vm, search: (vm) => `${vm.name} ${vm.group}` }),
    section(t("report.recovery", { day: day(at) }), [name, { title: t("condition"), cell: condition }, count(t("points"), "points"), ...recoveryColumns(moment).map((column) => ({ ...column, text: true }))], vms, { key: (vm) => vm.vm, search: (vm) => vm.name }),
  ];
}

function policySection(/** @type {Api.ProtectionReport} */ { policies, created_unix_ms: at }) {
  const keeps = (keep, lock) => [describeRetention(keep), lock > 0 && `; ${t("report.locked", { time: duration(lock) })}`];
  /** @type {Column<Api.ReportedPolicy>[]} */
  const columns = [
    { title: t("group"), main: true, cell: (one) => h("span", { class: "name" }, one.group) },
    { title: t("report.schedule"), text: true, cell: (one) => [one.schedule.join("; ") || t("notScheduled"), one.paused && [" ", badge("warn", t("condition.paused"))]] },
    { title: t("keepsTitle"), text: true, cell: (one) => keeps(one.keep, one.lock_for_ms) },
    { title: t("report.copies"), text: true, cell: (one) => (one.copies.length > 0 ? one.copies.map((copy) => h("div", null, `${copy.target}: `, keeps(copy.keep, copy.immutable_for_ms))) : t("none")) },
    { title: t("standbys"), text: true, cell: (one) => one.standby_hosts?.join(", ") || t("none") },
    { title: t("testRestore"), cell: (one) => (one.test_restore_after_backup ? t("afterEachBackup") : one.test_restore_every_ms ? t("everyTime", { time: duration(one.test_restore_every_ms) }) : t("never")) },
    { title: t("recovery.objectives"), text: true, cell: (one) => describeObjectives(one.objectives) },
  ];
  return section(t("report.policies", { day: day(at) }), columns, policies);
}

function restoreSection(/** @type {Api.ProtectionReport} */ { restores }) {
  /** @type {Column<Api.ReportedRestore>[]} */
  const columns = [
    { title: t("workload"), main: true, cell: (one) => h("span", { class: "name" }, one.vm_name) },
    { title: t("when"), cell: (one) => moment(one.ended_unix_ms) },
    { title: t("kind"), cell: restoreKind },
    { title: t("took"), number: true, cell: (one) => duration(one.took_ms) },
    { title: t("state"), text: true, cell: restoreResult },
  ];
  return section(t("report.restores"), columns, restores);
}

function changeSection(/** @type {Api.ProtectionReport} */ { changes, changes_from_unix_ms: from }) {
  /** @type {Column<Api.AuditEntry>[]} */
  const columns = [
    { title: t("when"), cell: (one) => moment(one.unix_ms) },
    { title: t("who"), main: true, cell: actor },
    { title: t("action"), cell: (one) => one.action },
    { title: t("object"), text: true, cell: (one) => [one.object, changedValues(one), one.refused && h("span", { class: "next" }, badge("warn", one.refused))] },
  ];
  return changes && [section(t("report.changes"), columns, changes), from && h("p", null, badge("warn", t("report.changesFrom", { time: moment(from) })))];
}

export const report = definePage("report", {
  load: (parameters) => ask("GET", reportPath(parameters)).catch((error) => (Object.values(parameters).some(Boolean) ? { error } : Promise.reject(error))),
  render(data, parameters) {
    const download = (format) => h("a", { class: "button", href: `/api/v1${reportPath(parameters, format)}`, download: "" }, format.toUpperCase());
    const head = [pageTitle(t("report.title"), h("button", { type: "button", onclick: () => print() }, t("print")), download("html"), download("csv")), periodForm(parameters, data.months)];
    if (data.error) return [head, failure(data.error)];
    const [level, sentence] = verdict(data);
    const short = data.from_unix_ms > data.asked_from_unix_ms;
    const isCut = [data.vms, data.restores, data.changes].some((rows) => rows?.length >= MAX_ROWS);
    return [
      head,
      h("p", { class: "quiet" }, t("period", { from: moment(data.from_unix_ms), to: moment(data.to_unix_ms) }), short && ` ${t("shortPeriod")}`, h("span", { class: "next" }, t("report.installation", data.installation))),
      h("div", { class: "answer" }, h("h2", null, badge(level, sentence)), data.scheduled > 0 && h("p", null, t("provenOf", { n: data.proven, of: data.scheduled }))),
      isCut && h("p", null, badge("warn", t("report.cut", { n: MAX_ROWS }))),
      exceptionSection(data),
      data.total > 0 && [chart(data), vmSections(data)],
      eventSection(data),
      policySection(data),
      restoreSection(data),
      changeSection(data),
    ];
  },
});
