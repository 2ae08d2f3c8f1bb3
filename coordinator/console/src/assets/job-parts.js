// Jobs, wherever they are listed.

import { ask, askToEdit } from "./api.js";
import { confirm } from "./dialog.js";
import { h } from "./dom.js";
import { bytes, duration, exact, relative, shortMoment } from "./format.js";
import { action, badge, causeAndRemedy, filesLink, may, problem } from "./parts.js";
import { table } from "./table.js";
/** @import { Column } from "./table.js" */
import { rollbackButton } from "./remedies.js";
import { address } from "./routes.js";
import { t, word } from "./texts.js";
import "./texts/job-parts.js";

const MAX_LISTED_WARNINGS = 2;

/** What each running job had read when it was last seen, and its smoothed rate. */
const seen = new Map();

export function isOpen(/** @type {Api.Job} */ job) {
  return job.ended_unix_ms === 0;
}

export function isWaiting(/** @type {Api.Job} */ job) {
  return job.state === "pending";
}

export function jobPage(/** @type {Api.Job} */ job) {
  return `#/jobs/${job.job_id}`;
}

/** Takes in the news of a listed job. Gives whether it is listed. */
export function updateJob(/** @type {Api.Job[]} */ jobs, /** @type {Api.Job} */ news) {
  const known = jobs.findIndex((job) => job.job_id === news.job_id);
  if (known >= 0) jobs[known] = news;
  return known >= 0;
}

/** "Backup", "Instant recovery". */
export function jobType(/** @type {Api.Job} */ job) {
  const type = word("type", job.type);
  return job.type === "standby" && job.why ? `${type}: ${job.why.split(" ")[0]}` : type;
}

/** The VM, and the name or the off-site target that it goes to or comes from. */
export function jobSubject(/** @type {Api.Job} */ { type, vm_name: vm, target_name: other }) {
  if (!vm) return other || t("storage");
  if (type === "retrieval") return `${vm} ← ${other}`;
  return ["copy", "restore", "instant_recovery"].includes(type) && other !== vm ? `${vm} → ${other}` : vm;
}

export function sendsData(/** @type {Api.Job} */ job) {
  return ["backup", "copy"].includes(job.kind);
}

/** The hosts that worked on a job, in their order. */
export function jobHosts(/** @type {Api.Job} */ job) {
  const hosts = job.attempts.map((attempt) => attempt.host).filter((host, n, all) => host !== all[n - 1]);
  return hosts.length > 0 ? hosts : [job.assigned_host].filter(Boolean);
}

export function jobDuration(/** @type {Api.Job} */ job) {
  return (isOpen(job) ? Date.now() : job.ended_unix_ms) - job.created_unix_ms;
}

/** How a job is doing, in a word. */
export function jobState(/** @type {Api.Job} */ job) {
  if (job.runs_from_point && job.reason) return badge("warn", t("job.waitsForOperator"));
  if (isOpen(job)) return badge(isWaiting(job) ? "plain" : "busy", word("state", job.state));
  const level = job.state === "completed" ? "good" : job.state.startsWith("completed") ? "warn" : job.state === "cancelled" ? "plain" : "bad";
  return badge(level, word("state", job.state));
}

/** Bytes a second; null until the job was seen twice. */
function rate(/** @type {Api.Job} */ job) {
  const [now, read, last] = [Date.now(), job.stats?.read_bytes ?? 0, seen.get(job.job_id)];
  if (!last || read < last.read) {
    seen.set(job.job_id, { at: now, read, rate: null });
  } else if (now - last.at > 900 && read > last.read) {
    const fresh = ((read - last.read) * 1000) / (now - last.at);
    seen.set(job.job_id, { at: now, read, rate: last.rate === null ? fresh : last.rate * 0.6 + fresh * 0.4 });
  }
  return seen.get(job.job_id).rate;
}

/** The progress of a running job with its rate and the time left. What an earlier host stored counts as done. */
export function jobProgress(/** @type {Api.Job} */ job) {
  if (!isOpen(job)) seen.delete(job.job_id);
  if (isOpen(job) && job.scan) return scanProgress(job.scan);
  if (!isOpen(job) || !job.total_bytes) return null;
  const [read, adopted] = [Math.min(job.stats?.read_bytes ?? 0, job.total_bytes), job.adopted_bytes ?? 0];
  const percent = Math.floor(((adopted + read) / (adopted + job.total_bytes)) * 100);
  const speed = !job.reason && read < job.total_bytes && rate(job);
  const pace = speed ? [t("rate", { bytes: bytes(speed) }), t("left", { time: duration(((job.total_bytes - read) / speed) * 1000) })] : [];
  return h("span", { class: "progress" }, h("progress", { max: 100, value: percent, "aria-label": t("progress") }), h("span", null, [`${percent} %`, ...pace].join(" · ")));
}

function scanProgress(/** @type {Api.ScanSummary} */ { done_points: done, points, scanned_bytes: scanned }) {
  const bar = h("progress", { max: points || 1, value: done, "aria-label": t("progress") });
  return h("span", { class: "progress" }, bar, h("span", null, `${t("scanProgress", { done, n: points })} · ${bytes(scanned)}`));
}

/** Why a job failed, what to do, and the code of its error. The other options are those of `problem`. */
export function jobFailure(/** @type {Api.Job} */ job, options = {}) {
  const { what, next } = causeAndRemedy(job.reason);
  return problem({ what, next: next || job.error_remedy, code: job.error_code, remedies: job.remedies, ...options });
}

/** Why a job waits or failed, or what it warns of; else its progress. */
export function jobStatus(/** @type {Api.Job} */ job) {
  if (job.state === "failed") return jobFailure(job, { actions: null });
  if (job.state === "completed with warnings") {
    const warnings = job.warnings.length > 0 ? job.warnings : [leftovers(job)];
    return warnings.slice(0, MAX_LISTED_WARNINGS).map((warning, n) => {
      const { what, next } = causeAndRemedy(warning);
      const others = n === MAX_LISTED_WARNINGS - 1 ? warnings.slice(MAX_LISTED_WARNINGS) : [];
      return problem({ what: others.length > 0 ? `${what} (${t("andMore", { n: others.length })})` : what, details: [next, ...others].filter(Boolean).join(". "), actions: null });
    });
  }
  // These succeed all day, and their own pages say how.
  if (["test_restore", "standby"].includes(job.type) && job.state === "completed") return null;
  return job.reason ? problem({ what: job.reason, actions: null }) : jobProgress(job);
}

/** For a job that has ended without a clean host, and with no other warning. */
export function leftovers(/** @type {Api.Job} */ job) {
  return job.host_clean ? t("job.cleanedLater") : t("job.leftovers");
}

/** For a job that followed its VM to another host. */
export function followed(/** @type {Api.Job} */ job) {
  const hosts = jobHosts(job);
  if (job.kind !== "backup" || hosts.length < 2) return null;
  return [t("job.followed", { hosts: hosts.join(" → ") }), job.adopted_bytes > 0 && t("job.adopted", { bytes: bytes(job.adopted_bytes) })].filter(Boolean).join(" ");
}

export function mayCancel(/** @type {Api.Job} */ job) {
  const role = { backup: "operator", cleanup: "operator", restore: "restore-operator", standby: "restore-operator", scan: "restore-operator" }[job.kind];
  return isOpen(job) && Boolean(role) && !job.runs_from_point && may(role);
}

export async function cancelJobs(/** @type {Api.Job[]} */ listed) {
  const shown = await Promise.all(listed.map((job) => askToEdit(`/jobs/${job.job_id}`)));
  const jobs = shown.map(({ job }) => job);
  const cancel = (answer) => ask("POST", `/jobs/${answer.job.job_id}/cancel`, undefined, answer);
  const note = jobs.some((job) => job.is_cleaning_up) ? t("job.stopsCleanup") : t("cancelNote");
  const content = jobs.some((job) => job.type === "failover") && h("p", null, t("job.cancelsSwitch"));
  const title = jobs.length === 1 ? t("job.cancelOne", { type: jobType(jobs[0]), vm: jobs[0].vm_name }) : t("job.cancelMany", { n: jobs.length });
  const submit = () => Promise.all(shown.map(cancel));
  return confirm({ title, text: note, content, yes: t("cancelNow"), no: t("keepRunning"), submit });
}

/** Cancels a running job, or repeats one that failed: a backup at once, a restore after a look at its plan. */
export function jobButton(/** @type {Api.Job} */ job) {
  if (isOpen(job)) return mayCancel(job) ? action(t("cancel"), () => cancelJobs([job])) : null;
  if (!["failed", "cancelled"].includes(job.state) || ["test_restore", "standby", "failover"].includes(job.type)) return null;
  if (job.type === "rollback") return rollbackButton(job.vm, job.point_id);
  if (job.type === "file_restore") return filesLink(job.vm, job.point_id);
  const mode = { restore: "", instant_recovery: "instant", disk_restore: "disk" }[job.type];
  if (mode !== undefined) return may("restore-operator") && h("a", { class: "button", href: address("restore", { vm: job.vm, mode, point: job.point_id }) }, t("restore"));
  return job.kind === "backup" && may("operator") ? action(t("tryAgain"), () => ask("POST", "/backups", { vm: job.vm }), { done: t("backUpStarted") }) : null;
}

/** An exact time in a table. */
export function startTime(at) {
  return h("time", { datetime: new Date(at).toISOString(), title: `${exact(at)}, ${relative(at)}` }, shortMoment(at));
}

/** `named`: with the name of each job's VM. `hasButtons`: with one that cancels or repeats each job. The other options are those of `table`. */
export function jobTable(/** @type {Api.Job[]} */ jobs, { named = true, hasButtons = true, ...options }) {
  const type = (job) => [jobType(job), job.point_kind && job.point_kind !== "incremental" && `, ${word("backup", job.point_kind)}`];
  /** @type {Column<Api.Job>[]} */
  const columns = [
    named && { title: t("workload"), main: true, sort: (job) => job.vm_name, cell: (job) => h("a", { href: jobPage(job), class: "name", title: jobSubject(job) }, jobSubject(job)) },
    { title: t("job"), main: !named, sort: jobType, cell: (job) => (named ? type(job) : h("a", { href: jobPage(job), class: "whole" }, type(job))) },
    { title: t("state"), sort: (job) => job.state, cell: jobState },
    { title: t("host"), minor: true, sort: (job) => job.assigned_host, cell: (job) => jobHosts(job).join(" → ") },
    !named && { title: t("sent"), minor: true, number: true, sort: (job) => job.sent_bytes, cell: (job) => (sendsData(job) ? bytes(job.sent_bytes) : null) },
    { title: t("started"), sort: (job) => job.created_unix_ms, cell: (job) => startTime(job.created_unix_ms) },
    { title: t("took"), minor: true, number: true, sort: jobDuration, cell: (job) => duration(jobDuration(job)) },
    hasButtons && { title: "", cell: jobButton },
  ];
  return table(columns, jobs, { key: (job) => job.job_id, name: jobSubject, note: jobStatus, ...options });
}
