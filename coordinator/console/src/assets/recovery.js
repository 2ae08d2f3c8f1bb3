// Could we recover? The newest point, the newest off-site copy, its lock, and the last proven restore.
import { h } from "./dom.js";
import { date, duration } from "./format.js";
import { badge, when } from "./parts.js";
import { t, word } from "./texts.js";
import "./texts/recovery.js";

/** Each fact with its key in a VM's `recovery`, and that of its objective. */
export const FACTS = [
  { name: "point", key: "point_unix_ms", objective: "max_point_age_ms" },
  { name: "copy", key: "copy_unix_ms", objective: "max_copy_age_ms" },
  { name: "immutability", key: "immutable_until_unix_ms", objective: "min_immutability_ms" },
  { name: "restore", key: "restored_unix_ms", objective: "max_restore_age_ms" },
];

/** Stored reports may state no objectives. */
function applies(/** @type {Api.RecoveryStatus} */ recovery, name) {
  return !recovery?.objectives?.length || recovery.objectives.includes(name);
}

function value(/** @type {Api.RecoveryStatus} */ recovery, { name, key }, time = when) {
  if (!applies(recovery, name)) return null;
  const at = recovery?.[key];
  const shown = at ? (name === "immutability" ? date(at) : time(at)) : h("span", { class: "quiet" }, word("lacks", name));
  return recovery?.missed.includes(name) ? h("span", { title: t("recovery.missed") }, badge("warn", shown)) : shown;
}

function tiles(content, facts = FACTS) {
  return h("dl", { class: "recovery" }, facts.map((fact) => h("div", { class: "card", "data-fact": fact.name }, content(fact))));
}

/** The columns for a table of VMs. `time` shows a time of the past. */
export function recoveryColumns(time = undefined) {
  return FACTS.map((fact) => ({ title: word("readiness", fact.name), cell: (vm) => value(vm.recovery, fact, time) }));
}

export function vmRecovery(/** @type {Api.Vm} */ { recovery }) {
  const note = ({ name }) => [name === "copy" && recovery?.copy_target, recovery?.missed.includes(name) && t("recovery.missed")].filter(Boolean).join(" · ");
  return tiles((fact) => [h("dt", null, word("readiness", fact.name)), h("dd", null, h("strong", null, value(recovery, fact)), h("small", { class: "quiet next" }, note(fact)))], FACTS.filter(({ name, key }) => applies(recovery, name) && (name !== "immutability" || recovery?.[key] || recovery?.missed.includes(name))));
}

export function fabricRecovery(/** @type {Api.RecoverySummary} */ summary) {
  if (!summary?.vms) return null;
  return tiles(({ name }) => {
    const { vms, earliest_unix_ms: at, missed, exempt } = summary[name];
    const worst = name === "immutability" ? t("recovery.atLeast", { day: date(at) }) : [t("recovery.oldest"), " ", when(at)];
    const details = [vms > 0 && h("small", { class: "quiet next" }, worst), missed > 0 && h("a", { class: "next", href: "#/alarms" }, badge("warn", t("recovery.missedBy", { n: missed })))];
    return [h("dt", null, word("coverage", name)), h("dd", null, h("strong", null, t("recovery.share", { n: vms, of: summary.vms - exempt })), details)];
  }, FACTS.filter(({ name }) => name !== "immutability" || summary[name].vms + summary[name].missed > 0));
}

export function describeObjectives(/** @type {Api.RecoveryObjectives} */ objectives) {
  const set = FACTS.filter(({ objective }) => objectives?.[objective] > 0);
  return set.map(({ name, objective }) => `${word("objective", name)} ${duration(objectives[objective])}`).join("; ") || t("none");
}
