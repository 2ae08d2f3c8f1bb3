// Protection groups: who is in them as they match now, and their next runs.

import { ask, query as toQuery } from "../api.js";
import { lossWarnings } from "../copy-loss.js";
import { scheduleText } from "../copy-schedules.js";
import { h } from "../dom.js";
import { duration } from "../format.js";
import { approvalWarning, chosen, groupPage, moveList, runList, schedule } from "../group-parts.js";
import { groupPath } from "../group-path.js";
import { isOpen, jobTable, startTime, updateJob } from "../job-parts.js";
import { action, badge, card, condition, empty, facts, kindTag, may, me, menu, option, pageTitle, prose, recoverLink, vmName, when } from "../parts.js";
import { planDialog } from "../plan-dialog.js";
import { describeObjectives, recoveryColumns } from "../recovery.js";
import { describeRetention, retentionTimeline } from "../retention-picker.js";
import { address, definePage, frame } from "../routes.js";
import { resultCounts, retryButton, runPage, runTable, skippedVms } from "../run-parts.js";
import { scanButton } from "../scan-parts.js";
import { loadStatistics, statistics } from "../statistics.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t, word } from "../texts.js";
import "../texts/groups.js";

/** A longer list of groups can be searched. */
const LISTED = 7;
const MEMBERS = 50;
const JOBS = 10;
const RUNS = 3;

function nextRun(/** @type {Api.Group} */ group) {
  if (group.paused_by) return badge("warn", t("pausedBy", { who: group.paused_by }));
  return group.next_run_unix_ms ? when(group.next_run_unix_ms) : t("none");
}

function runNow(/** @type {Api.Group} */ group, text = t("runNow"), options = {}) {
  if (!may("operator") || group.workloads.length === 0) return null;
  const run = () => ask("POST", "/backups", { group: group.group_id, ...options }).finally(frame.reload);
  return action(text, run, { done: ({ jobs, skipped }) => [t("runStarted", { n: jobs.length }), skippedVms(skipped)] });
}

function memberCount(/** @type {Api.Group} */ group, atRisk = 0) {
  return [group.workloads.length, atRisk > 0 && h("a", { class: "next", href: groupPage(group) }, badge("warn", t("groups.atRisk", { n: atRisk })))];
}

function lastResult(/** @type {Api.GroupRun} */ run) {
  if (!run) return h("span", { class: "quiet" }, t("none"));
  return [h("a", { href: runPage(run) }, startTime(run.started_unix_ms)), h("span", { class: "next" }, resultCounts(run.counts, run))];
}

export const groups = definePage("groups", {
  topics: ["groups", "vms", "jobs"],
  load: () => ask("GET", "/groups"),
  render({ groups: listed, last_runs: lastRuns, at_risk: atRisk }) {
    const unprotected = new Map(atRisk.map((risk) => [risk.group_id, risk.unprotected_members]));
    const runsByGroup = new Map(lastRuns.map((run) => [run.group_id, run]));
    const lastRun = (/** @type {Api.Group} */ group) => runsByGroup.get(group.group_id);
    const create = may("admin") && h("a", { class: "button primary", href: "#/groups/new" }, t("newGroup"));
    return [
      pageTitle(t("groups"), create),
      listed.length === 0 && empty(t("noGroups"), t(may("admin") ? "noGroupsNext" : "noGroupsAsk")),
      listed.length > 0 &&
        table(
          [
            { title: t("group"), main: true, sort: (group) => group.name, cell: (group) => h("a", { class: "name", href: groupPage(group) }, group.name) },
            { title: t("members"), number: true, sort: (group) => group.workloads.length, cell: (group) => memberCount(group, unprotected.get(group.group_id)) },
            { title: t("run.last"), sort: (group) => lastRun(group)?.started_unix_ms ?? 0, cell: (group) => lastResult(lastRun(group)) },
            { title: t("nextRun"), text: true, sort: (group) => group.next_run_unix_ms || Number.MAX_SAFE_INTEGER, cell: (group) => [nextRun(group), h("small", { class: "quiet next" }, schedule(group))] },
            { title: t("chosenBy"), text: true, minor: true, cell: chosen },
            { title: t("keepsTitle"), text: true, minor: true, cell: (group) => describeRetention(group.keep) },
            { title: "", cell: (group) => h("span", { class: "buttons stacked" }, retryButton(lastRun(group)), runNow(group)) },
          ],
          listed,
          { label: t("groups"), key: (group) => group.group_id, search: listed.length > LISTED && ((group) => group.name) },
        ),
    ];
  },
});

async function remove(/** @type {Api.Group} */ group) {
  const path = await groupPath(group.group_id);
  const keep = h("input", { type: "radio", name: "points", value: "keep", checked: true });
  const drop = h("input", { type: "radio", name: "points", value: "delete" });
  const legend = h("legend");
  const question = h("fieldset", { hidden: true }, legend, option(keep, t("keepPoints")), option(drop, t("deletePoints")));

  const describe = (/** @type {Api.DeletedGroup} */ plan) => {
    const points = plan.points_kept + plan.points_deleted;
    legend.textContent = t("pointsOfGroup", { n: points });
    question.hidden = points === 0;
    return [moveList(plan.effect.moves), lossWarnings(plan.copy_loss), approvalWarning(plan.needs, t("groups.deletionApproval"))];
  };
  const isDeleted = await planDialog({
    title: t("deleteGroup", { name: group.name }),
    text: t("deleteGroupNote"),
    content: question,
    name: group.name,
    kind: "danger",
    yes: t("deleteNow"),
    read: () => /** @type {Api.DeleteGroupRequest} */ ({ points: drop.checked ? "delete" : "keep" }),
    preview: (request) => ask("DELETE", path, { ...request, dry_run: true }),
    describe,
    send: (request, plan) => ask("DELETE", path, request, plan),
  });
  if (isDeleted) location.hash = "#/groups";
}

function pause(/** @type {Api.Group} */ group) {
  if (!may("operator")) return null;
  const set = (paused) => () => ask("POST", `/groups/${encodeURIComponent(group.group_id)}/pause`, { paused });
  const resumed = (saved) => (saved.group.next_run_unix_ms ? t("resumed") : t("groups.resumedOnRequest"));
  return group.paused_by ? action(t("resume"), set(false), { done: resumed }) : action(t("pause"), set(true), { done: t("pausedNow") });
}

export const group = definePage("group", {
  topics: ["groups", "vms", "points", "jobs"],
  async load({ group: wanted }) {
    const members = toQuery({ group: wanted, limit: MEMBERS });
    const pastRuns = ask("GET", `/runs${toQuery({ group: wanted, limit: RUNS })}`).then(({ runs }) => ({ pastRuns: runs }));
    const targets = me.scoped ? {} : ask("GET", "/targets");
    return Object.assign(...(await Promise.all([groupPath(wanted).then((path) => ask("GET", path)), loadStatistics({ group: wanted }), ask("GET", `/vms${members}`), ask("GET", `/jobs${members}`), pastRuns, targets])));
  },
  job: (data, news) => updateJob(data.jobs, news),
  render(data) {
    const { group: shown, members, runs, retention, vms, jobs, pastRuns, targets } = data;
    const { policy } = shown;
    const running = jobs.filter(isOpen).sort((a, b) => Number(a.state === "pending") - Number(b.state === "pending"));
    const latest = [...running, ...jobs.filter((job) => !isOpen(job))].slice(0, JOBS);
    const jobCard = latest.length > 0 && card(h("a", { href: address("jobs", { group: shown.name }) }, t("latestJobs")), jobTable(latest, { label: t("latestJobs") }));
    const more = menu(t("more"), [
      pause(shown),
      runNow(shown, t("groups.retryFailed"), { failed_only: true }),
      may("restore-operator") && !me.scoped && retention.points > 0 && [h("a", { href: address("restoreMany", { group: shown.group_id }) }, t("restoreMany")), action(t("testRestore"), async () => (await import("../vm-actions.js")).testRestore({ group: shown.group_id }))],
      retention.points > 0 && scanButton({ group: shown.group_id }, shown.name),
      may("admin") && action(t("delete"), () => remove(shown)),
    ]);
    return [
      pageTitle(shown.name, runNow(shown), may("admin") && h("a", { class: "button", href: `${groupPage(shown)}/edit` }, t("edit")), more),
      shown.remarks && h("p", { class: "quiet" }, shown.remarks),
      facts([
        [t("chosenBy"), chosen(shown)],
        [t("groups.schedule"), schedule(shown)],
        [t("nextRun"), nextRun(shown)],
        [t("points"), retention.points],
        [t("minimum"), word("level", policy?.minimum ?? "")],
        shown.lock_for_ms > 0 && [t("lockedFor"), duration(shown.lock_for_ms)],
        shown.own_policies?.length > 0 && [t("ownPolicies"), shown.own_policies.map((own, n) => [n > 0 && ", ", ownerLink(own.vm, members)])],
        [t("testRestore"), policy?.prove?.after_backup ? t("afterEachBackup") : policy?.prove ? t("everyTime", { time: duration(policy.prove.every_ms) }) : t("never")],
        shown.scan_rules?.length > 0 && [t("option.scan-with"), h("a", { href: address("rules") }, shown.scan_rules.join(", "))],
        [t("recovery.objectives"), describeObjectives(shown.objectives)],
        shown.skipped_runs > 0 && [t("skipped"), shown.skipped_runs],
      ]),
      h("div", null, running.length > 0 && jobCard),
      pastRuns.length > 0 && card(h("a", { href: address("runs", { group: shown.name }) }, t("run.latest")), runTable(pastRuns, { label: t("run.latest"), named: false })),
      card(t("membersNow", { n: shown.workloads.length }), memberTable(vms), shown.workloads.length > MEMBERS && h("p", null, h("a", { href: address("vms", { group: shown.name }) }, t("showAll", { n: shown.workloads.length })))),
      h(
        "div",
        { class: "cards halves" },
        card(t("nextRuns"), runList(runs, shown.zone)),
        card(t("keepsTitle"), h("p", null, describeRetention(shown.keep)), retentionTimeline(shown.keep), retention.expire > 0 && h("p", null, badge("plain", t("willExpire", { n: retention.expire })))),
      ),
      targets && card(h("a", { href: "#/targets" }, t("groups.copies")), copyPolicies(shown, targets)),
      running.length === 0 && jobCard,
      statistics(data),
    ];
  },
});

/** Only the first members are known by name. */
function ownerLink(vm, /** @type {Api.GroupMember[]} */ members) {
  const name = members.find((member) => member.vm === vm)?.name;
  return name ? vmName(vm, name) : prose(`VM ${vm}`);
}

function copyPolicies(/** @type {Api.Group} */ group, /** @type {Api.Target[]} */ targets) {
  const policies = targets.flatMap((target) => target.policies).filter((policy) => policy.group === group.name);
  if (policies.length === 0) return h("p", { class: "quiet" }, t("groups.noCopies"));
  /** @type {Column<Api.CopyPolicy>[]} */
  const columns = [
    { title: t("targets"), main: true, cell: (policy) => h("a", { class: "name", href: `#/targets/${encodeURIComponent(policy.target)}` }, policy.target) },
    { title: t("targets.when"), text: true, cell: (policy) => `${scheduleText(policy.schedule)}: ${word("targets.select", policy.select)}` },
    { title: t("targets.keep"), text: true, cell: (policy) => describeRetention(policy.keep) },
    { title: t("targets.queued"), number: true, cell: (policy) => policy.queued_points },
    { title: t("targets.lastCopy"), cell: (policy) => when(policy.last_copy_unix_ms) },
  ];
  return table(columns, policies, { label: t("groups.copies"), key: (policy) => policy.name });
}

function memberTable(/** @type {Api.Vm[]} */ vms) {
  if (vms.length === 0) return h("p", null, badge("warn", t("noMembers")));
  /** @type {Column<Api.Vm>[]} */
  const columns = [
    { title: t("workload"), main: true, sort: (vm) => vm.name, cell: (vm) => [vmName(vm.vm, vm.name), kindTag(vm)] },
    { title: t("condition"), sort: (vm) => vm.condition, cell: condition },
    { title: t("newest"), sort: (vm) => vm.last_point_unix_ms, cell: (vm) => (vm.last_point_unix_ms ? when(vm.last_point_unix_ms) : t("none")) },
    ...recoveryColumns().slice(1),
    { title: t("points"), number: true, sort: (vm) => vm.points, cell: (vm) => vm.points },
    { title: t("host"), sort: (vm) => vm.host, cell: (vm) => vm.host || t("none") },
    { title: "", cell: (vm) => recoverLink(vm) },
  ];
  return table(columns, vms, { label: t("members"), key: (vm) => vm.vm });
}
