// A new group, or changes of one. What it would lead to is shown while a person types, and nothing is done before they save.

import { ask } from "../api.js";
import { fill, h } from "../dom.js";
import { check, choice, lines, number, numbers, request, text } from "../form.js";
import { PERIODS, failure, may, say } from "../parts.js";
import { t, word } from "../texts.js";
import { effect, groupPage } from "./groups.js";

const DAY = 86400000;
/** Patterns that choose virtual machines, by their names in the API. The first ones are always in view. */
const PATTERNS = [
  { name: "name_patterns", placeholder: "*" },
  { name: "except_patterns", placeholder: "*-test" },
  { name: "host_patterns", placeholder: "hv1*", more: true },
  { name: "cluster_patterns", placeholder: "cluster-a", more: true },
  { name: "label_patterns", placeholder: "backup=gold", more: true },
  { name: "folder_patterns", placeholder: "C:\\ClusterStorage\\Volume1", more: true },
  { name: "cluster_group_patterns", placeholder: "SQL *", more: true },
  { name: "except_label_patterns", placeholder: "backup=none", more: true },
];
const LEVELS = ["crash", "file system", "application", "saved state"];
const SWITCHES = ["skip_page_files", "require_all_disks", "accept_incomplete", "truncate_logs", "no_quiesce", "allow_offline", "no_change_tracking", "keep_guardians"];
const EXAMPLES = ["daily at 22:00", "weekdays at 12:00,20:00", "every 4h", "monthly on last fri at 23:00", "full sun at 02:00"];

const NEW = {
  name: "", remarks: "", order: 0, name_patterns: ["*"], except_patterns: [], host_patterns: [], cluster_patterns: [],
  schedule: { rules: ["daily at 22:00"], hours: [], blackouts: [] },
  keep: { last: 0, hourly: 0, daily: 14, weekly: 0, monthly: 12, quarterly: 0, yearly: 0, cycles: 0 },
  policy: { minimum: "crash" },
};

/** An interval as a rule, as "every 4h". */
function everyRule(milliseconds) {
  const units = [["h", 3600000], ["m", 60000], ["s", 1000]];
  const [unit, length] = units.find(([, size]) => milliseconds % size === 0) ?? ["ms", 1];
  return `every ${milliseconds / length}${unit}`;
}

function rulesOf(group) {
  return group.schedule?.rules ?? (group.policy?.every_ms ? [everyRule(group.policy.every_ms)] : []);
}

/** Virtual machines that the group lists itself: the request has who came and who went. */
function listed(vms) {
  const known = new Map(vms.map((vm) => [vm.name, vm.vm]));
  const names = lines("vms", t("field.vms"), [...known.keys()], { hint: t("hint.vms") });
  const came = { path: "add_vms", first: "[]", read: () => names.read().filter((name) => !known.has(name)) };
  const went = { path: "remove_vms", first: "[]", read: () => [...known.keys()].filter((name) => !names.read().includes(name)).map((name) => known.get(name)) };
  return { element: names.element, parts: [came, went] };
}

export const groupForm = {
  load: ({ group }) => (group ? ask("GET", `/groups/${encodeURIComponent(group)}`) : Promise.resolve({ group: NEW, listed: [] })),
  render({ group, listed: vms }, { group: wanted }) {
    const isNew = !wanted;
    const title = h("h1", null, isNew ? t("newGroup") : t("changeGroup", { name: group.name }));
    if (!may("admin")) return [title, h("p", null, t("notAllowed"))];

    const name = text("name", t("name"), group.name, { required: true, maxlength: 100 });
    const remarks = text("remarks", t("remarks"), group.remarks, { maxlength: 1000 });
    const patterns = PATTERNS.map((one) => ({ ...one, ...lines(one.name, t(`field.${one.name}`), group[one.name], { placeholder: one.placeholder }) }));
    const byName = listed(vms);
    const take = check("move", t("field.move"));
    const order = number("order", t("field.order"), group.order, { hint: t("hint.order") });

    const rules = lines("schedule.rules", t("runs"), rulesOf(group), { hint: t("hint.rules") });
    const example = (rule) => h("button", { type: "button", class: "id", onclick: () => {
      rules.input.value = [...rules.read(), rule].join("\n");
      rules.input.dispatchEvent(new Event("input", { bubbles: true }));
    } }, rule);
    const zone = text("schedule.zone", t("field.zone"), isNew ? Intl.DateTimeFormat().resolvedOptions().timeZone : group.zone || group.schedule?.zone || "UTC", { list: "zones" });
    const zones = h("datalist", { id: "zones" }, (Intl.supportedValuesOf?.("timeZone") ?? []).map((value) => h("option", { value })));
    const hours = lines("schedule.hours", t("field.hours"), group.schedule?.hours, { placeholder: "mon-fri 20:00-06:00" });
    const blackouts = lines("schedule.blackouts", t("field.blackouts"), group.schedule?.blackouts, { placeholder: "12-24..01-01" });
    const firstFull = lines("schedule.first_full_hours", t("field.first_full_hours"), group.schedule?.first_full_hours, { placeholder: "sat,sun" });
    const stops = check("schedule.stop_at_end", t("field.stop_at_end"), group.schedule?.stop_at_end);

    const keep = numbers("keep", PERIODS, group.keep, (period) => t(`keep.${period}`));
    const policy = group.policy ?? {};
    const minimum = choice("policy.minimum", t("minimum"), policy.minimum, LEVELS.map((level) => [level, word("level", level)]), { hint: t("hint.minimum") });
    const prove = number("policy.prove.every_ms", t("field.prove"), policy.prove?.every_ms, { unit: DAY, hint: t("hint.prove") });
    const switches = SWITCHES.map((one) => check(`policy.${one}`, t(`field.${one}`), policy[one]));
    const before = text("policy.before_command", t("field.before"), policy.before_command, { hint: t("hint.command") });
    const after = text("policy.after_command", t("field.after"), policy.after_command);
    const fields = [name, remarks, ...patterns, ...byName.parts, take, order, rules, zone, hours, firstFull, stops, blackouts, keep, minimum, prove, ...switches, before, after];

    const outcome = h("section", { class: "plan", "aria-live": "polite" });
    const refused = h("div", { class: "refused" });
    const save = h("button", { type: "submit", class: "primary" }, t("save"));
    let asked = 0;
    const think = async () => {
      const number = (asked += 1);
      let content;
      try {
        content = effect(await ask("POST", "/groups/preview", { ...request(fields, isNew), group: wanted ?? "" }));
      } catch (error) {
        content = failure(error);
      }
      if (number === asked) fill(outcome, h("h2", null, t("outcome")), content);
    };
    let waiting;
    const changed = () => {
      refused.replaceChildren();
      clearTimeout(waiting);
      waiting = setTimeout(think, 400);
    };
    const submit = async (event) => {
      event.preventDefault();
      save.disabled = true;
      try {
        const { group: saved, not_durable: why } = await ask(isNew ? "POST" : "PATCH", isNew ? "/groups" : `/groups/${encodeURIComponent(wanted)}`, request(fields, isNew));
        // The next page clears all notices first.
        if (why) addEventListener("hashchange", () => say(`${t("notDurable")} (${why})`), { once: true });
        location.hash = groupPage(saved);
      } catch (error) {
        refused.replaceChildren(failure(error));
      } finally {
        save.disabled = false;
      }
    };
    const set = (title, ...content) => h("fieldset", null, h("legend", null, title), content);
    const more = (title, ...content) => h("details", null, h("summary", null, title), h("div", { class: "more" }, content));
    const shown = (parts) => parts.map((one) => one.element);
    const form = h(
      "form",
      { class: "restore wide", onsubmit: submit, oninput: changed },
      h(
        "div",
        null,
        name.element,
        set(t("vms"), shown(patterns.filter((one) => !one.more)), more(t("moreChoice"), byName.element, take.element, shown(patterns.filter((one) => one.more)), order.element)),
        set(t("when"), rules.element, h("div", { class: "examples" }, EXAMPLES.map(example)), zone.element, zones, more(t("moreTimes"), hours.element, firstFull.element, stops.element, blackouts.element)),
        set(t("keepsTitle"), keep.element, h("small", { class: "quiet" }, t("hint.keep"))),
        more(t("options"), minimum.element, prove.element, shown(switches), before.element, after.element, remarks.element),
      ),
      h("div", { class: "beside" }, outcome, refused, h("p", { class: "buttons" }, save, h("a", { class: "button", href: isNew ? "#/groups" : groupPage(group) }, t("cancel")))),
    );
    think();
    return [title, form];
  },
};
