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

/** The colour of each result, worst first. The coordinator decides the result. */
const LEVELS = {
  failed: "bad",
  running: "busy",
  cancelled: "warn",
  warnings: "warn",
  unknown: "plain",
  succeeded: "good",
};

export function runPage(/** @type {Api.GroupRun} */ run) {
  return `#/runs/${run.run_id}`;
}

/** The name that the group had, and what has become of it. */
export function runName(/** @type {Api.GroupRun} */ { group_name: now, group_name_at_start: name }) {
  if (!name || name === now) return now || t("run.deletedGroup");
  return now ? t("run.renamed", { name, now }) : t("run.deleted", { name });
}

export function runDuration(/** @type {Api.GroupRun} */ run) {
  return (run.ended_unix_ms || Date.now()) - run.started_unix_ms;
}

/** The parts of "1 failed, 4 succeeded", each with its colour. */
function countParts({
  counts,
  left_out: leftOut = 0,
  members_recorded: isRecorded = true,
  is_pruned: isPruned = false,
}) {
  const apart = { ...counts, running: counts.running - counts.waiting };
  const results = Object.keys(LEVELS).filter((result) => apart[result] > 0);
  return [
    ...results.map((result) => [LEVELS[result], t(`run.${result}`, { n: apart[result] })]),
    counts.waiting > 0 && ["plain", t("job.waitingCount", { n: counts.waiting })],
    leftOut > 0 && ["warn", t("run.leftOutCount", { n: leftOut })],
    !isRecorded && ["plain", t("run.unrecorded")],
    isPruned && ["plain", t("run.pruned")],
  ].filter(Boolean);
}

/** What became of the members of one run, or of several. */
export function resultCounts(/** @type {Api.BackupCounts} */ counts, /** @type {Partial<Api.GroupRun>} */ run = {}) {
  return h(
    "span",
    { class: "counts" },
    countParts({ ...run, counts }).map(([level, text]) => badge(level, text)),
    run.retried > 0 && h("span", { class: "quiet" }, t("run.retried", { n: run.retried })),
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

/** A field for each day with its result. It leads to the runs of that day, with the same filters. */
export function dayStrip(
  /** @type {Api.DailyBackups[]} */ days,
  { day: chosen = "", group = "", failed = false } = {},
) {
  const field = (/** @type {Api.DailyBackups} */ daily) => {
    const { day, result } = daily;
    const noon = new Date(`${day}T12:00`);
    const parts = countParts(daily).map(([, text]) => text);
    const summary = `${date(noon)}: ${parts.join(", ") || t(failed ? "run.noneFailed" : "run.none")}`;
    const level = LEVELS[result] ?? "plain";
    const label = h("span", { class: "unseen" }, summary);
    const weekday = h("small", null, noon.toLocaleDateString(language, { weekday: "short" }));
    return h(
      "li",
      null,
      h(
        "a",
        {
          class: level,
          href: address("runs", { day, group, failed }),
          title: summary,
          "aria-current": day === chosen && "date",
        },
        weekday,
        " ",
        noon.getDate(),
        result === "unknown" ? h("span", { class: "quiet" }, "?", label) : badge(level, label),
      ),
    );
  };
  return h("ol", { class: "strip", "aria-label": t("run.lastDays", { n: days.length }) }, days.map(field));
}
