// The plan of a restore, a rollback or a test restore, for one VM and for many.

import { fill, h } from "./dom.js";
import { bytes } from "./format.js";
import { badge, folded, problem, prose } from "./parts.js";
import { pointLabel } from "./point-parts.js";
import { obstacles, restoreEffects, restoreOutline } from "./restore-effects.js";
import { t, word } from "./texts.js";
import "./texts/restore.js";

const MAX_LISTED = 100;
const LEVELS = { restore: "busy", blocked: "bad" };

/** Why a list of points without a value has no plan. */
export function missingPoint(/** @type {HTMLSelectElement} */ point) {
  const isGone = point.selectedOptions[0]?.dataset.key === "missing";
  return new Error(isGone ? t("restore.choosePoint") : t("noCleanPoint"));
}

/** Names the point of a plan. */
export function pointLine(/** @type {Api.RecoveryPoint} */ point) {
  return t("restore.fromPoint", { point: pointLabel(point) });
}

/** `summary` are the sentences that say what happens where; `notes` follow the remarks. */
export function planOfOne(/** @type {Api.RestorePlan} */ plan, summary, notes = []) {
  const warnings = [plan.unchecked, ...plan.warnings].filter(Boolean);
  const remarks = plan.remarks.filter((remark) => !warnings.includes(remark));
  const power = plan.outline && t(plan.outline.starts ? "restore.isStarted" : "restore.staysOff");
  const lines = [...summary, pointLine(plan.point), power, ...remarks.map(prose), ...notes];
  const items = lines.filter(Boolean).map((text) => h("li", null, text));

  return [
    obstacles(plan),
    warnings.map((what) => problem({ level: "warn", what })),
    h("ul", null, items),
    restoreOutline(plan.outline),
    restoreEffects(plan.effects),
  ];
}

/** The point and the host of one of many VMs, and whether it will run. */
export function rowSummary(/** @type {Api.PlannedRestore} */ { point, host, outline }) {
  const power = outline?.intent !== "test" && t(outline?.starts ? "restore.on" : "restore.off");
  return [pointLabel(point), host, power].filter(Boolean).join(" · ");
}

/**
 * The VMs that need a decision come first.
 * @param {Api.BulkRestorePlan} plan
 * @param {(row: Api.PlannedRestore) => unknown} [buttons]
 */
export function planOfMany({ restores, volumes }, buttons = () => null) {
  const ranks = ["restore", "unchecked", "blocked"];
  const rank = (row) => ranks.indexOf(row.unchecked ? "unchecked" : row.state);
  const rows = restores.toSorted((first, second) => rank(second) - rank(first));

  const list = h("ul", { class: "rows", tabindex: 0 });
  const more = h("p");
  const showMore = () => {
    const next = rows.splice(0, MAX_LISTED);
    list.append(...next.map((row) => plannedVm(row, buttons(row))));
    const text = t("andMore", { n: rows.length });
    fill(more, rows.length > 0 && h("button", { type: "button", onclick: showMore }, text));
  };
  showMore();

  const count = restores.filter((row) => row.unchecked).length;
  const unchecked = t("restore.uncheckedVms", { count, total: restores.length });
  return [
    count > 0 && problem({ level: "warn", what: unchecked }),
    list,
    more,
    volumes.filter((volume) => volume.vms > 0).map(room),
  ];
}

function plannedVm(/** @type {Api.PlannedRestore} */ row, buttons) {
  const isDue = row.state === "restore";
  // The name of a test VM follows from its job.
  const name = row.outline?.intent === "test" ? row.vm_name : row.name || row.vm_name;
  const state = row.unchecked
    ? badge("warn", t("restore.unchecked"))
    : badge(LEVELS[row.state] ?? "plain", word("planned", row.state));
  const hasRemarks = row.state !== "blocked" && row.remarks.length > 0;

  return h(
    "li",
    null,
    h("div", { class: "spread" }, h("strong", null, name), state),
    isDue && h("small", null, rowSummary(row), " · ", bytes(row.disk_bytes)),
    obstacles(row),
    hasRemarks && problem({ what: row.remarks.join(" "), actions: null }),
    isDue && row.outline && folded(t("plan"), restoreOutline(row.outline)),
    restoreEffects(row.effects),
    buttons && h("div", { class: "buttons" }, buttons),
  );
}

function room(/** @type {Api.PlannedVolume} */ { path, needed_bytes: needed, free_bytes: free }) {
  const text = t("restore.volume", { path, needed: bytes(needed), free: bytes(free) });
  return h("p", { class: "quiet" }, text);
}
