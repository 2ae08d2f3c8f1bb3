// The runs of groups, wherever they are listed.

import { ask } from "./api.js";
import { h } from "./dom.js";
import { bytes, date, duration } from "./format.js";
import { startTime } from "./job-parts.js";
import { action, badge, causeAndRemedy, may, prose } from "./parts.js";
import { address, frame } from "./routes.js";
import { table } from "./table.js";
/** @import { Column } from "./table.js" */
import { language, t } from "./texts.js";
import "./texts/runs.js";

/** The results of backups, worst first, with their colours. */
const LEVELS = { failed: "bad", running: "busy", cancelled: "plain", warnings: "warn", succeeded: "good" };

/** The name of the browser's time zone, in which the days of the strip begin. */
export const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;

export function runPage(/** @type {Api.GroupRun} */ run) {
  return `#/runs/${run.run_id}`;
}

export function runName(/** @type {Api.GroupRun} */ run) {
  return run.group_name || t("run.deletedGroup");
}

export function runDuration(/** @type {Api.GroupRun} */ run) {
  return (run.ended_unix_ms || Date.now()) - run.started_unix_ms;
}

function occurring(/** @type {Api.BackupCounts} */ counts) {
  return Object.keys(LEVELS).filter((result) => counts[result] > 0);
}

/** "1 failed, 4 succeeded" */
export function resultCounts(/** @type {Api.BackupCounts} */ counts, { retried = 0, left_out: leftOut = 0 } = {}) {
  const badges = occurring(counts).map((result) => badge(LEVELS[result], t(`run.${result}`, { n: counts[result] })));
  return h(
    "span",
    { class: "counts" },
    badges,
    leftOut > 0 && badge("warn", t("run.leftOutCount", { n: leftOut })),
    retried > 0 && h("span", { class: "quiet" }, t("run.retried", { n: retried })),
  );
}

/** The VMs that were requested but cannot be backed up now, each with its reason. */
export function skippedVms(/** @type {Api.SkippedVm[]} */ skipped = [], most = 7) {
  return skipped
    .slice(0, most)
    .map((vm) => h("span", { class: "next" }, badge("warn", [`${t("run.skipped")} ${vm.name}: `, prose(vm.reason)])));
}

export function retryButton(/** @type {Api.GroupRun} */ run, kind = "") {
  if (!run?.retryable || !may("operator")) return null;
  const retry = () => ask("POST", "/backups", { group: run.group_id, failed_only: true }).finally(frame.reload);
  return action(t("run.retry"), retry, {
    kind,
    done: ({ jobs, skipped }) => [t("runStarted", { n: jobs.length }), skippedVms(skipped)],
  });
}

function result(/** @type {Api.GroupRun} */ run) {
  const failure = (/** @type {Api.FailedBackup} */ one) =>
    h(
      "span",
      { class: "next" },
      h("a", { href: `#/jobs/${one.job_id}` }, one.vm_name),
      ": ",
      prose(causeAndRemedy(one.reason).what),
    );
  return [resultCounts(run.counts, run), run.failures.map(failure)];
}

/** `named`: with the name of each run's group. */
export function runTable(/** @type {Api.GroupRun[]} */ runs, { label, named = true }) {
  const link = (run, text) => h("a", { class: named ? "name" : "whole", href: runPage(run) }, text);
  /** @type {Column<Api.GroupRun>[]} */
  const columns = [
    named && { title: t("group"), main: true, cell: (run) => link(run, runName(run)) },
    {
      title: t("started"),
      main: !named,
      cell: (run) => (named ? startTime(run.started_unix_ms) : link(run, startTime(run.started_unix_ms))),
    },
    { title: t("result"), text: true, cell: result },
    { title: t("took"), number: true, cell: (run) => duration(runDuration(run)) },
    { title: t("read"), number: true, minor: true, cell: (run) => bytes(run.read_bytes) },
    { title: t("sent"), number: true, cell: (run) => bytes(run.sent_bytes) },
    { title: "", cell: (run) => retryButton(run) },
  ];
  return table(columns, runs, { label, key: (run) => run.run_id });
}

/** A field for each day with its worst result. It leads to the runs of that day. */
export function dayStrip(/** @type {Api.DailyBackups[]} */ days, chosen = "") {
  const field = (/** @type {Api.DailyBackups} */ { day, counts, left_out: leftOut }) => {
    const noon = new Date(`${day}T12:00`);
    const results = occurring(counts);
    const parts = results.map((one) => t(`run.${one}`, { n: counts[one] }));
    if (leftOut > 0) parts.push(t("run.leftOutCount", { n: leftOut }));
    const summary = `${date(noon)}: ${parts.join(", ") || t("run.none")}`;
    const worst = LEVELS[results[0]] ?? "plain";
    const level = worst === "good" && leftOut > 0 ? "warn" : worst;
    const weekday = h("small", null, noon.toLocaleDateString(language, { weekday: "short" }));
    return h(
      "li",
      null,
      h(
        "a",
        { class: level, href: address("runs", { day }), title: summary, "aria-current": day === chosen && "date" },
        weekday,
        " ",
        noon.getDate(),
        badge(level, h("span", { class: "unseen" }, summary)),
      ),
    );
  };
  return h("ol", { class: "strip", "aria-label": t("run.lastDays", { n: days.length }) }, days.map(field));
}
