// Was everything protected, and did its test restores pass? A page that prints well.

import { ask, query as toQuery } from "../api.js";
import { backupChart } from "../charts.js";
import { h } from "../dom.js";
import { day, duration, moment } from "../format.js";
import { badge, condition, pageTitle, tabs, vmName } from "../parts.js";
import { table } from "../table.js";
import { t } from "../texts.js";
import "../texts/report.js";

const PERIODS = [7, 30, 90];
const DAY = 86400000;

function verdict({ scheduled, throughout, since_first_backup: newer = 0, total }) {
  if (total === 0) return ["plain", t("noVms")];
  if (scheduled === 0) return ["warn", t("noneScheduled")];
  const bad = scheduled - throughout - newer;
  if (bad > 0) return ["bad", t("someGaps", { bad, n: scheduled })];
  if (newer > 0) return ["plain", t("someNewer", { newer, n: scheduled })];
  return [scheduled === total ? "good" : "plain", t("allThroughout", { n: scheduled })];
}

function chart(days) {
  const [good, bad] = ["succeeded", "failed"].map((name) => days.reduce((sum, one) => sum + one[name], 0));
  return backupChart(days.map((one) => ({ ...one, period: new Date(one.unix_ms).toISOString().slice(0, 10) })), t("runsInAll", { good, bad }));
}

function kept(vm) {
  if (vm.throughout === null) return badge("plain", t("notScheduled"));
  if (vm.throughout) return badge("good", t("throughout"));
  if (vm.protected_since_unix_ms) return badge("plain", t("protectedSince", { time: moment(vm.protected_since_unix_ms) }));
  return badge("bad", vm.had_gap ? t("gapOf", { time: duration(vm.longest_gap_ms) }) : t("notProtectedNow"));
}

function proven(vm) {
  if (vm.proof_failed) return badge("bad", t("proofFailedNow"));
  return vm.proven_unix_ms ? badge("good", day(vm.proven_unix_ms)) : h("span", { class: "quiet" }, t("none"));
}

export const report = {
  topics: ["points"],
  load: (_, query) => ask("GET", `/report${toQuery({ days: query.get("days") ?? 30 })}`),
  render(data, _, query) {
    const days = Number(query.get("days") ?? 30);
    const [level, sentence] = verdict(data);
    const short = data.from_unix_ms > data.asked_from_unix_ms + DAY;
    return [
      pageTitle(t("report"), h("button", { type: "button", onclick: () => print() }, t("print")), h("a", { class: "button", href: `/api/v1/report?days=${days}&format=csv`, download: "" }, "CSV")),
      tabs(PERIODS.map((count) => [t("days", { n: count }), `#/report?days=${count}`, count === days])),
      h("p", { class: "quiet" }, t("period", { from: moment(data.from_unix_ms), to: moment(data.to_unix_ms) }), short && ` ${t("shortPeriod")}`),
      h("div", { class: "answer" }, h("h2", null, badge(level, sentence)), data.scheduled > 0 && h("p", null, t("provenOf", { n: data.proven, of: data.scheduled }))),
      data.total > 0 && chart(data.days),
      data.total > 0 &&
        table(
          [
            { title: t("vm"), main: true, sort: (vm) => vm.name, cell: (vm) => vmName(vm.vm, vm.name) },
            { title: t("group"), sort: (vm) => vm.group, cell: (vm) => vm.group || t("none") },
            { title: t("inPeriod"), text: true, sort: (vm) => vm.longest_gap_ms, cell: kept },
            { title: t("proof"), sort: (vm) => vm.proven_unix_ms ?? 0, cell: proven },
            { title: t("completed"), number: true, sort: (vm) => vm.succeeded, cell: (vm) => vm.succeeded },
            { title: t("failedOnly"), number: true, sort: (vm) => vm.failed, cell: (vm) => vm.failed },
            { title: t("points"), number: true, sort: (vm) => vm.points, cell: (vm) => vm.points },
            { title: t("today"), cell: condition },
          ],
          data.vms,
          { label: t("report"), key: (vm) => vm.vm, search: (vm) => `${vm.name} ${vm.group}` },
        ),
      data.total > data.vms.length && h("p", { class: "quiet" }, t("restInCsv", { shown: data.vms.length, n: data.total })),
    ];
  },
};
