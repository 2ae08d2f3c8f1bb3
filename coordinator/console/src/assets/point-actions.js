// Holds, locks and deletes recovery points. Each gives false if the person changed their mind.

import { ask } from "./api.js";
import { h } from "./dom.js";
import { date, day } from "./format.js";
import { badge, field, option } from "./parts.js";
import { planDialog } from "./plan-dialog.js";
import { pointLabel } from "./point-parts.js";
import { askingAboutRisk } from "./risk.js";
import { t } from "./texts.js";
import "./texts/point-actions.js";
import { report } from "./vm-actions.js";

const DAY = 86400000;
const DEFAULT_LOCK_DAYS = 30;
/** More points are folded. */
const MAX_UNFOLDED = 8;

const ids = (/** @type {Api.RecoveryPoint[]} */ points) => points.map((point) => point.point_id);
const reasonInput = () => h("input", { name: "why", maxlength: 200, autocomplete: "off" });
const preview = (/** @type {Api.PointAction} */ action, points) => () =>
  ask("POST", "/points/preview", { action, point_ids: ids(points) });

export async function hold(/** @type {Api.RecoveryPoint[]} */ points) {
  const why = reasonInput();

  const answer = await planDialog({
    title: t("action.holdPoints", { n: points.length }),
    text: t("action.holdNote"),
    yes: t("action.hold"),
    preview: preview("hold", points),
    content: field(t("action.reason"), why),
    describe: (shown) => pointList(shown.points),
    send: (_, shown) => ask("POST", "/points/hold", { point_ids: ids(points), why: why.value }, shown),
  });
  return report(answer, t("action.held"));
}

export async function lock(/** @type {Api.RecoveryPoint[]} */ points) {
  const proposal = day(Date.now() + DEFAULT_LOCK_DAYS * DAY);
  const until = h("input", { type: "date", name: "until", required: true, min: day(Date.now()), value: proposal });
  const send = (_, shown) => {
    const request = { point_ids: ids(points), until_unix_ms: new Date(`${until.value}T23:59:59`).getTime() };
    return askingAboutRisk((isAccepted) => ask("POST", "/points/lock", { ...request, long_lock: isAccepted }, shown));
  };

  const answer = await planDialog({
    title: t("action.lockPoints", { n: points.length }),
    text: t("action.lockNote"),
    name: points[0].vm_name,
    kind: "danger",
    yes: t("action.lock"),
    preview: preview("lock", points),
    content: field(t("action.lockUntil"), until),
    describe: (shown) => pointList(shown.points),
    send,
  });
  const late = answer.not_yet_enforced_by ?? [];
  return report(answer, late.length > 0 ? t("action.lockedPartly", { nodes: late.join(", ") }) : t("action.locked"));
}

export async function remove(/** @type {Api.RecoveryPoint[]} */ points) {
  const why = reasonInput();
  const last = h("input", { type: "checkbox", name: "last", required: true });
  const describe = (/** @type {Api.PointActionPreview} */ shown) => [
    pointList(shown.points),
    shown.deletes_log && h("p", null, badge("warn", t("action.deleteLog"))),
    shown.needs_approval && h("p", null, t("action.deleteApproval")),
    shown.last_of.length > 0 && option(last, t("action.deleteLast", { vm: shown.last_of.join(", ") })),
  ];
  const send = (_, shown) => {
    const request = { point_ids: ids(points), why: why.value, last: last.isConnected && last.checked };
    return ask("POST", "/points/delete", request, shown);
  };

  const answer = await planDialog({
    title: t("action.deletePoints", { n: points.length }),
    text: t("action.deleteNote"),
    name: points[0].vm_name,
    kind: "danger",
    yes: t("delete"),
    preview: preview("delete", points),
    content: field(t("action.reason"), why),
    describe,
    send,
  });
  return report(answer, t("action.deleted"));
}

export async function undelete(/** @type {Api.RecoveryPoint[]} */ points) {
  return report(await ask("POST", "/points/undelete", { point_ids: ids(points) }), t("action.undeleted"));
}

function pointList(/** @type {Api.RetainedPoint[]} */ points) {
  const item = (
    /** @type {Api.RetainedPoint} */ { point, state, held_by: by, held_why: why, locked_until_unix_ms: until },
  ) => {
    const marks = [
      state !== "kept" && t("action.deleted"),
      by && t("action.heldBy", { by: [by, why].filter(Boolean).join(": ") }),
      until > Date.now() && t("action.lockedTill", { day: date(until) }),
    ];
    return h("li", null, [pointLabel(point), ...marks.filter(Boolean)].join(" · "));
  };
  const list = (some) => h("ul", null, some.map(item));
  const folded = points.slice(MAX_UNFOLDED);

  return [
    list(points.slice(0, MAX_UNFOLDED)),
    folded.length > 0 && h("details", null, h("summary", null, t("andMore", { n: folded.length })), list(folded)),
  ];
}
