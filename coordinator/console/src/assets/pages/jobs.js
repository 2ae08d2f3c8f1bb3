// What is going on, and when does it end?

import { ask, query as toQuery, watchers } from "../api.js";
import { throughput } from "../charts.js";
import { confirm } from "../dialog.js";
import { h } from "../dom.js";
import { choice, filterForm } from "../filters.js";
import { bytes, duration } from "../format.js";
import { action, badge, empty, filesLink, id, isOpen, jobProgress, jobState, may, prose, restoreLink, vmName, vmPage, when } from "../parts.js";
import { table } from "../table.js";
import { t, word } from "../texts.js";

async function cancel(job) {
  const kind = word("kind", job.kind);
  const sure = await confirm({ title: t("cancelJob", { kind, vm: job.vm_name }), text: t("cancelNote"), yes: t("cancelNow"), no: t("keepRunning") });
  if (sure) await ask("POST", `/jobs/${job.job_id}/cancel`);
}

function cancelButton(job) {
  const needed = job.kind === "restore" ? "restore-operator" : "operator";
  return isOpen(job) && may(needed) ? action(t("cancel"), () => cancel(job)) : null;
}

/** Does again what failed: a backup at once, a restore after a look at its plan. */
function again(job) {
  if (isOpen(job) || !["failed", "cancelled"].includes(job.state) || job.type === "disk_restore") return null;
  if (job.kind === "restore") return (job.type === "file_restore" ? filesLink : restoreLink)(job.vm, job.point_id);
  return job.kind === "backup" && may("operator") ? action(t("tryAgain"), () => ask("POST", "/backups", { vm: job.vm }), { done: t("backUpStarted") }) : null;
}

function took(job) {
  return duration((isOpen(job) ? Date.now() : job.ended_unix_ms) - job.created_unix_ms);
}

function replace(jobs, news) {
  const known = jobs.findIndex((job) => job.job_id === news.job_id);
  if (known >= 0) jobs[known] = news;
  return known >= 0;
}

export const jobs = {
  topics: ["jobs"],
  async load(_, query) {
    const state = query.get("state") ?? "";
    const found = await ask("GET", `/jobs${toQuery({ ...Object.fromEntries(query), limit: 100 })}`);
    if (state !== "failed") return found;
    const { failures } = await ask("GET", "/failures").catch(() => ({ failures: 0 }));
    if (failures > 0) await ask("POST", "/failures/seen").then(watchers.looked, () => {});
    return found;
  },
  job: ({ jobs: listed }, news) => replace(listed, news),
  render({ jobs: listed, filters }, _, query) {
    const wanted = Object.fromEntries(query);
    const chosen = query.get("state") ?? "";
    const tab = (state, text) => h("a", { href: `#/jobs${toQuery({ ...wanted, state })}`, "aria-current": state === chosen ? "true" : null }, text);
    return [
      h(
        "div",
        { class: "title" },
        h("h1", null, t("jobs")),
        h("span", { class: "tabs" }, tab("", t("anyState")), tab("running", t("runningOnly")), tab("failed", t("failedOnly"))),
        h("span", { class: "buttons" }, h("a", { class: "button", href: `/api/v1/jobs${toQuery({ ...wanted, format: "csv" })}`, download: "" }, "CSV")),
      ),
      filterForm(query, filters, choice(query, "days", t("anyTime"), ["1", "7", "30"], { text: (n) => t("days", { n: Number(n) }), label: t("timeSpan") })),
      listed.length === 0 && empty(t("noJobs")),
      listed.length > 0 &&
        table(
          [
            { title: t("vm"), main: true, cell: (job) => h("a", { href: `#/jobs/${job.job_id}`, class: "name" }, job.vm_name) },
            { title: t("kind"), cell: (job) => [word("kind", job.kind), job.backup_kind && `, ${job.point_kind || job.backup_kind}`] },
            { title: t("state"), cell: jobState },
            { title: t("progress"), text: true, cell: jobProgress },
            { title: t("host"), cell: (job) => hosts(job) },
            { title: t("sent"), number: true, cell: (job) => bytes(job.stats?.sent_bytes) },
            { title: t("started"), cell: (job) => when(job.created_unix_ms) },
            { title: t("took"), number: true, cell: took },
            { title: "", cell: (job) => cancelButton(job) ?? again(job) },
          ],
          listed,
          { label: t("jobs"), key: (job) => job.job_id },
        ),
    ];
  },
};

/** The host, and those before a migration. */
function hosts(job) {
  const all = [...new Set(job.attempts.map((attempt) => attempt.host))];
  return all.join(" → ") || job.host || t("none");
}

function restored(job) {
  if (!job.restored_vm || isOpen(job) || !job.state.startsWith("completed")) return null;
  return h("div", { class: "notice" }, h("p", null, t("restoredAs"), " ", h("a", { href: vmPage(job.restored_vm) }, `${job.target_name || job.vm_name} · ${job.host}`)), id(job.restored_vm));
}

export const job = {
  topics: ["jobs"],
  load: ({ job: wanted }) => ask("GET", `/jobs/${encodeURIComponent(wanted)}`),
  job(data, news) {
    if (data.job.job_id !== news.job_id) return false;
    data.job = news;
    return true;
  },
  render({ job: shown }) {
    const figures = [
      [t("host"), hosts(shown)],
      [t("started"), when(shown.created_unix_ms)],
      [t("took"), took(shown)],
      ...(shown.kind === "backup" ? [[t("read"), bytes(shown.stats?.read_bytes)], [t("sent"), bytes(shown.stats?.sent_bytes)]] : []),
      ["Id", id(shown.job_id)],
    ];
    const result = !isOpen(shown) && [
      badge(shown.data_safe ? "good" : "plain", t(shown.data_safe ? "dataSafe" : "noData")),
      badge(shown.host_clean ? "good" : "warn", t(shown.host_clean ? "hostClean" : "hostUnclean")),
    ];
    return [
      h("div", { class: "title" }, h("h1", null, `${word("kind", shown.kind)}: `, vmName(shown.vm, shown.vm_name)), jobState(shown), h("span", { class: "buttons" }, cancelButton(shown), again(shown))),
      isOpen(shown) ? jobProgress(shown) : shown.reason && h("p", null, prose(shown.reason)),
      h("div", null, throughput(shown)),
      shown.kind === "restore" && shown.why ? h("p", { class: "notice" }, shown.why) : null,
      restored(shown),
      result && shown.kind === "backup" && h("p", { class: "buttons" }, result),
      h("dl", null, figures.map(([title, value]) => h("div", null, h("dt", null, title), h("dd", null, value)))),
      shown.warnings.length > 0 && h("section", null, h("h2", null, t("warnings")), h("ul", null, shown.warnings.map((text) => h("li", null, prose(text))))),
      shown.attempts.length > 0 &&
        h(
          "section",
          null,
          h("h2", null, t("attempts")),
          table(
            [
              { title: t("host"), main: true, cell: (attempt) => attempt.host },
              { title: t("attempt"), number: true, cell: (attempt) => attempt.number },
              { title: t("started"), cell: (attempt) => when(attempt.started_unix_ms) },
              { title: t("took"), number: true, cell: (attempt) => (attempt.ended_unix_ms ? duration(attempt.ended_unix_ms - attempt.started_unix_ms) : "") },
              { title: t("result"), text: true, cell: (attempt) => attempt.end },
            ],
            shown.attempts,
            { label: t("attempts") },
          ),
        ),
      shown.commands.length > 0 &&
        h("section", null, h("h2", null, t("commands")), shown.commands.map((run) => h("div", null, badge(run.good ? "good" : "warn", `${run.name}: ${run.end}`), run.output && h("pre", null, run.output)))),
    ];
  },
};
