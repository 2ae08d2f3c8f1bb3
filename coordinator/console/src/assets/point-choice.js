// The list in which a person chooses a recovery point, and the point that it begins with.

import { ask } from "./api.js";
import { h } from "./dom.js";
import { relative } from "./format.js";
import { shortId } from "./parts.js";
import { doubtWords, isInfected, loadLastClean, pointLabel, withAllPoints } from "./point-parts.js";
import { t } from "./texts.js";
import "./texts/points.js";

/** @typedef {Api.VmDetails & { lastClean: Api.LastCleanAnswer }} PointChoices */

/** A VM with all its recovery points. @returns {Promise<PointChoices>} */
export async function loadPoints(vm) {
  const details = ask("GET", `/vms/${encodeURIComponent(vm)}`).then(withAllPoints);
  const [found, lastClean] = await Promise.all([details, loadLastClean(vm)]);
  return { ...found, lastClean };
}

/** The id of the point that is chosen at first. Null if that would be an infected one. */
export function defaultPoint(/** @type {PointChoices} */ details) {
  const { points, lastClean, safer_point_id: safer, latest_point_id: latest } = details;
  const ids = [safer, latest ?? points[0]?.point_id, lastClean.point?.point_id];
  const candidates = ids.map((id) => points.find((point) => point.point_id === id));
  return candidates.find((point) => point && !isInfected(point))?.point_id ?? null;
}

/**
 * Chooses a recovery point; the last clean one also heads the list.
 * If `chosen` is null or not among the points, the list says so, and its value is "".
 */
export function pointSelect(
  /** @type {Api.RecoveryPoint[]} */ points,
  chosen,
  /** @type {Api.LastCleanAnswer} */ lastClean,
) {
  const clean = points.find((point) => point.point_id === lastClean.point?.point_id);
  const pointOption = (point, key, prefix, selected) => {
    const text = `${prefix}${pointLabel(point)} · ${relative(point.taken_unix_ms)}`;
    return h("option", { value: point.point_id, "data-key": key, selected }, text);
  };
  const inOrder = (point) => {
    // A narrow list cuts off the end of the text.
    const sign = doubtWords(point).length > 0 ? "⚠ " : point === clean ? "★ " : "";
    return pointOption(point, point.point_id, sign, point.point_id === chosen && point !== clean);
  };
  const remark = (key, text, selected) => h("option", { value: "", "data-key": key, selected, disabled: true }, text);
  const isMissing = Boolean(chosen) && !points.some((point) => point.point_id === chosen);

  return h(
    "select",
    { name: "point", required: true, "aria-label": t("pointToUse") },
    chosen === null && remark("none", t("choosePoint"), true),
    isMissing && remark("missing", t("pointMissing", { id: shortId(chosen) }), true),
    clean && pointOption(clean, "last-clean", `★ ${t("option.last-clean")}: `, clean.point_id === chosen),
    !clean && lastClean.is_affected && remark("unknown", t("lastCleanUnknown"), false),
    points.map(inOrder),
  );
}
