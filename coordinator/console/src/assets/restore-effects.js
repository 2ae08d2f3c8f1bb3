// What a restore does: its outline, and on its host to each file, to each disk that changes its kind, and without what the host lacks.

import { h } from "./dom.js";
import { bytes, duration } from "./format.js";
import { badge, problem } from "./parts.js";
import { t } from "./texts.js";
import "./texts/restore.js";

/** The coordinator's decisions, which a plan and its job show alike. */
export function restoreOutline(/** @type {Api.RestoreOutline} */ outline) {
  if (!outline) return null;
  if (outline.intent === "rollback") return rollbackOutline(outline);
  const switches = Object.entries(outline.switches).map(([from, to]) => `${from} → ${to}`);
  const lines = [
    outline.guid ? t("restore.keepsGuid") : t("restore.newGuid"),
    outline.folder && t("restore.definitionFolder", { folder: outline.folder }),
    ...outline.disks.map((disk) => t("restore.diskPlace", { place: disk.path || disk.folder || disk.volume, size: bytes(disk.size_bytes), needed: bytes(disk.needed_bytes) })),
    outline.disconnect ? t("restore.disconnected") : t("restore.connected", { switches: switches.join(", ") || t("restore.ownSwitches") }),
    outline.cluster_role === "keep" && t("restore.keepsRole"),
    outline.cluster_role === "create" && t("restore.getsRole"),
    outline.replaces && (outline.keeps_replaced_disks ? t("restore.stopsAndKeeps") : t("restore.stopsAndDeletes")),
    outline.replaces && storedState(outline),
    outline.intent !== "test" && (outline.continues ? t("restore.continues") : t("restore.ownHistory")),
  ];
  return h("ul", null, lines.filter(Boolean).map((text) => h("li", null, text)));
}

function rollbackOutline(/** @type {Api.RestoreOutline} */ outline) {
  const { estimate, quick } = outline;
  const lines = [
    estimate && t("rollback.estimate", { read: bytes(estimate.read_bytes), written: bytes(estimate.write_bytes) }),
    estimate && t(outline.starts ? "rollback.downtime" : "rollback.duration", { time: duration(estimate.downtime_ms) }),
    quick ? t("rollback.comparesTracked") : t("rollback.comparesAll"),
    storedState(outline),
  ];
  return h("ul", null, lines.filter(Boolean).map((text) => h("li", null, text)));
}

/** What becomes of the present state of the VM that is overwritten. */
function storedState(/** @type {Api.RestoreOutline} */ { way_back: plan, keeps_replaced_disks: keepsFiles }) {
  if (!plan) return !keepsFiles && t("rollback.losesState");

  const expected = plan.expected_bytes === null ? "" : ` ${t("wayBack.expected", { size: bytes(plan.expected_bytes) })}`;
  return t("wayBack.plan", { max: bytes(plan.max_bytes) }) + expected;
}

export function restoreEffects(/** @type {Api.RestoreEffects} */ effects) {
  if (!effects) return null;
  const actions = { delete: ["bad", t("restore.deletes")], replace: ["warn", t("restore.replaces")], overwrite: ["warn", t("restore.overwrites")], keep: ["plain", t("restore.keeps")] };
  const row = ([level, label], name, detail) => h("li", null, h("div", null, badge(level, label), " ", h("code", null, name)), h("small", { class: "quiet" }, detail));
  const rows = [
    ...effects.missing.map((one) => row([one.prevents_start ? "bad" : "warn", t("restore.lacks")], `${one.kind} ${one.name}`, one.remedy)),
    ...effects.files.map((one) => row(actions[one.action] ?? ["warn", one.action], one.path, one.reason)),
    ...effects.conversions.map((one) => row(["warn", t("restore.converts")], one.disk, `${one.from} → ${one.to}`)),
  ];
  return rows.length > 0 && h("ul", { class: "rows effects", tabindex: 0 }, rows);
}

/** What keeps a restore from starting. The buttons for all remedies follow the last obstacle. */
export function obstacles(/** @type {Api.RestorePlan | Api.PlannedRestore} */ { obstacles: all, remedies }) {
  return all.map((what, n) => problem({ level: "bad", what, remedies: n === all.length - 1 ? remedies : [] }));
}
