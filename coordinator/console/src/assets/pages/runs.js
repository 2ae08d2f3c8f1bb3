// How was last night? Each run of a group, and the VMs of one run.

import { ask, query as toQuery } from "../api.js";
import { h } from "../dom.js";
import { choice, pager } from "../filters.js";
import { bytes, date, duration, instant } from "../format.js";
import { jobTable, updateJob } from "../job-parts.js";
import { badge, card, condition, empty, facts, pageTitle, tabs, vmName, vmProblem } from "../parts.js";
import { address, definePage } from "../routes.js";
import { dayStrip, resultCounts, retryButton, runDuration, runName, runTable, zone } from "../run-parts.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t } from "../texts.js";

const ROWS = 50;

export const runs = definePage("runs", {
  topics: ["jobs", "groups"],
  async load(parameters) {
    const [page, { days }, { groups }] = await Promise.all([
      ask("GET", `/runs${toQuery({ ...parameters, zone, limit: ROWS })}`),
      ask("GET", `/runs/summary${toQuery({ zone })}`),
      ask("GET", "/groups"),
    ]);
    return { ...page, days, groups: groups.map((group) => group.name) };
  },
  render({ runs: listed, total, days, groups }, parameters) {
    const { group, day, failed } = parameters;
    return [
      pageTitle(
        day ? t("run.ofDay", { day: date(new Date(`${day}T12:00`)) }) : t("runs"),
        day && h("a", { class: "button", href: address("runs", { group, failed }) }, t("run.allDays")),
      ),
      dayStrip(days, day),
      tabs([
        [t("anyState"), address("runs", { group, day }), !failed],
        [t("failedOnly"), address("runs", { group, day, failed: true }), failed],
      ]),
      h("form", { class: "filters", role: "search" }, choice(parameters, "group", t("anyGroup"), groups)),
      listed.length > 0
        ? runTable(listed, { label: t("runs") })
        : empty(t("run.none"), t(group || day || failed ? "noMatch" : "run.noneYet")),
      pager(parameters, { pageSize: ROWS, count: listed.length, total }),
    ];
  },
});

export const run = definePage("run", {
  topics: ["jobs"],
  load: ({ run: wanted }) => ask("GET", `/runs/${encodeURIComponent(wanted)}`),
  job: (data, news) => updateJob(data.jobs, news),
  render({ run: shown, jobs, replaced_jobs: replaced, left_out: leftOut, has_more: hasMore }) {
    const name = shown.group_name
      ? h("a", { class: "name", href: `#/groups/${shown.group_id}` }, shown.group_name)
      : runName(shown);
    return [
      pageTitle([`${t("run.title")}: `, name], retryButton(shown, "primary")),
      h("p", null, resultCounts(shown.counts, shown)),
      facts([
        [t("started"), instant(shown.started_unix_ms)],
        [t("run.startedBy"), shown.requested_by || t("run.schedule")],
        [t("took"), duration(runDuration(shown))],
        [t("read"), bytes(shown.read_bytes)],
        [t("sent"), bytes(shown.sent_bytes)],
      ]),
      hasMore && h("p", null, badge("warn", t("run.cut", { command: `outrider group runs --run ${shown.run_id}` }))),
      jobTable(jobs, { label: t("jobs"), hasButtons: false }),
      leftOut.length > 0 && card(t("run.leftOut"), leftOutTable(leftOut)),
      replaced.length > 0 &&
        card(t("run.replaced"), jobTable(replaced, { label: t("run.replaced"), hasButtons: false })),
    ];
  },
});

function leftOutTable(/** @type {Api.Vm[]} */ vms) {
  /** @type {Column<Api.Vm>[]} */
  const columns = [
    { title: t("workload"), main: true, cell: (vm) => vmName(vm.vm, vm.name) },
    { title: t("condition"), cell: condition },
    { title: t("details"), text: true, cell: (vm) => vm.condition_why && vmProblem(vm) },
  ];
  return table(columns, vms, { label: t("run.leftOut"), key: (vm) => vm.vm });
}
