// How was last night? Each run of a group, and the VMs of one run.

import { ask, query as toQuery } from "../api.js";
import { h } from "../dom.js";
import { choice, pager } from "../filters.js";
import { bytes, date, duration, instant, zone } from "../format.js";
import { jobTable, updateJob } from "../job-parts.js";
import { badge, card, condition, empty, facts, failure, pageTitle, tabs, vmName } from "../parts.js";
import { address, definePage } from "../routes.js";
import { dayStrip, resultCounts, retryButton, runDuration, runName, runTable } from "../run-parts.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t, word } from "../texts.js";
import "../texts/run-pages.js";

const ROWS = 50;

export const runs = definePage("runs", {
  topics: ["jobs", "groups"],
  async load(parameters) {
    const { group, failed } = parameters;
    const answers = Promise.all([
      ask("GET", `/runs${toQuery({ ...parameters, zone, limit: ROWS })}`),
      ask("GET", `/runs/summary${toQuery({ group, failed, zone })}`),
      ask("GET", "/groups"),
    ]);
    const combine = ([page, { days }, { groups }]) => ({ ...page, days, groups: groups.map((one) => one.name) });
    // The group in the address may have been renamed or deleted.
    return answers.then(combine, (error) => (group || parameters.day ? { error } : Promise.reject(error)));
  },
  render({ runs: listed, total, days, groups, error }, parameters) {
    if (error) {
      return [pageTitle(t("runs"), h("a", { class: "button", href: address("runs") }, t("run.all"))), failure(error)];
    }

    const { group, day, failed } = parameters;
    return [
      pageTitle(
        day ? t("run.ofDay", { day: date(new Date(`${day}T12:00`)) }) : t("runs"),
        day && h("a", { class: "button", href: address("runs", { group, failed }) }, t("run.allDays")),
      ),
      dayStrip(days, parameters),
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
  topics: ["jobs", "groups"],
  load: ({ run: wanted, all }) => ask("GET", `/runs/${encodeURIComponent(wanted)}${toQuery({ all })}`),
  job: (data, news) => updateJob(data.jobs, news),
  render(details) {
    const { run: shown, jobs, replaced_jobs: replaced, omissions, has_more: hasMore } = details;
    const name = shown.group_name
      ? h("a", { class: "name", href: `#/groups/${shown.group_id}` }, runName(shown))
      : runName(shown);
    const allRows = h("a", { href: address("run", { run: shown.run_id, all: true }) }, t("run.allRows"));
    const members = Object.values(shown.counts).reduce((sum, count) => sum + count, shown.left_out);
    const hidden = hasMore ? 0 : members - jobs.length - omissions.length;
    const jobList = (rows, label) =>
      jobTable(rows, { label, hasButtons: false, search: rows.length > ROWS && ((job) => job.vm_name) });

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
      hasMore && h("p", null, badge("warn", t("run.cut")), " ", allRows),
      hidden > 0 && h("p", { class: "quiet" }, t("run.hidden", { n: hidden })),
      omissions.length > 0 && card(t("run.leftOut"), omissionTable(details)),
      jobs.length > 0 && jobList(jobs, t("jobs")),
      replaced.length > 0 && card(t("run.replaced"), jobList(replaced, t("run.replaced"))),
    ];
  },
});

function omissionTable(/** @type {Api.RunDetails} */ { omissions, left_out: listed }) {
  const present = new Map(listed.map((vm) => [vm.vm, vm]));
  const name = ({ vm, vm_name: text }) => (present.has(vm) ? vmName(vm, text) : h("span", { class: "name" }, text));
  const now = ({ vm }) => (present.has(vm) ? condition(present.get(vm)) : badge("plain", t("run.unlisted")));
  /** @type {Column<Api.RunOmission>[]} */
  const columns = [
    { title: t("workload"), main: true, cell: name },
    { title: t("run.reason"), text: true, cell: (omission) => word("omission", omission.reason) },
    { title: t("run.conditionNow"), cell: now },
  ];
  const search = omissions.length > ROWS && ((omission) => omission.vm_name);
  return table(columns, omissions, { label: t("run.leftOut"), key: (omission) => omission.vm, search });
}
