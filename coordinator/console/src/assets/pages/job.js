// One job over all its hosts: its steps, its rate and its log.

import { ask } from "../api.js";
import { rateChart } from "../charts.js";
import { confirm } from "../dialog.js";
import { h, svg } from "../dom.js";
import { bytes, clock, duration, exact, instant, moment } from "../format.js";
import { followed, isOpen, jobButton, jobDuration, jobFailure, jobHosts, jobPage, jobProgress, jobState, jobSubject, jobType, sendsData } from "../job-parts.js";
import { action, badge, card, causeAndRemedy, facts, id, may, pageTitle, problem, prose, screenshot, vmName, vmPage } from "../parts.js";
import { restoreOutline } from "../restore-effects.js";
import { definePage, frame } from "../routes.js";
import { supportCard } from "../support.js";
import { table } from "../table.js";
import { t, word } from "../texts.js";
import "../texts/job.js";
import "../texts/restore.js";

const NO_TIMELINE = { steps: [], samples: [] };

/** The job is shown also if its timeline cannot be loaded. */
function loadTimeline(job) {
  return ask("GET", `/jobs/${encodeURIComponent(job)}/timeline`).catch(() => NO_TIMELINE);
}

export const job = definePage("job", {
  topics: ["jobs"],
  async load({ job: wanted }) {
    const [found, timeline] = await Promise.all([ask("GET", `/jobs/${encodeURIComponent(wanted)}`), loadTimeline(wanted)]);
    const tested = found.job.type === "test_restore" && !isOpen(found.job) && (await ask("GET", `/vms/${encodeURIComponent(found.job.vm)}`).catch(() => ({}))).vm;
    return { ...found, timeline, tested };
  },
  job(data, news) {
    if (data.job.job_id !== news.job_id) return false;
    // Only the answer about a single job has its plan.
    data.job = { ...news, outline: data.job.outline };
    loadTimeline(news.job_id).then((timeline) => {
      data.timeline = timeline;
      frame.redraw();
    });
    return true;
  },
  render({ job: shown, timeline, tested }) {
    const isBackup = shown.kind === "backup";
    // The counters are those of the last attempt.
    const counter = (what) => (jobHosts(shown).length > 1 ? t("job.on", { what, host: jobHosts(shown).at(-1) }) : what);
    const remarks = shown.reasons.filter((reason) => !shown.warnings.includes(reason));
    const rates = rateChart(timeline.samples, shown.attempts);
    const picture = tested?.proof?.job_id === shown.job_id && screenshot(tested);
    return [
      pageTitle([`${jobType(shown)}: `, shown.vm ? vmName(shown.vm, jobSubject(shown)) : jobSubject(shown), " ", jobState(shown)], shown.runs_from_point && discardButton(shown), jobButton(shown)),
      h("div", { class: "job-status" }, jobProgress(shown), verdict(shown)),
      notices(shown).map((content) => h("div", { class: "notice" }, h("p", null, content))),
      facts([
        [t("host"), jobHosts(shown).join(" → ") || t("none")],
        [t("started"), instant(shown.created_unix_ms)],
        [t("took"), duration(jobDuration(shown))],
        shown.point_kind && [t("kind"), word("backup", shown.point_kind)],
        shown.consistency && [t("consistency"), word("level", shown.consistency)],
        (isBackup || shown.stats?.read_bytes > 0) && [counter(t("read")), bytes(shown.stats?.read_bytes)],
        sendsData(shown) && [counter(t("sent")), bytes(shown.stats?.sent_bytes)],
        isBackup && !isOpen(shown) && [t("result"), outcome(shown)],
        ["Id", id(shown.job_id)],
      ]),
      remarks.length > 0 && h("p", { class: "quiet" }, prose(remarks.join("; "))),
      shown.outline && card(t("plan"), restoreOutline(shown.outline)),
      h("div", { class: "cards halves" }, shown.attempts.length > 0 && card(t("job.steps"), steps(shown, timeline)), rates && card(t("job.rate"), rates), picture && card(t("screen"), picture)),
      card(t("job.log"), log(shown, timeline)),
      shown.state === "failed" && supportCard(),
    ];
  },
});

/** What went wrong comes first. */
function verdict(/** @type {Api.Job} */ job) {
  const hasError = job.state === "failed" || (job.state.startsWith("completed") && job.error_code);
  const hasLeftovers = job.state === "completed with warnings" && job.warnings.length === 0;
  const warnings = hasLeftovers ? [t("job.leftovers")] : job.warnings;
  return [
    hasError && job.reason && jobFailure(job, { level: "bad" }),
    warnings.map((warning) => problem({ level: "warn", ...causeAndRemedy(warning) })),
    !hasError && job.reason && problem({ what: job.reason }),
  ];
}

function outcome(/** @type {Api.Job} */ job) {
  const data = job.data_safe ? badge("good", t("dataSafe")) : badge("plain", t("noData"));
  return h("span", { class: "buttons" }, data, job.host_clean ? badge("good", t("hostClean")) : badge("warn", t("hostUnclean")));
}

function notices(/** @type {Api.Job} */ job) {
  const name = job.target_name || job.vm_name;
  const isRestored = job.restored_vm && job.state.startsWith("completed") && !["test_restore", "rollback"].includes(job.type);
  return [
    followed(job),
    job.kind === "restore" && job.why,
    job.runs_from_point && !job.reason && t("job.runsFromPoint", { vm: name, host: job.host }),
    isRestored && [t("restoredAs"), " ", h("a", { href: vmPage(job.restored_vm) }, `${name} · ${job.host}`)],
    job.way_back && wayBack(job),
  ].filter(Boolean);
}

/** Names the point with the state that the job has discarded, and goes back to it. */
function wayBack(/** @type {Api.Job} */ job) {
  const { point_id: point, power_on: powerOn, replaces, kept_until_unix_ms: until, earlier_point_ids: earlier } = job.way_back;
  const name = job.target_name || job.vm_name;

  const request = { point_id: point, power_on: powerOn };
  const start = () => (job.type === "rollback" ? ask("POST", "/rollbacks", request) : ask("POST", "/restores", { ...request, overwrite: true, replace: replaces, new_guid: replaces !== "" }));
  const submit = async () => (location.hash = jobPage((await start()).job));
  const goBack = () => confirm({ title: t("job.goBackVm", { vm: name }), text: t("job.goBackNote"), name, yes: t("job.goBack"), submit });

  return [
    until > 0 ? t("job.wayBackUntil", { point, time: moment(until) }) : t("job.wayBackHeld", { point }),
    " ",
    earlier.length > 0 && `${t("job.wayBackEarlier", { points: earlier.join(", ") })} `,
    !isOpen(job) && may("restore-operator") && action(t("job.goBack"), goBack),
  ];
}

function discardButton(/** @type {Api.Job} */ job) {
  const name = job.target_name || job.vm_name;
  const submit = () => ask("POST", `/jobs/${job.job_id}/discard`);
  return may("restore-operator") && action(t("job.discard"), () => confirm({ title: t("job.discardVm", { vm: name }), text: t("job.discardNote"), name, yes: t("job.discard"), submit }));
}

/** "moved", or "failed: why" as the word and the reason. */
function attemptEnd(/** @type {Api.JobAttempt} */ { end }) {
  const [, first, why] = end.match(/^(.*?)(?:: (.*))?$/s);
  return { level: { done: "plain", moved: "busy", cancelled: "plain", failed: "bad" }[first] ?? "warn", text: word("end", first), why };
}

/** For each attempt, its steps as bars on one time axis. */
function steps(/** @type {Api.Job} */ job, /** @type {Api.JobTimeline} */ timeline) {
  const from = job.attempts[0].started_unix_ms;
  const now = Math.max(Date.now(), timeline.samples.at(-1)?.unix_ms ?? 0);
  const to = Math.max(from + 1, isOpen(job) ? now : job.ended_unix_ms);
  const share = (milliseconds) => `${Math.max(0, (milliseconds / (to - from)) * 100)}%`;
  const row = (title, began, ended, kind) =>
    h("li", null, h("span", null, title), svg("svg", { "aria-hidden": "true" }, svg("rect", { class: kind, x: share(began - from), width: share(Math.max(ended - began, (to - from) / 200)), height: "100%", rx: 2 })), h("span", { class: "quiet" }, duration(ended - began)));
  const attempt = (one) => {
    const end = one.ended_unix_ms || to;
    const own = timeline.steps.filter((step) => step.lease_epoch === one.lease_epoch);
    const kind = (step, n) => (step.waits ? "warn" : !one.end && n === own.length - 1 ? "busy" : "neutral");
    const rows = own.map((step, n) => row(word("state", step.phase), step.started_unix_ms, own[n + 1]?.started_unix_ms ?? end, kind(step, n)));
    const { level, text } = attemptEnd(one);
    return [h("h3", null, one.host, " ", one.end && badge(level, text)), h("ol", { class: "gantt" }, own.length > 0 ? rows : row(`${t("attempt")} ${one.number}`, one.started_unix_ms, end, one.end ? "neutral" : "busy"))];
  };
  return job.attempts.map(attempt);
}

/** All that is known of the job, in the order of time. */
function log(/** @type {Api.Job} */ job, /** @type {Api.JobTimeline} */ timeline) {
  const hostOf = (step) => job.attempts.find((attempt) => attempt.lease_epoch === step.lease_epoch)?.host;
  const entries = [
    [job.created_unix_ms, "", [t("job.created"), job.why && job.kind !== "restore" && `: ${job.why}`]],
    ...job.attempts.map((attempt) => [attempt.started_unix_ms, attempt.host, t("job.began", { n: attempt.number })]),
    ...timeline.steps.map((step) => [step.started_unix_ms, hostOf(step), step.waits ? problem({ level: "warn", what: step.waits, actions: null }) : word("state", step.phase)]),
    ...job.commands.map((run) => [run.started_unix_ms, run.host, [badge(run.good ? "good" : "warn", `${run.name}: ${run.end}`), run.output && h("pre", null, run.output)]]),
    ...job.attempts.filter((attempt) => attempt.end && attempt.end !== "done").map((attempt) => {
      const { level, text, why } = attemptEnd(attempt);
      return [attempt.ended_unix_ms, attempt.host, problem({ level, ...causeAndRemedy(why ? `${text}: ${why}` : text), actions: null })];
    }),
    ...(isOpen(job) ? [] : [[job.ended_unix_ms, job.host, jobState(job)]]),
  ];
  const columns = [
    { title: t("when"), cell: ([at]) => h("time", { title: exact(at) }, clock(at)) },
    { title: t("host"), cell: ([, host]) => host },
    { title: t("what"), main: true, text: true, cell: ([, , text]) => text },
  ];
  return table(columns, entries.sort(([a], [b]) => a - b), { label: t("job.log") });
}
