// Off-site targets: their state, their settings and their copy policies.

import { ask } from "../api.js";
import { lossWarnings } from "../copy-loss.js";
import { addPolicy, editPolicy, removePolicy } from "../copy-policy-form.js";
import { scheduleText } from "../copy-schedules.js";
import { h } from "../dom.js";
import { bytes, duration, moment } from "../format.js";
import { action, badge, empty, facts, may, pageTitle, problem, restoreLink, say, severity, when } from "../parts.js";
import { describeRetention } from "../retention-picker.js";
import { address, currentRoute, definePage, frame } from "../routes.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { copyList, loadCopies } from "../target-copies.js";
import { addDisk, addTarget, editTarget, forgetDisk, probeResult, removeTarget, targetPath } from "../target-forms.js";
import { t, word } from "../texts.js";

const POLL_INTERVAL = 5000;

const state = (/** @type {Api.Target} */ one) => badge(one.condition === "working" ? "busy" : severity(one), word("targets.state", one.condition));
/** The names of the VMs whose copies have stopped are in the warnings. */
const reason = (/** @type {Api.Target} */ one, prefix = "") =>
  one.condition_why && one.condition !== "copies-stopped" && problem({ level: severity(one) === "bad" ? "bad" : "warn", what: prefix + one.condition_why });
const sum = (rows, key) => rows.reduce((total, row) => total + row[key], 0);
const until = (at) => (at ? moment(at) : "");
const change = (text, run, kind = "") => action(text, () => run().then(() => frame.reload()), { kind });
const heading = (text, ...buttons) => h("div", { class: "title" }, h("h2", null, text), h("span", { class: "buttons" }, buttons));

async function add() {
  const added = await addTarget();
  if (added) location.hash = `#${targetPath(added.target.name)}`;
}

export const targets = definePage("targets", {
  topics: ["targets", "alarms"],
  load: () => ask("GET", "/targets"),
  render({ targets: all }) {
    /** @type {Column<Api.Target>[]} */
    const columns = [
      { title: t("name"), main: true, sort: (one) => one.name, cell: (one) => [h("a", { class: "name", href: `#${targetPath(one.name)}` }, one.name), h("small", { class: "quiet next" }, one.url)] },
      { title: t("state"), cell: state },
      { title: t("targets.policies"), text: true, cell: (one) => one.policies.map((policy) => policy.group || policy.name).join(", ") || badge("warn", t("none")) },
      { title: t("targets.copies"), number: true, cell: (one) => sum(one.repositories, "points") },
      { title: t("targets.queued"), number: true, cell: (one) => sum(one.policies, "queued_points") },
      { title: t("targets.immutable"), cell: (one) => (one.immutable_for_ms ? duration(one.immutable_for_ms) : t("targets.notLocked")) },
    ];
    return [
      pageTitle(t("targets"), may("admin") && action(t("targets.add"), add, { kind: "primary" })),
      all.map((one) => reason(one, `${one.name}: `)),
      all.map((one) => lossWarnings(one.copy_loss)),
      all.length ? table(columns, all, { label: t("targets"), key: (one) => one.name }) : empty(t("targets.none"), t("targets.noneText")),
    ];
  },
});

function policies(/** @type {Api.Target} */ target) {
  /** @type {Column<Api.CopyPolicy>[]} */
  const columns = [
    { title: t("name"), main: true, cell: (policy) => policy.name },
    { title: t("group"), cell: (policy) => policy.group && h("a", { href: `#/groups/${encodeURIComponent(policy.group)}` }, policy.group) },
    { title: t("targets.when"), text: true, cell: (policy) => `${scheduleText(policy.schedule)}: ${word("targets.select", policy.select)}` },
    { title: t("targets.keep"), text: true, cell: (policy) => describeRetention(policy.keep) },
    { title: t("targets.queued"), number: true, cell: (policy) => policy.queued_points },
    { title: t("targets.lastCopy"), cell: (policy) => when(policy.last_copy_unix_ms) },
    may("admin") && { title: "", cell: (policy) => h("span", { class: "buttons" }, change(t("edit"), () => editPolicy(policy)), change(t("targets.remove"), () => removePolicy(policy))) },
  ];
  const note = (/** @type {Api.CopyPolicy} */ policy) =>
    h("small", { class: "quiet" }, t("targets.policyWaits", { alarm: duration(policy.alarm_after_ms), hold: duration(policy.hold_for_ms) }));
  const none = target.policies.length === 0;
  return [
    heading(t("targets.policies"), may("admin") && change(t("targets.addPolicy"), () => addPolicy(target), none ? "primary" : "")),
    none ? h("p", null, badge("warn", t("targets.noPolicy"))) : table(columns, target.policies, { label: t("targets.policies"), key: (policy) => policy.name, note }),
  ];
}

function repositories(/** @type {Api.Target} */ target) {
  const disks = target.kind === "disks";
  /** @type {Column<Api.TargetRepository>[]} */
  const columns = [
    disks && { title: t("targets.disk"), main: true, cell: (one) => [h("span", { class: "name" }, one.label), " ", t(one.connected ? "targets.connected" : "targets.away")] },
    { title: t("targets.copies"), number: true, cell: (one) => one.points },
    { title: t("targets.state.damaged"), number: true, cell: (one) => (one.damaged_points ? badge("bad", one.damaged_points) : 0) },
    { title: t("targets.stored"), number: true, cell: (one) => (one.maintained_unix_ms ? bytes(one.stored_bytes) : "") },
    target.immutable_for_ms > 0 && { title: t("targets.lockedUntil"), cell: (one) => until(one.immutable_until_unix_ms) },
    target.repositories.some((one) => one.is_local) && { title: t("targets.folder"), cell: (one) => one.is_local && badge("warn", t("targets.local")) },
    { title: t("targets.verified"), cell: (one) => when(one.verified_unix_ms) },
    disks && may("admin") && target.repositories.length > 1 && { title: "", cell: (one) => change(t("targets.remove"), () => forgetDisk(target.name, one)) },
  ];
  if (!disks) return target.repositories.map((one) => facts(columns.filter(Boolean).map(({ title, cell }) => cell(one) !== "" && [title, cell(one)])));
  return [heading(t("targets.disks"), may("admin") && change(t("targets.addDisk"), () => addDisk(target))), table(columns, target.repositories, { label: t("targets.disks"), key: (one) => one.identity })];
}

function activity(/** @type {Api.Target} */ { jobs, retrievals }) {
  const job = (one) => h("li", null, badge("busy", word("targets.job", one.kind)), ` ${one.vm_name} `, h("span", { class: "quiet" }, `${bytes(one.done_bytes)} · ${duration(one.running_ms)}`));
  const retrieval = (one) =>
    h("li", null, one.failure ? problem({ level: "bad", what: `${one.vm_name}: ${one.failure}` }) : [badge("good", t("targets.retrieved", { name: one.vm_name })), " ", restoreLink(one.vm || one.vm_name, one.retrieved_as)]);
  const waiting = (one) => h("li", null, badge("warn", t("targets.waitsForDisk", { name: one.vm_name, disks: one.waits_for_disks.join(", ") })));
  const rows = [...jobs.map(job), ...retrievals.filter((one) => one.waits_for_disks.length > 0).map(waiting), ...retrievals.filter((one) => one.state !== "running").map(retrieval)];
  return rows.length > 0 && [h("h2", null, t("targets.activity")), h("ul", { class: "rows" }, rows)];
}

function settings(/** @type {Api.Target} */ target) {
  const { verify_every_ms: interval, verify_percent: percent } = target;
  const certificates = target.ca_pem.split("BEGIN CERTIFICATE").length - 1;
  const code = (text) => h("code", { class: "names" }, text);
  if (target.kind === "reader") return [[t("targets.zone"), target.zone || "UTC"]];

  return [
    [t("targets.node"), target.required_node || [t("targets.anyNode"), target.node && ` (${target.node})`]],
    [t("targets.immutable"), target.immutable_for_ms ? duration(target.immutable_for_ms) : t("targets.notLocked")],
    target.bandwidth_words.length > 0 && [t("targets.limit"), target.bandwidth_words.join("; ")],
    [t("targets.zone"), target.zone || "UTC"],
    [t("targets.verification"), interval ? t("targets.verifiesEvery", { percent, time: duration(interval) }) : t("targets.verifiesOnRequest", { percent })],
    target.min_billed_age_ms > 0 && [t("targets.billedAge"), duration(target.min_billed_age_ms)],
    target.proxy && [t("targets.proxy"), code(target.proxy)],
    target.ca_pem && [t("targets.ca"), t("targets.certificates", { n: certificates })],
    target.pull_from.length > 0 && [t("targets.pullsFrom"), code(target.pull_from.join(", "))],
    target.pull_identity && [t("targets.pullIdentity"), code(target.pull_identity)],
  ];
}

async function remove(/** @type {Api.Target} */ { name }) {
  if (await removeTarget(name)) location.hash = address("targets");
}

function operations(/** @type {Api.Target} */ target) {
  const path = targetPath(target.name);
  const run = (text, body) => change(text, () => ask("POST", `${path}/run`, body).then(() => say(t("targets.requested"))));
  // Its state shows a failure, too.
  const test = () => ask("POST", `${path}/test`).finally(() => frame.reload());
  const isReachable = target.kind !== "reader";
  return [
    may("operator") && [
      isReachable && action(t("targets.test"), test, { done: probeResult }),
      target.policies.length > 0 && run(t("targets.copyNow"), { copy: true }),
      isReachable && run(t("targets.verifyNow"), { verify_percent: 0 }),
    ],
    may("admin") && [change(t("edit"), () => editTarget(target.name)), action(t("targets.remove"), () => remove(target))],
  ];
}

let poll = null;

/** The progress of a target's jobs has no events. */
function followJobs(/** @type {Api.Target} */ { jobs, policies: all, retrievals, maintenance_requested: maintains, verification_requested: verifies }) {
  const page = currentRoute().route;
  const isBusy = jobs.length > 0 || sum(all, "due_points") > 0 || maintains || verifies || retrievals.some((one) => one.state === "running");
  clearTimeout(poll);
  if (isBusy) poll = setTimeout(() => currentRoute().route === page && !document.hidden && frame.reload(), POLL_INTERVAL);
}

export const target = definePage("target", {
  topics: ["targets", "alarms", "points"],
  async load(parameters) {
    const [found, { alarms }, copies] = await Promise.all([ask("GET", targetPath(parameters.target)), ask("GET", "/alarms"), loadCopies(parameters)]);
    followJobs(found);
    return { target: found, copies, alarms: alarms.filter((alarm) => alarm.object === `target/${found.name}`) };
  },
  render: ({ target: shown, copies, alarms }, parameters) => [
    pageTitle(shown.name, operations(shown)),
    alarms.length ? alarms.map(({ what, next, remedies }) => problem({ level: "bad", what, next, remedies })) : reason(shown),
    lossWarnings(shown.copy_loss),
    facts([
      [t("state"), state(shown)],
      [word("targets.kind", shown.kind), h("code", { class: "names" }, shown.url)],
      ...settings(shown),
      shown.usage && [t("targets.traffic"), t("targets.trafficSoFar", { sent: bytes(shown.usage.sent_bytes), received: bytes(shown.usage.received_bytes) })],
    ]),
    repositories(shown),
    activity(shown),
    policies(shown),
    copyList(shown, copies, parameters),
  ],
});
