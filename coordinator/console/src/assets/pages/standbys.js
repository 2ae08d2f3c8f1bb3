// Standby VMs, their policies, and failovers.

import { ask } from "../api.js";
import { dialog } from "../dialog.js";
import { h } from "../dom.js";
import { duration } from "../format.js";
import { action, badge, empty, may, option, pageTitle, problem, prose, vmName, when } from "../parts.js";
import { address, definePage, frame } from "../routes.js";
import { ROUTINE, operate } from "../standby-operation.js";
import { editPolicy, removePolicy } from "../standby-policy.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t, word } from "../texts.js";
import "../texts/standbys.js";

const FAILOVERS = ["planned_failover", "unplanned_failover"];
const ENDS = ["failback", "undo", "commit"];

const change = (label, run, kind = "") => action(label, () => run().then(() => frame.reload()), { kind });

async function chooseOperation(operations, name, selection) {
  const radios = operations.map((value, n) => h("input", { type: "radio", name: "operation", value, checked: n === 0 }));
  const content = radios.map((radio) => option(radio, word("standbyAction", radio.value), word("standbyEffect", radio.value)));
  const chosen = await dialog({ title: name, content, yes: t("standby.continue"), submit: () => radios.find((radio) => radio.checked).value });
  return chosen && operate(chosen, name, selection);
}

const actions = (operations, name, selection) => may("restore-operator") && operations.length > 0 && change(t("standby.actions"), () => chooseOperation(operations, name, selection));

function operationsOf(/** @type {Api.Standby} */ { state, active_vm: active, host }) {
  if (state === "permanent" || !host) return [];
  if (active) return [...ENDS, "unplanned_failover"];
  if (state === "interrupted") return [...FAILOVERS, "undo"];
  return state === "changed" ? ["verify", "resync", "unplanned_failover", "remove"] : [...ROUTINE, ...FAILOVERS, "remove"];
}

const jobLink = (job, text) => (job ? h("a", { href: address("job", { job }) }, text) : text);

function stateOf(/** @type {Api.Standby} */ { state, problem: what, progress, missing_disks: n, last_operation: last }) {
  const sound = state === "ready" && n === 0 ? "good" : "warn";
  const notes = [n > 0 && t("standby.lacks", { n }), progress ? jobLink(progress.job_id, progress.step) : last?.failure && [jobLink(last.job_id, word("standbyAction", last.operation)), ", ", when(last.ended_unix_ms), `: ${t("state.failed")} ${last.failure}`], ...(last?.warnings ?? [])];
  return [badge(what ? "bad" : sound, word("standbyState", state)), notes.map((note) => note && h("small", { class: "quiet next" }, [note].flat().map(prose)))];
}

function testOf(/** @type {Api.Standby} */ { last_test: test }) {
  return test && [when(test.ended_unix_ms), h("small", { class: "quiet next" }, test.failure ? [jobLink(test.job_id, word("standbyState", "test-failed")), " ", prose(test.failure)] : duration((test.started_unix_ms || test.ended_unix_ms) - test.began_unix_ms)), test.warnings.map((note) => h("small", { class: "quiet next" }, prose(note)))];
}

function policyTable(/** @type {Api.GroupStandbyPolicy[]} */ policies, /** @type {Api.Standby[]} */ all) {
  // Only a single VM that has taken over can choose another point.
  const applies = (one, operation) => operationsOf(one).includes(operation) && !(one.state === "failed-over" && FAILOVERS.includes(operation));
  const offered = (group) => ["test", ...FAILOVERS, ...ENDS].filter((operation) => all.some((one) => one.group === group && applies(one, operation)));
  const edits = (one) => may("admin") && [change(t("edit"), () => editPolicy(one.group)), change(t("standby.disable"), () => removePolicy(one.group))];
  /** @type {Column<Api.GroupStandbyPolicy>[]} */
  const columns = [
    { title: t("group"), main: true, cell: (one) => one.group },
    { title: t("hosts"), text: true, cell: (one) => one.policy.hosts.join(", ") },
    { title: "", cell: (one) => h("span", { class: "buttons" }, actions(offered(one.group), one.group, { group: one.group }), edits(one)) },
  ];
  return [h("h2", null, t("standby.policies")), table(columns, policies, { label: t("standby.policies"), key: (one) => one.group })];
}

export const standbys = definePage("standbys", {
  topics: ["standbys", "vms", "hosts", "alarms"],
  load: () => ask("GET", "/standbys"),
  render({ standbys: all, policies, uncovered = [] }) {
    /** @type {Column<Api.Standby>[]} */
    const columns = [
      { title: t("name"), main: true, cell: (one) => vmName(one.active_vm ?? one.vm, one.name) },
      { title: t("host"), cell: (one) => one.host },
      { title: t("state"), text: true, cell: stateOf },
      { title: t("standby.dataFrom"), cell: (one) => [one.taken_unix_ms > 0 && when(one.taken_unix_ms), one.lag_ms > 0 && h("small", { class: "quiet next" }, t("standby.lag", { time: duration(one.lag_ms) }))] },
      { title: t("standby.lastTest"), text: true, cell: testOf },
      { title: "", cell: (one) => actions(operationsOf(one), one.name, { vms: [{ vm: one.vm }] }) },
    ];
    return [
      pageTitle(t("standbys"), may("admin") && change(t("standby.add"), () => editPolicy(), "primary")),
      all.map((one) => one.problem && problem({ level: "bad", what: `${one.name}: ${one.problem}`, next: one.remedy, actions: [] })),
      all.length > 0 ? table(columns, all, { label: t("standbys"), key: (one) => one.vm }) : empty(t("standby.none"), t("standby.noneText")),
      uncovered.length > 0 && [h("h2", null, t("standby.uncovered")), h("ul", { class: "rows" }, uncovered.map((one) => h("li", null, h("span", null, h("strong", null, one.name), ": ", prose(one.reason)))))],
      policies.length > 0 && policyTable(policies, all),
    ];
  },
});
