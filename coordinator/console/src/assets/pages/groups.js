// Protection groups: who is in them as they match now, and their next runs.

import { ask } from "../api.js";
import { statistics, withStatistics } from "../charts.js";
import { confirm } from "../dialog.js";
import { h } from "../dom.js";
import { duration, zoned } from "../format.js";
import { PERIODS, action, badge, empty, may, prose, restoreLink, vmName, when } from "../parts.js";
import { table } from "../table.js";
import { t, word } from "../texts.js";

/** Runs and members that the page of a group lists. */
const LISTED = 12;
const MEMBERS = 50;

export function groupPage(group) {
  return `#/groups/${encodeURIComponent(group.group_id)}`;
}

/** What chooses the virtual machines. */
function chosen(group) {
  const parts = [
    ["", group.name_patterns],
    [t("onHosts"), group.host_patterns],
    [t("inClusters"), group.cluster_patterns],
    [t("withLabel"), group.label_patterns],
    [t("inFolder"), group.folder_patterns],
    [t("inClusterGroup"), group.cluster_group_patterns],
    [t("exceptFor"), group.except_patterns],
    [t("exceptLabel"), group.except_label_patterns],
  ];
  // A leader of an older release does not send all of them.
  const shown = parts.filter(([, patterns]) => patterns?.length > 0);
  return shown.map(([what, patterns]) => `${what} ${patterns.join(", ")}`.trim()).join("; ") || t("byName");
}

/** When a group runs. */
export function schedule(group) {
  if (!group.schedule) return group.policy?.every_ms ? t("everyTime", { time: duration(group.policy.every_ms) }) : t("whenAsked");
  const { rules, zone, hours, blackouts, first_full_hours: first, stop_at_end: stops } = group.schedule;
  const only = [hours.length > 0 && t("onlyAt", { hours: hours.join("; ") }), first?.length > 0 && t("firstFullAt", { hours: first.join("; ") }), stops && t("stopsAtEnd")];
  const limits = [...only, blackouts.length > 0 && t("notOn", { days: blackouts.join(", ") })];
  return [`${rules.join("; ")} (${zone})`, ...limits.filter(Boolean)].join(", ");
}

/** How many recovery points a group keeps. */
function keeps(keep) {
  const parts = PERIODS.filter((period) => keep?.[period] > 0);
  return parts.map((period) => `${keep[period]} ${t(`keep.${period}`)}`).join(", ") || t("keepsAll");
}

function nextRun(group) {
  if (group.paused_by) return badge("warn", t("pausedBy", { who: group.paused_by }));
  return group.next_run_unix_ms ? when(group.next_run_unix_ms) : t("none");
}

function runNow(group) {
  if (!may("operator") || group.vms.length === 0) return null;
  const run = () => ask("POST", "/backups", { group: group.group_id });
  return action(t("runNow"), run, { done: ({ jobs }) => t("runStarted", { n: jobs.length }) });
}

export const groups = {
  topics: ["groups", "vms"],
  load: () => ask("GET", "/groups"),
  render({ groups: listed }) {
    const create = may("admin") && h("a", { class: "button primary", href: "#/groups/new" }, t("newGroup"));
    return [
      h("div", { class: "title" }, h("h1", null, t("groups")), h("span", { class: "buttons" }, create)),
      listed.length === 0 && empty(t("noGroups"), t(may("admin") ? "noGroupsNext" : "noGroupsAsk")),
      listed.length > 0 &&
        table(
          [
            { title: t("group"), main: true, cell: (group) => h("a", { class: "name", href: groupPage(group) }, group.name) },
            { title: t("members"), number: true, cell: (group) => group.vms.length },
            { title: t("chosenBy"), text: true, cell: chosen },
            { title: t("runs"), text: true, cell: schedule },
            { title: t("nextRun"), cell: nextRun },
            { title: t("keepsTitle"), text: true, cell: (group) => keeps(group.keep) },
            { title: "", cell: runNow },
          ],
          listed,
          { label: t("groups"), key: (group) => group.group_id },
        ),
    ];
  },
};

async function remove(group, points) {
  const keep = h("input", { type: "radio", name: "points", value: "keep", checked: true });
  const drop = h("input", { type: "radio", name: "points", value: "delete" });
  const option = (input, text) => h("label", { class: "option" }, input, h("span", null, text));
  const question = points > 0 && h("fieldset", null, h("legend", null, t("pointsOfGroup", { n: points })), option(keep, t("keepPoints")), option(drop, t("deletePoints")));
  const sure = await confirm({ title: t("deleteGroup", { name: group.name }), text: t("deleteGroupNote"), content: question, name: group.name, yes: t("deleteNow") });
  if (!sure) return;
  await ask("DELETE", `/groups/${encodeURIComponent(group.group_id)}`, { points: drop.checked ? "delete" : "keep" });
  location.hash = "#/groups";
}

function pause(group) {
  if (!may("operator")) return null;
  const set = (paused) => () => ask("POST", `/groups/${encodeURIComponent(group.group_id)}/pause`, { paused });
  return group.paused_by ? action(t("resume"), set(false), { done: t("resumed") }) : action(t("pause"), set(true), { done: t("pausedNow") });
}

export const group = {
  topics: ["groups", "vms", "points"],
  load: ({ group: wanted }) => withStatistics(ask("GET", `/groups/${encodeURIComponent(wanted)}`), { group: wanted }),
  render(data) {
    const { group: shown, members, runs, retention } = data;
    const { policy } = shown;
    const prove = policy?.prove;
    const figures = [
      [t("chosenBy"), chosen(shown)],
      [t("runs"), schedule(shown)],
      [t("nextRun"), nextRun(shown)],
      [t("keepsTitle"), keeps(shown.keep)],
      [t("points"), retention.points],
      [t("minimum"), word("level", policy?.minimum ?? "")],
      shown.lock_for_ms > 0 && [t("lockedFor"), duration(shown.lock_for_ms)],
      shown.own_policies?.length > 0 && [t("ownPolicies"), shown.own_policies.map((own) => members.find((vm) => vm.vm === own.vm)?.name ?? own.vm).join(", ")],
      [t("proof"), prove ? t("everyTime", { time: duration(prove.every_ms) }) : t("never")],
      shown.skipped_runs > 0 && [t("skipped"), shown.skipped_runs],
    ].filter(Boolean);
    const more = shown.vms.length > MEMBERS && h("p", null, h("a", { href: `#/vms?group=${encodeURIComponent(shown.name)}` }, t("showAll", { n: shown.vms.length })));
    return [
      h(
        "div",
        { class: "title" },
        h("h1", null, shown.name),
        h(
          "span",
          { class: "buttons" },
          runNow(shown),
          pause(shown),
          may("admin") && h("a", { class: "button", href: `${groupPage(shown)}/edit` }, t("edit")),
          may("admin") && action(t("delete"), () => remove(shown, retention.points)),
        ),
      ),
      shown.remarks && h("p", { class: "quiet" }, shown.remarks),
      h("dl", null, figures.map(([title, value]) => h("div", null, h("dt", null, title), h("dd", null, value)))),
      retention.expire > 0 && h("p", null, badge("plain", t("willExpire", { n: retention.expire }))),
      h(
        "div",
        { class: "columns" },
        h(
          "section",
          null,
          h("h2", null, t("membersNow", { n: shown.vms.length })),
          members.length === 0 && h("p", null, badge("warn", t("noMembers"))),
          members.length > 0 &&
            table(
              [
                { title: t("vm"), main: true, cell: (vm) => vmName(vm.vm, vm.name) },
                { title: t("points"), number: true, cell: (vm) => vm.points },
                { title: t("host"), cell: (vm) => vm.host || t("none") },
                { title: "", cell: (vm) => (vm.points ? restoreLink(vm.vm) : null) },
              ],
              members.slice(0, MEMBERS),
              { label: t("members"), key: (vm) => vm.vm },
            ),
          more,
        ),
        h("div", { class: "side" }, h("section", null, h("h2", null, t("nextRuns")), runList(runs, shown.zone))),
      ),
      statistics(data),
    ];
  },
};

/** The next runs in the group's time zone, with the kind where it is not the usual one. */
export function runList(runs, zone) {
  if (runs.length === 0) return h("p", { class: "quiet" }, t("noRuns"));
  const kind = (run) => (run.kind === "incremental" ? null : h("span", { class: "quiet" }, ` ${run.kind}`));
  return h("ul", { class: "plain" }, runs.slice(0, LISTED).map((run) => h("li", null, zoned(run.at_unix_ms, zone), kind(run))));
}

/** What a group with other settings would be: members, moves, runs, and what retention would remove. */
export function effect({ members, total, moved, runs, zone, retention }) {
  const leaves = moved.filter((vm) => !vm.joins);
  const joins = moved.filter((vm) => vm.joins);
  return [
    h("h3", null, t("membersNow", { n: total })),
    total === 0 && h("p", null, badge("warn", t("noMembers"))),
    total > 0 && h("p", { class: "names" }, members.slice(0, LISTED).map((vm) => vm.name).join(", "), total > LISTED && ` ${t("andMore", { n: total - LISTED })}`),
    joins.length > 0 && h("ul", null, joins.slice(0, LISTED).map((vm) => h("li", null, t("takenFrom", { vm: vm.name, group: vm.from })))),
    leaves.length > 0 && h("ul", null, leaves.slice(0, LISTED).map((vm) => h("li", null, vm.to ? t("goesTo", { vm: vm.name, group: vm.to }) : badge("warn", t("leftAlone", { vm: vm.name }))))),
    h("h3", null, t("nextRuns")),
    runList(runs, zone),
    h("h3", null, t("points")),
    retention.points === 0 ? h("p", { class: "quiet" }, t("noPoints")) : h("p", null, retention.expire > 0 ? badge("warn", t("wouldExpire", { n: retention.expire, of: retention.points })) : t("wouldKeep", { n: retention.points })),
  ];
}
