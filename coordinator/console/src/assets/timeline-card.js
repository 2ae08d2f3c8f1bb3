// The part of a VM's page that answers which point is clean: the line of its points, and what is known of the chosen one.

import { ask, query as toQuery } from "./api.js";
import { h } from "./dom.js";
import { bytes, instant, moment } from "./format.js";
import { badge, card, failure, filesLink, id, may, offers, problem, restoreLink } from "./parts.js";
import { doubtTags, loadLastClean, pointLabel } from "./point-parts.js";
import { mayRollBack, rollbackButton } from "./remedies.js";
import { address, frame, remember } from "./routes.js";
import { changesLink, markButton, scanButton, scanState } from "./scan-parts.js";
import { t } from "./texts.js";
import "./texts/timeline.js";
import { changeSize, timeline } from "./timeline.js";

/** @typedef {Api.VmDetails & Awaited<ReturnType<typeof loadFindings>>} ScannedVm */

/** The page is shown also without them, but then calls no point clean. */
export async function loadFindings(vm) {
  const failed = (error) => ({ findings: [], total: 0, error });
  const [found, lastClean] = await Promise.all([
    ask("GET", `/findings${toQuery({ vm })}`).catch(failed),
    loadLastClean(vm),
  ]);
  return { findings: found.findings, findingCount: found.total, findingError: found.error, lastClean };
}

/** For a VM with findings or suspect points: its last clean point, or why that is unknown. */
export function findingNotice(/** @type {ScannedVm} */ { vm, points, findingCount, lastClean }, wanted) {
  const isMarked = points.some((point) => point.mark?.mark === "suspect");
  if (findingCount === 0 && !isMarked) return null;

  const { point, unknown, notes: limits, is_affected: isAffected } = lastClean;
  const cause = findingCount > 0 ? t("timeline.findings", { n: findingCount }) : t("timeline.marked");
  const verdict = point ? `${t("option.last-clean")}: ${pointLabel(point)}` : t("lastCleanUnknown");
  const restore = h(
    "a",
    { class: "button", href: address("restore", { vm: wanted, point: point?.point_id }) },
    t("timeline.restoreClean"),
  );
  const actions = [
    point && isAffected && mayRollBack(vm) && rollbackButton(wanted, point.point_id),
    point && isAffected && may("restore-operator") && restore,
    findingCount > 0 && h("a", { class: "button", href: address("findings", { vm: wanted }) }, t("findings")),
  ];
  const text = problem({ what: `${cause} ${verdict}`, next: point ? limits.join(" ") : unknown, actions });
  return h("div", { class: `notice ${isAffected ? "bad" : "plain"}` }, text);
}

export function timelineCard(
  /** @type {ScannedVm} */ data,
  /** @type {(typeof import("./parameters.js").PARAMETERS)["vm"]} */ parameters,
) {
  const { points, findings, lastClean } = data;
  if (data.findingError) return card(t("timeline"), failure(data.findingError));

  const lastCleanId = lastClean.point?.point_id;
  const withId = (pointId) => points.find((point) => point.point_id === pointId);
  const chosen = withId(parameters.point) ?? withId(lastClean.is_affected && lastCleanId) ?? points[0];
  const choose = (point) => {
    remember(parameters, { point });
    frame.redraw();
  };

  return card(
    t("timeline"),
    timeline(points, { chosen, choose, findings, lastCleanId }),
    chosenPoint(data, chosen, parameters.vm),
  );
}

function chosenPoint(/** @type {ScannedVm} */ { findings, lastClean }, /** @type {Api.RecoveryPoint} */ point, vm) {
  const { point_id: pointId, mark, scans = [] } = point;
  const state = scanState(point, findings);
  const isLastClean = pointId === lastClean.point?.point_id;
  const markText =
    mark &&
    t("timeline.mark", {
      mark: t(mark.mark === "clean" ? "flag.vouched" : "flag.suspect"),
      by: mark.by,
      time: moment(mark.unix_ms),
      reason: mark.reason,
    });
  const ownFindings = h(
    "a",
    { href: address("findings", { vm, point: pointId }) },
    t("timeline.openFindings", { n: point.open_findings }),
  );
  const lines = [
    point.open_findings > 0 && ownFindings,
    markText,
    ...scans.map((scan) => scanLine(scan, state === "clean")),
    state === "unscanned" && (scans.length > 0 ? t("timeline.otherRules") : t("scanState.unscanned")),
  ];

  return h(
    "div",
    { class: "chosen-point spread" },
    h(
      "div",
      null,
      h(
        "p",
        null,
        h("strong", null, instant(point.taken_unix_ms)),
        " ",
        id(pointId),
        " ",
        t("timeline.changed", { bytes: bytes(changeSize(point)) }),
        doubtTags(point),
        isLastClean && [" ", h("span", { class: "tag" }, `★ ${t("flag.lastClean")}`)],
      ),
      lines.filter(Boolean).map((line) => h("p", null, line)),
    ),
    h(
      "span",
      { class: "buttons" },
      changesLink(vm, point),
      offers(point, "restore_files") && [
        scanButton({ point: pointId }, `${point.vm_name} · ${pointLabel(point)}`, t("scan.point")),
        markButton([point]),
        filesLink(vm, pointId),
      ],
      offers(point, "restore_vm") && restoreLink(vm, pointId),
    ),
  );
}

/** A point is clean only for the rules that have scanned it, and only as far as it was read. */
function scanLine(/** @type {Api.PointScanResult} */ scan, isClean) {
  const { rules, files, unread_volumes: volumes, unread_files: unread } = scan;
  const text = t("timeline.scanned", { rules, time: moment(scan.scanned_unix_ms), n: files, bytes: bytes(scan.bytes) });
  if (volumes + unread > 0) return [text, " ", badge("warn", t("timeline.unread", { volumes, files: unread }))];
  return [text, " ", isClean && badge("good", t("scanState.clean"))];
}
