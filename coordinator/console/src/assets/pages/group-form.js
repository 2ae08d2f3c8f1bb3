// A new group in four steps, or changes of one. What it would lead to is shown beside them, and nothing is done before it is saved.

import { ask, askToEdit } from "../api.js";
import { acceptsLoss, lossWarnings } from "../copy-loss.js";
import { fill, h } from "../dom.js";
import { check, choice, editableList, lines, number, part, rebase, request, text } from "../form.js";
import { effect, expiryWarning, groupPage } from "../group-parts.js";
import { groupPath } from "../group-path.js";
import { livePlan } from "../live-plan.js";
import { action, failure, folded, option, pageTitle, prose, say } from "../parts.js";
import { definePage } from "../routes.js";
import { policyFields } from "../policy-form.js";
import { acceptsQuantities, quantity } from "../quantity.js";
import { FACTS } from "../recovery.js";
import { PRESETS, retentionPicker } from "../retention-picker.js";
import { rulePicker, windowPicker, zoneOptions } from "../schedule-picker.js";
import { wizard } from "../steps.js";
import { t, word } from "../texts.js";
import "../texts/group-form.js";
import { vmTree } from "../vm-tree.js";

const HOUR = 3600000;
const TYPING_PAUSE_MS = 300;
const SECOND_OPERATOR = "OUT-C-0121";
/** The conditions of a rule, by their names in the API, each with an example. */
const CONDITIONS = {
  name_patterns: "prod-*",
  except_patterns: "*-test",
  cluster_patterns: "cluster-a",
  host_patterns: "hv1*",
  label_patterns: "backup=gold",
  except_label_patterns: "backup=none",
  folder_patterns: "C:\\ClusterStorage\\Volume1",
  cluster_group_patterns: "SQL *",
};

/** @typedef {Partial<Api.GroupDetails> & Api.HostList & Api.StoredRulesList & { ticked: string[], stored?: Api.GroupDetails, targets?: Api.Target[] }} GroupFormData */

export const groupForm = definePage("groupForm", {
  async load({ group, vm: chosen }) {
    if (group) return loadStored(group);

    const [found, { hosts }, { rules }] = await Promise.all([ask("GET", "/groups"), ask("GET", "/hosts"), ask("GET", "/scan-rules")]);
    const asked = await Promise.all(chosen.map((vm) => ask("GET", `/vms/${encodeURIComponent(vm)}`)));
    const ticked = asked.flatMap(({ vm }) => vm?.vm ?? []);
    // The first group protects everything, unless it is made for some VMs.
    const patterns = found.groups.length === 0 && ticked.length === 0 ? ["*"] : [];
    const fresh = /** @type {Api.GroupWithRetention} */ ({ name: "", name_patterns: patterns, zone: Intl.DateTimeFormat().resolvedOptions().timeZone, schedule: { rules: ["daily at 22:00"] }, keep: PRESETS.standard, policy: { minimum: "crash" } });
    const { targets } = await ask("GET", "/targets");
    return { group: fresh, listed: [], hosts, rules, ticked, targets: targets.filter((target) => target.pull_from.length === 0) };
  },
  render(data, { group: wanted }) {
    const { group } = data;
    const isNew = !wanted;
    const title = pageTitle(isNew ? t("newGroup") : t("changeGroup", { name: group.name }));
    return [title, form(data, isNew)];
  },
});

/** @returns {Promise<GroupFormData>} */
async function loadStored(group) {
  const [stored, { hosts }, { rules }] = await Promise.all([groupPath(group).then(askToEdit), ask("GET", "/hosts"), ask("GET", "/scan-rules")]);
  return { ...stored, stored, hosts, rules, ticked: stored.listed.map((vm) => vm.vm) };
}

function formSteps(/** @type {GroupFormData} */ data, copies = null) {
  return [memberStep(data), scheduleStep(data.group), retentionStep(data.group), optionStep(data, copies)];
}

function form(/** @type {GroupFormData} */ data, isNew) {
  const id = data.group.group_id ?? "";
  let { stored } = data;
  const copies = copyChoice(data.targets);
  const steps = formSteps(data, isNew && copies.element);
  const fields = steps.flatMap((step) => step.fields);

  const outcome = h("section", { class: "card plan", "aria-live": "polite" });
  const refused = h("div", { class: "refused" });
  const save = h("button", { type: "submit", class: "primary" }, t("save"));
  const describe = ({ answer = null, error = null }) => {
    if (error) return failure(error);
    return answer ? effect(answer, copies.read()) : h("p", { class: "quiet" }, t("form.chooseSome"));
  };
  const plan = livePlan({
    read: () => request(fields, isNew),
    preview: async (settings) => (isNew && steps[0].isEmpty() ? null : ask("POST", "/groups/preview", { ...settings, group: id })),
    show: (shown) => fill(outcome, h("h2", null, t("outcome")), describe(shown)),
  });

  const send = async (settings, /** @type {Api.GroupPreview} */ shown) => {
    const losses = lossWarnings(shown.copy_loss, { continued: copies.read(), members: shown.members });
    if (!(await acceptsLoss([...losses, expiryWarning(shown.retention)].filter(Boolean)))) return;

    const accepted = { ...settings, reduce_protection: true, long_lock: true };
    const saving = isNew ? ask("POST", "/groups", accepted, shown) : ask("PATCH", await groupPath(id), accepted, stored, shown);
    const { group, notice } = await savedGroup(saving, shown.group);
    leave(group, [notice, await copies.addPolicy(group)].filter(Boolean));
  };
  const takeInChanges = async () => {
    const now = await loadStored(id);
    rebase(fields, formSteps(now).flatMap((step) => step.fields));
    ({ stored } = now);
    plan.replan();
  };
  const submit = async (event) => {
    event.preventDefault();
    save.disabled = true;
    try {
      await plan.settled();
      if (await acceptsQuantities(fields)) await plan.confirm(send);
    } catch (error) {
      // If that fails too, the plan says why.
      if (error.isOutdated && !isNew) await takeInChanges().catch(() => null);
      fill(refused, failure(error));
    } finally {
      save.disabled = false;
    }
  };
  const changed = () => {
    fill(refused);
    plan.replan(TYPING_PAUSE_MS);
  };
  // Enter in an early step of a new group must not save it with steps that nobody has seen.
  const enter = (event) => !(isNew && event.key === "Enter" && event.target.matches("input") && save.closest("[hidden]"));

  plan.replan();
  return h("form", { class: "two-sides", onsubmit: submit, oninput: changed, onkeydown: enter }, h("div", null, wizard(steps, save, { always: !isNew }), refused), outcome);
}

/** A group is saved even if its retention has to wait for a second person. */
async function savedGroup(/** @type {Promise<Api.SavedGroup>} */ saving, /** @type {Api.GroupWithRetention} */ planned) {
  try {
    const { group, not_durable: why } = await saving;
    return { group, notice: why && `${t("notDurable")} (${why})` };
  } catch (error) {
    if (error.code !== SECOND_OPERATOR) throw error;
    const { group } = await ask("GET", await groupPath(planned.name));
    return { group: { ...group, keep: planned.keep }, notice: prose(error.message) };
  }
}

function leave(/** @type {Api.Group} */ group, notices) {
  // The next page clears all notices first.
  const tell = () => say(notices.map((notice) => h("span", { class: "next" }, notice)));
  if (notices.length > 0) addEventListener("hashchange", tell, { once: true });
  location.hash = groupPage(group);
}

function memberStep(/** @type {GroupFormData} */ { group, listed, hosts, ticked: first }) {
  const name = text("name", t("name"), group.name, { required: true, maxlength: 100 });
  const conditions = Object.keys(CONDITIONS).flatMap((key) => (group[key] ?? []).map((pattern) => [key, pattern]));
  const isAll = String(conditions) === "name_patterns,*";
  const start = isAll ? "all" : conditions.length > 0 ? "rule" : "tick";
  const modes = ["all", "tick", "rule"].map((value) => h("input", { type: "radio", name: "members", value, checked: value === start }));
  const mode = () => modes.find((radio) => radio.checked).value;

  const rule = editableList(start === "rule" ? conditions : [["name_patterns", ""]], conditionRow, { add: t("form.addCondition"), least: 1 });
  const chosen = () => ({ all: [["name_patterns", "*"]], rule: rule.read().filter(([, pattern]) => pattern), tick: [] })[mode()];
  const patterns = Object.keys(CONDITIONS).map((key) => part(key, null, () => chosen().flatMap(([of, pattern]) => (of === key ? [pattern] : []))));
  const ruleBox = h("div", null, rule.element, h("small", { class: "quiet" }, t("form.ruleHint")));

  let before = listed.map((vm) => vm.vm);
  const ticked = new Set(first);
  const remark = (vm) => vm.group_id && vm.group_id !== group.group_id && t("form.inGroup", { group: vm.group_name });
  const also = h("p", { class: "quiet" }, t("hint.vms"));
  const picker = vmTree(hosts, ticked, { remark });
  const tree = h("div", null, also, picker);
  const takeIn = ({ stored }) => {
    for (const vm of new Set(stored).symmetricDifference(new Set(before))) stored.includes(vm) ? ticked.add(vm) : ticked.delete(vm);
    before = stored;
    picker.update();
    show();
  };
  const added = () => (tree.hidden ? [] : [...ticked].filter((vm) => !before.includes(vm)));
  const byName = [
    { path: "add_vms", first: "[]", read: added, stored: before, rebase: takeIn },
    { path: "remove_vms", first: "[]", read: () => before.filter((vm) => !ticked.has(vm)) },
    { path: "move", first: "false", read: () => added().length > 0 },
  ];
  const isEmpty = () => chosen().length === 0 && (tree.hidden || ticked.size === 0);
  const show = () => {
    ruleBox.hidden = mode() !== "rule";
    also.hidden = mode() === "tick";
    tree.hidden = mode() !== "tick" && before.length === 0;
    modes[0].setCustomValidity(isEmpty() && !group.group_id ? t("form.chooseSome") : "");
  };
  show();
  const choices = h("div", { class: "choices", role: "radiogroup", "aria-label": t("members") }, modes.map((radio) => option(radio, word("members", radio.value), word("membersHint", radio.value))));
  return { title: t("vms"), fields: [name, ...patterns, ...byName], isEmpty, content: h("div", { class: "more", oninput: show }, name.element, choices, ruleBox, tree) };
}

function conditionRow([key, pattern] = ["except_patterns", ""]) {
  const value = h("input", { name: "pattern", "aria-label": t("form.pattern"), placeholder: CONDITIONS[key], autocomplete: "off", spellcheck: "false", value: pattern });
  const options = Object.keys(CONDITIONS).map((name) => h("option", { value: name, selected: name === key }, word("match", name)));
  const kind = h("select", { name: "condition", "aria-label": t("form.condition"), oninput: () => (value.placeholder = CONDITIONS[kind.value]) }, options);
  return { element: h("div", { class: "buttons" }, kind, value), read: () => [kind.value, value.value.trim()] };
}

/** An interval as a rule, as "every 4h". */
function everyRule(milliseconds) {
  /** @type {[string, number][]} */
  const units = [["h", HOUR], ["m", 60000], ["s", 1000]];
  const [unit, length] = units.find(([, size]) => milliseconds % size === 0) ?? ["ms", 1];
  return `every ${milliseconds / length}${unit}`;
}

function scheduleStep(/** @type {Api.GroupWithRetention} */ { schedule, policy, zone: own }) {
  const picked = (path, picker) => part(path, picker.element, picker.read);
  const rules = picked("schedule.rules", rulePicker(schedule?.rules ?? (policy?.every_ms ? [everyRule(policy.every_ms)] : [])));
  const current = own || schedule?.zone || "UTC";
  const zone = choice("schedule.zone", t("field.zone"), current, zoneOptions(current));
  const hours = picked("schedule.hours", windowPicker(schedule?.hours ?? [], t("form.addWindow")));
  const firstFull = picked("schedule.first_full_hours", windowPicker(schedule?.first_full_hours ?? [], t("form.addFirstFull")));
  const stops = check("schedule.stop_at_end", t("field.stop_at_end"), schedule?.stop_at_end);
  const blackouts = lines("schedule.blackouts", t("field.blackouts"), schedule?.blackouts, { placeholder: "12-24..01-01" });
  // Without a window, there is no end at which backups could stop.
  const followWindows = () => {
    const box = stops.element.querySelector("input");
    box.disabled = hours.read().length + firstFull.read().length === 0;
    box.checked &&= !box.disabled;
  };
  followWindows();
  const limits = folded(t("moreTimes"), h("strong", null, t("field.hours")), hours.element, stops.element, h("strong", null, t("field.first_full_hours")), firstFull.element, blackouts.element);
  limits.addEventListener("input", followWindows);
  return { title: t("form.schedule"), fields: [rules, zone, hours, firstFull, stops, blackouts], content: [rules.element, zone.element, limits] };
}

function retentionStep(/** @type {Api.GroupWithRetention} */ group) {
  const keep = retentionPicker(group.keep);
  const lock = quantity("lock_for_ms", t("form.lock"), group.lock_for_ms, { unit: "d", hint: t("form.lockHint") });
  return { title: t("keepsTitle"), fields: [keep, lock], content: [keep.element, lock.element] };
}

/** Offers a new group a copy policy. `addPolicy` gives a notice if it fails, because the group exists by then. */
function copyChoice(/** @type {Api.Target[]} */ targets = []) {
  const { element, read } = choice("target", t("form.copyTo"), "", [["", t("form.noCopies")], ...targets.map(({ name }) => [name, name])], { hint: t("form.copyHint") });
  const addPolicy = async ({ name, group_id: group, keep }) => {
    const target = targets.find((one) => one.name === read());
    // A fabric that pulls has its own retention.
    const add = () => ask("POST", "/copy-policies", { name: `${name}-${target.name}`, group, target: target.name, settings: target.kind === "reader" ? {} : { keep } });
    return target && add().then(() => null, (error) => t("form.noPolicy", { why: error.message }));
  };
  const newTarget = async () => {
    const { target } = await (await import("../target-forms.js")).addTarget();
    if (!target) return;
    targets.push(target);
    element.querySelector("select").append(h("option", { value: target.name, selected: true }, target.name));
    element.dispatchEvent(new Event("input", { bubbles: true }));
  };
  return { element: [element, h("p", null, action(t("form.addTarget"), newTarget))], read, addPolicy };
}

function scanChoice(/** @type {Api.StoredRules[]} */ rules, /** @type {string[]} */ chosen = []) {
  const boxes = rules.map(({ name }) => h("input", { type: "checkbox", name: "scan_rules", value: name, checked: chosen.includes(name) }));
  const list = boxes.length > 0 ? h("div", { class: "chips" }, boxes.map((box) => h("label", null, box, box.value))) : h("small", { class: "quiet" }, t("form.noRules"));
  const element = h("fieldset", null, h("legend", null, t("option.scan-with")), list);
  return part("scan_rules", element, () => boxes.filter((box) => box.checked).map((box) => box.value));
}

function optionStep(/** @type {GroupFormData} */ { group, hosts, rules }, copies) {
  const policy = group.policy ?? /** @type {Api.BackupPolicy} */ ({});
  const [minimum, ...others] = policyFields(policy);
  const common = [quantity("policy.prove.every_ms", t("field.prove"), policy.prove?.every_ms, { unit: "d", hint: t("hint.prove") }), check("policy.prove.after_backup", t("field.proveAfter"), policy.prove?.after_backup), scanChoice(rules, group.scan_rules), minimum, text("remarks", t("remarks"), group.remarks, { maxlength: 1000 })];
  const objectives = FACTS.map(({ name, objective }) => {
    const inHours = ["point", "copy"].includes(name);
    return quantity(`objectives.${objective}`, `${word("objective", name)} (${inHours ? t("form.hours") : t("form.days")})`, group.objectives?.[objective], { unit: inHours ? "h" : "d" });
  });
  // The stored host may have been removed.
  const testHosts = [...new Set([...hosts.map(({ name }) => name), policy.prove?.host])].filter(Boolean);
  const rare = [
    quantity("policy.bandwidth_limit", t("field.bandwidth_limit"), policy.bandwidth_limit, { unit: "MiB/s" }),
    ...others,
    choice("policy.prove.how", t("field.proveHow"), policy.prove?.how, ["boot", "disks"].map((one) => [one, word("proveHow", one)])),
    choice("policy.prove.host", t("field.proveHost"), policy.prove?.host ?? "", [["", t("form.ownHost")], ...testHosts.map((name) => [name, name])]),
    text("policy.prove.folder", t("field.proveFolder"), policy.prove?.folder),
    check("own_keys", t("field.own_keys"), group.own_keys),
    number("order", t("field.order"), group.order, { hint: t("hint.order") }),
  ];
  const shown = (fields) => fields.map((one) => one.element);
  const goals = folded(t("recovery.objectives"), h("p", { class: "quiet" }, t("hint.objectives")), shown(objectives));
  return { title: t("options"), fields: [...common, ...objectives, ...rare], content: [copies, shown(common), goals, folded(t("advanced"), shown(rare))] };
}
