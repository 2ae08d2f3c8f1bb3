// Standby VMs, their policies, and failovers.

import { ask } from "../api.js";
import { confirm, dialog } from "../dialog.js";
import { fill, h } from "../dom.js";
import { check, choice, lines, text } from "../form.js";
import { duration } from "../format.js";
import { action, badge, empty, failure, field, folded, may, option, pageTitle, pointSelect, problem, prose, vmName, when } from "../parts.js";
import { quantity } from "../quantity.js";
import { definePage, frame } from "../routes.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t, word } from "../texts.js";
import "../texts/standbys.js";

const ROUTINE = ["test", "update", "verify"];
const FAILOVERS = ["planned_failover", "unplanned_failover"];
const ENDS = ["failback", "undo", "commit"];
const PLANNED = ["planned_failover", "failback"];
const SHUT_DOWN = ["planned_failover", "failback", "undo"];

const change = (label, run, kind = "") => action(label, () => run().then(() => frame.reload()), { kind });

/** Of several VMs, only obstacles, warnings, the downtime and what becomes of the data are unfolded. */
function planOf(/** @type {Api.StandbyPlan} */ { name, items }, isAlone) {
  const levels = { obstacle: "bad", warning: "warn", replace: "warn" };
  const label = (kind) => (levels[kind] ? badge(levels[kind], word("standbyPlan", kind)) : h("strong", null, word("standbyPlan", kind)));
  const list = (some) => h("ul", { class: "rows effects", tabindex: 0 }, some.map((item) => h("li", null, h("span", null, label(item.kind), " ", prose(item.text)))));
  const first = ["obstacle", "warning", "data", "downtime"].flatMap((kind) => items.filter((item) => item.kind === kind));
  const rest = items.filter((item) => !first.includes(item));
  if (isAlone) return [h("h3", null, name), list([...first, ...rest])];
  return [rest.length > 0 ? folded(h("strong", null, name), list(rest)) : h("strong", null, name), list(first)];
}

/** Chooses the recovery point of a failover; at first none, which leaves the choice to the coordinator. */
async function startPoint(vm) {
  const { points, safer_point_id: safer } = await ask("GET", `/vms/${encodeURIComponent(vm)}`);
  const select = pointSelect(points, safer);
  select.prepend(h("option", { value: "" }, t("standby.noPoint")));
  select.value = "";
  return { element: field(t("standby.point"), select), read: () => select.value };
}

/** Shows the plan of an operation, and begins it. Routine ones begin at once. */
async function operate(operation, name, selection) {
  const turnOff = check("turn_off", t("standby.turnOff"));
  const before = text("before", t("standby.before"), "", { type: "datetime-local" });
  const point = selection.vms && operation === "unplanned_failover" ? await startPoint(selection.vms[0].vm) : null;
  const force = check("force", t("standby.force"));
  const acceptLoss = check("accept_loss", t("standby.acceptLoss"));
  // Each appears when it settles an obstacle, and then stays.
  const consents = Object.entries({ point_id: point, force: operation === "undo" && force, accept_loss: acceptLoss }).flatMap(([key, part]) => (part ? [{ key, element: h("div", { hidden: true }, part.element) }] : []));
  const vms = () => selection.vms?.map((one) => ({ ...one, point_id: point?.read() }));
  const partial = check("partial", t("standby.partial"));
  const host = text("to_host", t("standby.toHost"), "");
  const request = () => ({ ...selection, vms: vms(), operation, partial: partial.read() || !PLANNED.includes(operation), turn_off: turnOff.read(), force: force.read(), accept_loss: acceptLoss.read(), to_host: host.read(), before_unix_ms: Date.parse(before.read()) || 0 });
  const plan = h("div", { "aria-live": "polite" });
  const verdict = h("div", { "aria-live": "polite" });
  let [asked, isBlocked] = [0, false];
  const showPlan = async () => {
    const own = ++asked;
    fill(plan, t("standby.planning"));
    const answer = await ask("POST", "/standbys/plan", request()).catch((error) => ({ error, plans: [], is_blocked: false }));
    if (own !== asked) return;
    const { plans } = answer;
    const names = plans.filter((one) => !one.is_possible).map((one) => one.name).join(", ");
    isBlocked = answer.is_blocked;
    // Some obstacles of an undo come from hosts, which do not say what settles them.
    const keys = plans.filter((one) => !one.is_possible).flatMap((one) => one.option ?? (operation === "undo" ? ["force", "accept_loss"] : []));
    for (const { key, element } of consents) element.hidden &&= !keys.includes(key);
    fill(plan, "error" in answer ? failure(answer.error) : plans.map((one) => planOf(one, plans.length === 1)));
    fill(verdict, names && plans.length > 1 && badge("bad", isBlocked ? t("standby.blocked", { names }) : t("standby.leftOut", { names })));
    plan.dispatchEvent(new Event("input", { bubbles: true }));
  };
  if ([...FAILOVERS, ...ENDS].includes(operation)) showPlan();
  const choices = h("div", { onchange: showPlan }, operation === "unplanned_failover" && [before.element, force.element], operation === "failback" && host.element, selection.group && PLANNED.includes(operation) && partial.element, consents.map(({ element }) => element));
  const [yes, submit] = [word("standbyAction", operation), () => ask("POST", "/standbys/operations", request())];
  const content = [choices, plan, verdict, SHUT_DOWN.includes(operation) && turnOff.element];
  const begun = await (ROUTINE.includes(operation) ? submit() : confirm({ title: `${yes}: ${name}`, text: word("standbyEffect", operation), content, yes, submit, name, isBlocked: () => isBlocked, wide: true }));
  if (begun?.skipped?.length) await dialog({ title: t("standby.skipped"), content: begun.skipped.map((one) => h("p", null, prose(one.reason))) });
  return begun;
}

export async function failOver(vm) {
  const { standbys: all } = await ask("GET", "/standbys");
  return operate("unplanned_failover", all.find((one) => one.vm === vm)?.name ?? vm, { vms: [{ vm }] });
}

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
  return state === "changed" ? ["verify", "resync"] : [...ROUTINE, ...FAILOVERS, "remove"];
}

function stateOf(/** @type {Api.Standby} */ { state, problem: what, progress, missing_disks: n, last_operation: last }) {
  const sound = state === "ready" && n === 0 ? "good" : "warn";
  const notes = [n > 0 && t("standby.lacks", { n }), progress ? progress.step : last?.failure && [`${word("standbyAction", last.operation)}, `, when(last.ended_unix_ms), `: ${t("state.failed")} ${last.failure}`], ...(last?.warnings ?? [])];
  return [badge(what ? "bad" : sound, word("standbyState", state)), notes.map((note) => note && h("small", { class: "quiet next" }, [note].flat().map(prose)))];
}

function testOf(/** @type {Api.Standby} */ { last_test: test }) {
  return test && [when(test.ended_unix_ms), h("small", { class: "quiet next" }, test.failure ? word("standbyState", "test-failed") : duration((test.started_unix_ms || test.ended_unix_ms) - test.began_unix_ms)), test.warnings.map((note) => h("small", { class: "quiet next" }, prose(note)))];
}

async function editPolicy(/** @type {Api.GroupStandbyPolicy} */ known, taken = []) {
  const [{ groups }, { hosts }] = await Promise.all([ask("GET", "/groups"), ask("GET", "/hosts")]);
  const names = known ? [known.group] : groups.map(({ name }) => name).filter((name) => !taken.includes(name));
  const group = choice("group", t("group"), names[0], names.map((name) => [name, name]));
  const policy = known?.policy ?? {};
  const boxes = hosts.filter(({ features }) => features.includes("standbys")).map(({ name }) => check(name, name, policy.hosts?.includes(name)));
  const pairs = (path, label) => lines(path, label, Object.entries(policy[path] ?? {}).map((pair) => pair.join("=")), { placeholder: t("standby.pair") });
  const read = (part) => Object.fromEntries(part.read().map((line) => [...line.split(/\s*=\s*(.*)/), ""]));
  const [switches, volumes] = [pairs("switches", t("standby.switches")), pairs("volumes", t("standby.volumes"))];
  const lag = quantity("max_lag_ms", t("standby.maxLag"), policy.max_lag_ms ?? 3_600_000, { unit: "min" });
  const tests = quantity("test_every_ms", t("standby.testEvery"), policy.test_every_ms, { unit: "h" });
  const order = lines("start_order", t("standby.startOrder"), policy.start_order ?? []);
  const network = text("test_network", t("standby.testNetwork"), policy.test_network ?? "");
  const chosen = () => boxes.filter((box) => box.read()).map((box) => box.path);
  return dialog({
    title: known?.group ?? t("standby.add"),
    content: [group.element, h("fieldset", null, h("legend", null, t("hosts")), boxes.map((box) => box.element)), [switches, volumes, order, lag, tests, network].map((part) => part.element)],
    yes: t("standby.save"),
    submit: () => ask("POST", `/groups/${encodeURIComponent(group.read())}/standby`, { hosts: chosen(), switches: read(switches), volumes: read(volumes), max_lag_ms: lag.read(), test_every_ms: tests.read(), start_order: order.read(), test_network: network.read() }),
  });
}

function policyTable(/** @type {Api.GroupStandbyPolicy[]} */ policies, /** @type {Api.Standby[]} */ all) {
  // Only a single VM that has taken over can choose another point.
  const applies = (one, operation) => operationsOf(one).includes(operation) && !(one.state === "failed-over" && FAILOVERS.includes(operation));
  const offered = (group) => ["test", ...FAILOVERS, ...ENDS].filter((operation) => all.some((one) => one.group === group && applies(one, operation)));
  const disable = (group) => confirm({ title: group, text: t("standby.disableText"), yes: t("standby.disable"), submit: () => ask("DELETE", `/groups/${encodeURIComponent(group)}/standby`) });
  const edits = (one) => may("admin") && [change(t("edit"), () => editPolicy(one)), change(t("standby.disable"), () => disable(one.group))];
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
      { title: t("standby.lastTest"), cell: testOf },
      { title: "", cell: (one) => actions(operationsOf(one), one.name, { vms: [{ vm: one.vm }] }) },
    ];
    return [
      pageTitle(t("standbys"), may("admin") && change(t("standby.add"), () => editPolicy(null, policies.map((one) => one.group)), "primary")),
      all.map((one) => one.problem && problem({ level: "bad", what: `${one.name}: ${one.problem}`, next: one.remedy, actions: [] })),
      all.length > 0 ? table(columns, all, { label: t("standbys"), key: (one) => one.vm }) : empty(t("standby.none"), t("standby.noneText")),
      uncovered.length > 0 && [h("h2", null, t("standby.uncovered")), h("ul", { class: "rows" }, uncovered.map((one) => h("li", null, h("span", null, h("strong", null, one.name), `: ${one.reason}`))))],
      policies.length > 0 && policyTable(policies, all),
    ];
  },
});
