// A group in words: as it is, and as its form would make it.

import { lossWarnings, someNames } from "./copy-loss.js";
import { h } from "./dom.js";
import { duration, zoned } from "./format.js";
import { badge, facts } from "./parts.js";
import { describeRetention } from "./retention-picker.js";
import { t, word } from "./texts.js";
import "./texts/groups.js";

/** The runs and moves in a list. */
const LISTED = 7;

export function groupPage(/** @type {Api.Group} */ group) {
  return `#/groups/${encodeURIComponent(group.group_id)}`;
}

/** What chooses the virtual machines. */
export function chosen(/** @type {Api.Group} */ group) {
  const parts = [
    ["", group.name_patterns.map((pattern) => (pattern === "*" ? t("groups.all") : pattern))],
    [t("onHosts"), group.host_patterns],
    [t("inClusters"), group.cluster_patterns],
    [t("withLabel"), group.label_patterns],
    [t("inFolder"), group.folder_patterns],
    [t("inClusterGroup"), group.cluster_group_patterns],
    [t("exceptFor"), group.except_patterns],
    [t("exceptLabel"), group.except_label_patterns],
  ];
  const shown = parts.filter(([, patterns]) => patterns.length > 0);
  return shown.map(([what, patterns]) => `${what} ${patterns.join(", ")}`.trim()).join("; ") || t("byName");
}

/** When a group runs. */
export function schedule(/** @type {Api.Group} */ group) {
  if (!group.schedule)
    return group.policy?.every_ms ? t("everyTime", { time: duration(group.policy.every_ms) }) : t("whenAsked");
  const { rules, zone, hours, blackouts, first_full_hours: first, stop_at_end: stops } = group.schedule;
  const only = [
    hours.length > 0 && t("onlyAt", { hours: hours.join("; ") }),
    first?.length > 0 && t("firstFullAt", { hours: first.join("; ") }),
    stops && t("stopsAtEnd"),
  ];
  const limits = [...only, blackouts.length > 0 && t("notOn", { days: blackouts.join(", ") })];
  return [`${rules.join("; ")} (${zone})`, ...limits.filter(Boolean)].join(", ");
}

/** The next runs in the group's time zone, with the kind where it is not the usual one. */
export function runList(/** @type {Api.PlannedRun[]} */ runs, zone) {
  if (runs.length === 0) return h("p", { class: "quiet" }, t("noRuns"));
  const kind = (run) =>
    run.kind === "incremental" ? null : h("span", { class: "quiet" }, ` ${word("backup", run.kind)}`);
  return h(
    "ul",
    { class: "plain" },
    runs.slice(0, LISTED).map((run) => h("li", null, zoned(run.at_unix_ms, zone), kind(run))),
  );
}

/** What a group with other settings would be. `continued`: the target that it gets a policy for. */
export function effect(/** @type {Api.GroupPreview} */ plan, continued) {
  const { group, members, total, overlaps, runs, zone, retention } = plan;
  return [
    h("h3", null, t("membersNow", { n: total })),
    total === 0 && overlaps.length === 0 && h("p", null, badge("warn", t("noMembers"))),
    total > 0 &&
      h(
        "p",
        { class: "names" },
        someNames(
          members.map((vm) => vm.name),
          total,
        ),
      ),
    overlaps.slice(0, LISTED).map((overlap) => overlapNote(overlap, total === 0)),
    overlaps.length > 0 && h("p", { class: "quiet" }, t("groups.overlapNext")),
    moveList(plan.moved),
    lossWarnings(plan.copy_loss, { continued, members }),
    facts([
      [t("chosenBy"), chosen(group)],
      [t("keepsTitle"), describeRetention(group.keep)],
    ]),
    h("h3", null, t("nextRuns")),
    runList(runs, zone),
    h("h3", null, t("points")),
    expiryWarning(retention) || keptPoints(retention),
    approvalWarning(plan.needs, t("groups.retentionApproval")),
  ];
}

function overlapNote(/** @type {Api.GroupOverlap} */ { group, vm_names: names, vm_count: count }, isLeftEmpty) {
  return h(
    "p",
    null,
    badge(isLeftEmpty ? "warn" : "plain", t("groups.overlap", { group, vms: someNames(names, count) })),
  );
}

/** The VMs that come from another group, or leave this one. */
export function moveList(/** @type {(Api.GroupMove & { joins?: boolean })[]} */ moves) {
  const sentence = ({ name: vm, from, to, joins = false }) => {
    if (joins) return t("takenFrom", { vm, group: from });
    return to ? t("goesTo", { vm, group: to }) : badge("warn", t("leftAlone", { vm }));
  };
  const others = moves.length - LISTED;
  const items = [...moves.slice(0, LISTED).map(sentence), ...(others > 0 ? [t("andMore", { n: others })] : [])];
  return (
    moves.length > 0 &&
    h(
      "ul",
      null,
      items.map((item) => h("li", null, item)),
    )
  );
}

/** False unless the change itself expires recovery points. */
export function expiryWarning(/** @type {Api.ExpiryCount} */ { points, expire, already_due: due }) {
  return expire > due && h("p", null, badge("warn", t("wouldExpire", { n: expire, of: points })));
}

function keptPoints(/** @type {Api.ExpiryCount} */ { points, expire }) {
  if (points === 0) return h("p", { class: "quiet" }, t("noPoints"));
  return h("p", null, expire > 0 ? t("dueAnyway", { n: expire }) : t("wouldKeep", { n: points }));
}

export function approvalWarning(/** @type {Api.Consent[]} */ needs, text) {
  return needs?.includes("second_operator") && h("p", null, badge("warn", text));
}
