// The dialog of an operation on standbys. It begins what its plan shows.

import { ask } from "./api.js";
import { dialog } from "./dialog.js";
import { fill, h } from "./dom.js";
import { check, choice, text } from "./form.js";
import { livePlan } from "./live-plan.js";
import { badge, failure, field, folded, option, prose } from "./parts.js";
import { loadPoints, pointSelect } from "./point-choice.js";
import { pointLabel } from "./point-parts.js";
import { infectedChoice } from "./restore-risks.js";
import { t, word } from "./texts.js";
import "./texts/standby-options.js";
import "./texts/standbys.js";

export const ROUTINE = ["test", "update", "verify"];
const PLANNED = ["planned_failover", "failback"];
const SHUT_DOWN = ["planned_failover", "failback", "undo"];
const LEVELS = { obstacle: "bad", warning: "warn", replace: "warn" };
const FIRST_KINDS = ["obstacle", "warning", "host", "point", "power", "data", "downtime"];

/** Of several VMs, only what a decision needs is unfolded. `points` have the marks of doubt. */
function planOf(/** @type {Api.StandbyPlan} */ plan, { operation, points, isAlone }) {
  const point = points.find((known) => known.point_id === plan.point_id) ?? {
    point_id: plan.point_id,
    taken_unix_ms: plan.point_taken_unix_ms,
  };
  const power = !plan.starts_vm ? "unchanged" : operation === "test" ? "tested" : "started";
  const named = (item) => (item.kind === "point" && point.taken_unix_ms ? { ...item, text: pointLabel(point) } : item);
  const items = plan.items.map(named);
  if (plan.is_attempted) items.push({ kind: "power", text: word("standbyPower", power) });

  const label = (kind) => {
    const title = word("standbyPlan", kind);
    return LEVELS[kind] ? badge(LEVELS[kind], title) : h("strong", null, title);
  };
  const row = (item) => h("li", null, h("span", null, label(item.kind), " ", prose(item.text)));
  const list = (some) => h("ul", { class: "rows effects", tabindex: 0 }, some.map(row));
  const first = FIRST_KINDS.flatMap((kind) => items.filter((item) => item.kind === kind));
  const rest = items.filter((item) => !first.includes(item));

  if (isAlone) return [h("h3", null, plan.name), list([...first, ...rest])];
  const name = h("strong", null, plan.name);
  return [rest.length > 0 ? folded(name, list(rest)) : name, list(first)];
}

/** What the obstacles mean for the operation as a whole. */
function verdictOf(/** @type {Api.StandbyPlans} */ { plans, is_blocked: isBlocked }) {
  const hindered = plans.filter((plan) => !plan.is_possible);
  const leftOut = hindered.filter((plan) => !plan.is_attempted);
  const attempted = hindered.filter((plan) => plan.is_attempted);
  const named = (some) => ({ names: some.map((plan) => plan.name).join(", ") });
  const line = (level, sentence) => h("p", null, badge(level, sentence));

  if (isBlocked) return plans.length > 1 && line("bad", t("standby.blocked", named(hindered)));
  return [
    plans.length > 1 && leftOut.length > 0 && line("bad", t("standby.leftOut", named(leftOut))),
    attempted.length > 0 && line("warn", t("standby.attempted", named(attempted))),
  ];
}

function standbyOf(vm) {
  return ask("GET", `/vms/${encodeURIComponent(vm)}/standby`);
}

/** At first no point is chosen, which leaves the choice to the coordinator. */
async function pointChoice(vm) {
  const { points, lastClean } = await loadPoints(vm);
  const select = pointSelect(points, "", lastClean);
  select.prepend(h("option", { value: "" }, t("standby.noPoint")));
  Object.assign(select, { value: "", required: false });
  return { points, select, element: field(t("standby.point"), select), read: () => select.value };
}

async function hostChoice() {
  const { hosts } = await ask("GET", "/hosts");
  const names = hosts.filter(({ features }) => features.includes("standbys")).map(({ name }) => [name, name]);
  return choice("to_host", t("standby.toHost"), "", [["", t("none")], ...names]);
}

/** A box with the short name of its option, which obstacles quote. */
function consent(name, label, hint) {
  const box = h("input", { type: "checkbox", name });
  return { box, element: h("div", { hidden: true }, option(box, label, hint)) };
}

/** Shows the plan of an operation, and begins it. `selection` has `vms` or `group`. */
export async function operate(operation, name, selection) {
  const isUnplanned = operation === "unplanned_failover";
  const vm = isUnplanned && selection.vms?.[0].vm;
  const point = vm ? await pointChoice(vm) : null;
  // A standby that has taken over is shut down for another point.
  const shutsDown = SHUT_DOWN.includes(operation) || (vm && (await standbyOf(vm)).active_vm);
  const host = operation === "failback" ? await hostChoice() : null;
  const before = text("before", t("standby.before"), "", { type: "datetime-local" });
  const turnOff = check("turn_off", t("option.turn-off"));
  const partial = check("partial", t("option.partial"));
  const force = consent("force", t("option.force"), t("standby.force"));
  const acceptLoss = consent("accept_loss", t("option.accept-loss"), t("standby.acceptLoss"));
  const infected = infectedChoice(point?.select);
  const lastClean = check("last_clean", t("option.last-clean"));
  const isOff = consent("is_off", t("standby.isOff"), t("standby.isOffHint"));
  force.element.hidden = !isUnplanned && operation !== "remove";

  const read = () => ({
    ...selection,
    vms: selection.vms?.map((wanted) => ({ ...wanted, point_id: point?.read() })),
    operation,
    partial: partial.read() || !PLANNED.includes(operation),
    turn_off: turnOff.read(),
    force: force.box.checked,
    accept_loss: acceptLoss.box.checked,
    accept_infected: infected.box.checked,
    last_clean: lastClean.read(),
    to_host: host?.read(),
    before_unix_ms: Date.parse(before.read()) || 0,
  });

  const plan = h("div", { "aria-live": "polite" }, t("standby.planning"));
  const updateButton = () => plan.dispatchEvent(new Event("input", { bubbles: true }));
  const showPlans = (/** @type {Api.StandbyPlans} */ answer) => {
    const { plans } = answer;
    // Some obstacles of an undo come from hosts, which do not say what settles them.
    const settling = (one) => one.option ?? (operation === "undo" ? ["force", "accept_loss"] : []);
    const keys = plans.filter((one) => !one.is_possible).flatMap(settling);
    // A box appears when it settles an obstacle, and then stays.
    for (const { box, element } of [force, acceptLoss]) element.hidden &&= !keys.includes(box.name);
    infected.label.hidden &&= !keys.includes(infected.box.name);
    isOff.element.hidden = force.box.checked || !plans.some((one) => one.original_may_run);

    const context = { operation, points: point?.points ?? [], isAlone: plans.length === 1 };
    const needsPoint = !point && keys.includes("point_id") && h("p", null, t("standby.needsPoint"));
    fill(
      plan,
      plans.map((one) => planOf(one, context)),
      verdictOf(answer),
      needsPoint,
    );
  };
  const live = livePlan({
    read,
    preview: (request) => ask("POST", "/standbys/plan", request),
    show({ answer, error }) {
      if (answer) showPlans(answer);
      else fill(plan, failure(error));
      if (!answer?.plans.every((one) => one.is_possible)) plan.append(live.checkAgain());
      updateButton();
    },
  });
  const replan = () => {
    fill(plan, t("standby.planning"));
    live.replan();
    updateButton();
  };
  const isBlocked = () => {
    const answer = live.answer();
    if (!answer || answer.is_blocked || !answer.plans.some((one) => one.is_attempted)) return true;
    return !isOff.element.hidden && !isOff.box.checked;
  };
  live.replan();

  const choices = h(
    "div",
    { class: "more", onchange: replan },
    point?.element,
    isUnplanned && !point && lastClean.element,
    isUnplanned && before.element,
    host?.element,
    selection.group && PLANNED.includes(operation) && partial.element,
    shutsDown && turnOff.element,
    force.element,
    acceptLoss.element,
    infected.label,
  );
  const yes = word("standbyAction", operation);
  const begin = (request, answer) => ask("POST", "/standbys/operations", request, answer);
  const begun = await dialog({
    title: `${yes}: ${name}`,
    text: word("standbyEffect", operation),
    content: [choices, plan, isOff.element],
    yes,
    wide: true,
    isBlocked,
    submit: () => live.confirm(begin),
    ...(!ROUTINE.includes(operation) && { kind: "danger", name }),
  });

  const reasons = (begun?.skipped ?? []).map((one) => h("p", null, prose(one.reason)));
  if (reasons.length > 0) await dialog({ title: t("standby.skipped"), content: reasons });
  return begun;
}

export async function failOver(vm) {
  const standby = await standbyOf(vm);
  return operate("unplanned_failover", standby.name, { vms: [{ vm: standby.vm }] });
}
