// Off-site targets: their copy policies, what they hold, and getting a recovery point back.

import { ask, query } from "../api.js";
import { lossWarnings, previewLoss } from "../copy-loss.js";
import { confirm, dialog } from "../dialog.js";
import { h } from "../dom.js";
import { bytes, duration, moment } from "../format.js";
import { action, badge, empty, facts, may, pageTitle, problem, say, when } from "../parts.js";
import { describeRetention } from "../retention-picker.js";
import { askingAboutRisk } from "../risk.js";
/** @import { PARAMETERS } from "../parameters.js" */
import { address, definePage, frame } from "../routes.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { addDisk, addTarget, editPolicy, editTarget, probeResult, removePolicy, scheduleText, targetPath } from "../target-forms.js";
import { t, word } from "../texts.js";

/** The newest copies are listed; a VM's name narrows the list. */
const MAX_ROWS = 200;
/** The largest page, so that the copies of a VM are usually on one. */
const MAX_ROWS_OF_VM = 1000;
/** A target with more copies is listed in pages, and the coordinator searches it. */
const MAX_LOADED_COPIES = 2000;
const POLL_INTERVAL = 5000;
const LEVELS = { failing: "bad", damaged: "bad", failed: "bad", disconnected: "warn", paused: "warn", working: "busy", running: "busy" };

const state = (/** @type {Api.Target | Api.OffsitePoint} */ { state: now }) => badge(LEVELS[now] ?? "plain", word("targets.state", now));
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
      all.map(({ name, failure }) => failure && problem({ level: "bad", what: `${name}: ${failure}` })),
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
    may("admin") && { title: "", cell: (policy) => h("span", { class: "buttons" }, change(t("edit"), () => editPolicy(target, policy)), change(t("targets.remove"), () => removePolicy(policy))) },
  ];
  const none = target.policies.length === 0;
  return [
    heading(t("targets.policies"), may("admin") && change(t("targets.addPolicy"), () => editPolicy(target), none ? "primary" : "")),
    none ? h("p", null, badge("warn", t("targets.noPolicy"))) : table(columns, target.policies, { label: t("targets.policies"), key: (policy) => policy.name }),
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
  ];
  if (!disks) return target.repositories.map((one) => facts(columns.filter(Boolean).map(({ title, cell }) => cell(one) !== "" && [title, cell(one)])));
  return [heading(t("targets.disks"), may("admin") && change(t("targets.addDisk"), () => addDisk(target))), table(columns, target.repositories, { label: t("targets.disks"), key: (one) => one.identity })];
}

const restoreLink = (vm, point) => may("restore-operator") && h("a", { class: "button", href: address("restore", { vm, point }) }, t("restore"));

function activity(/** @type {Api.Target} */ { jobs, retrievals }) {
  const job = (one) => h("li", null, badge("busy", word("targets.job", one.kind)), ` ${one.vm_name} `, h("span", { class: "quiet" }, `${bytes(one.done_bytes)} · ${duration(one.running_ms)}`));
  const retrieval = (one) =>
    h("li", null, one.failure ? problem({ level: "bad", what: `${one.vm_name}: ${one.failure}` }) : [badge("good", t("targets.retrieved", { name: one.vm_name })), " ", restoreLink(one.vm || one.vm_name, one.retrieved_as)]);
  const waiting = (one) => h("li", null, badge("warn", t("targets.waitsForDisk", { name: one.vm_name, disks: one.waits_for_disks.join(", ") })));
  const rows = [...jobs.map(job), ...retrievals.filter((one) => one.waits_for_disks.length > 0).map(waiting), ...retrievals.filter((one) => one.state !== "running").map(retrieval)];
  return rows.length > 0 && [h("h2", null, t("targets.activity")), h("ul", { class: "rows" }, rows)];
}

async function retrieve(/** @type {Api.Target} */ target, /** @type {Api.OffsitePoint} */ point) {
  const call = (more) => ask("POST", `${targetPath(target.name)}/retrieve`, { point_id: point.point_id, ...more });
  const { estimate } = await call({ dry_run: true });
  const text = t("targets.retrieveText", { name: point.vm_name, time: moment(point.taken_unix_ms), bytes: bytes(estimate?.received_bytes) });
  await dialog({ title: t("targets.retrieve"), text, yes: t("targets.retrieve"), submit: call });
}

function deleteCopies(/** @type {Api.Target} */ target, /** @type {Api.OffsitePoint[]} */ points) {
  const submit = () => askingAboutRisk((force) => ask("POST", `${targetPath(target.name)}/points/delete`, { point_ids: points.map((point) => point.point_id), force }));
  const last = points.filter((point) => !point.in_fabric).length;
  return confirm({ title: t("targets.deleteTitle", { n: points.length }), text: t("targets.deleteText", { n: last }), name: target.name, yes: t("delete"), submit });
}

const copyCount = (/** @type {Api.Target} */ target) => sum(target.repositories, "points");

function copies(/** @type {Api.Target} */ target, /** @type {Api.OffsitePointList} */ { points, next }, /** @type {typeof PARAMETERS.target} */ parameters) {
  const { vm } = parameters;
  const use = (point) => (point.in_fabric ? restoreLink(point.vm, point.point_id) : may("restore-operator") && change(t("targets.retrieve"), () => retrieve(target, point)));
  /** @type {Column<Api.OffsitePoint>[]} */
  const columns = [
    { title: t("workload"), main: true, sort: (point) => point.vm_name, cell: (point) => h("span", { class: "name" }, point.vm_name) },
    { title: t("targets.taken"), sort: (point) => point.taken_unix_ms, cell: (point) => moment(point.taken_unix_ms) },
    { title: t("state"), cell: (point) => [state(point), point.suspicion && [" ", badge("warn", t("targets.suspect"))], point.hold && ` · ${t("targets.held")}`, point.disk_label && ` · ${point.disk_label}`, !point.in_fabric && ` · ${t("targets.onlyHere")}`] },
    target.immutable_for_ms > 0 && { title: t("targets.lockedUntil"), cell: (point) => until(point.immutable_until_unix_ms) },
    { title: t("targets.size"), number: true, sort: (point) => point.stored_bytes, cell: (point) => bytes(point.stored_bytes) },
    { title: "", cell: use },
  ];
  const options = {
    label: t("targets.copies"),
    key: (point) => `${point.repository} ${point.point_id}`,
    name: (point) => `${point.vm_name} ${moment(point.taken_unix_ms)}`,
    actions: may("admin") && ((chosen) => change(t("delete"), () => deleteCopies(target, chosen))),
  };
  const find = (event) => {
    event.preventDefault();
    location.hash = address("target", { target: target.name, vm: event.target.vm.value.trim() });
  };
  const search = h("form", { class: "inline", onsubmit: find }, h("input", { type: "search", name: "vm", value: vm, placeholder: t("workload"), "aria-label": t("workload") }), h("button", { type: "submit" }, t("targets.find")));
  const title = [h("h2", null, t("targets.copies")), copyCount(target) > 0 && search];

  if (copyCount(target) > MAX_LOADED_COPIES) {
    const turn = (text, after) => h("a", { class: "button", href: address("target", { target: target.name, vm, after }) }, text);
    return [
      title,
      h("p", { class: "quiet" }, t("targets.paged", { n: copyCount(target) })),
      points.length ? table(columns, points.toSorted((a, b) => a.vm.localeCompare(b.vm) || b.taken_unix_ms - a.taken_unix_ms), options) : h("p", { class: "quiet" }, t("noRows")),
      h("p", { class: "buttons" }, parameters.after && turn(t("targets.firstPage"), ""), next && turn(t("next"), next)),
    ];
  }

  // A base backup takes its log along, so that is listed only on request.
  const found = points.filter((point) => (vm || point.state === "damaged" || !point.vm_name.endsWith(".wal")) && point.vm_name.toLowerCase().includes(vm.toLowerCase()));
  return [
    title,
    found.length ? table(columns, found.slice(-MAX_ROWS).reverse(), options) : h("p", { class: "quiet" }, t(points.length ? "noRows" : "targets.noCopies")),
    found.length > MAX_ROWS && h("p", { class: "quiet" }, t("targets.newestOf", { shown: MAX_ROWS, n: found.length })),
  ];
}

async function remove(/** @type {Api.Target} */ { name }) {
  const content = await previewLoss({ remove_target: name });
  if (await confirm({ title: t("targets.removeTitle", { name }), text: t("targets.removeText"), content, name, yes: t("targets.remove"), submit: () => ask("DELETE", targetPath(name)) })) location.hash = "#/targets";
}

function operations(/** @type {Api.Target} */ target) {
  const path = targetPath(target.name);
  const run = (text, body) => change(text, () => ask("POST", `${path}/run`, body).then(() => say(t("targets.requested"))));
  return [
    may("operator") && [action(t("targets.test"), () => ask("POST", `${path}/test`), { done: probeResult }), run(t("targets.copyNow"), { copy: true }), run(t("targets.verifyNow"), { verify_percent: 0 })],
    may("admin") && [change(t("edit"), () => editTarget(target)), action(t("targets.remove"), () => remove(target))],
  ];
}

let poll = null;

/** The progress of a target's jobs has no events. */
function followJobs(/** @type {Api.Target} */ { jobs, policies: all, retrievals, maintenance_requested: maintains, verification_requested: verifies }) {
  const page = location.hash;
  const isBusy = jobs.length > 0 || sum(all, "due_points") > 0 || maintains || verifies || retrievals.some((one) => one.state === "running");
  clearTimeout(poll);
  if (isBusy) poll = setTimeout(() => location.hash === page && !document.hidden && frame.reload(), POLL_INTERVAL);
}

export const target = definePage("target", {
  topics: ["targets", "alarms", "points"],
  async load({ target: name, vm, after }) {
    const [found, { alarms }] = await Promise.all([ask("GET", targetPath(name)), ask("GET", "/alarms")]);
    const page = { vm, limit: vm ? MAX_ROWS_OF_VM : MAX_ROWS, after };
    const listed = await ask("GET", `${targetPath(name)}/points${query(copyCount(found) > MAX_LOADED_COPIES ? page : {})}`);
    followJobs(found);
    return { target: found, listed, alarms: alarms.filter((alarm) => alarm.object === `target/${name}`) };
  },
  render: ({ target: shown, listed, alarms }, parameters) => [
    pageTitle(shown.name, operations(shown)),
    alarms.length ? alarms.map(({ what, next, remedies }) => problem({ level: "bad", what, next, remedies })) : shown.failure && problem({ level: "bad", what: shown.failure }),
    lossWarnings(shown.copy_loss),
    facts([
      [t("state"), state(shown)],
      [word("targets.kind", shown.kind), h("code", { class: "names" }, shown.url)],
      shown.node && [t("targets.node"), shown.node],
      [t("targets.immutable"), shown.immutable_for_ms ? duration(shown.immutable_for_ms) : t("targets.notLocked")],
      shown.bandwidth.length > 0 && [t("targets.limit"), shown.bandwidth.join("; ")],
      shown.usage && [t("targets.traffic"), t("targets.trafficSoFar", { sent: bytes(shown.usage.sent_bytes), received: bytes(shown.usage.received_bytes) })],
    ]),
    repositories(shown),
    activity(shown),
    policies(shown),
    copies(shown, listed, parameters),
  ],
});
