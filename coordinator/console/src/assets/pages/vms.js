// All virtual machines, and one with its recovery points.

import { ask, query as toQuery } from "../api.js";
import { statistics, throughput, withStatistics } from "../charts.js";
import { h } from "../dom.js";
import { choice, filter, filterForm } from "../filters.js";
import { bytes, day, duration, moment, relative } from "../format.js";
import { backUp, badge, condition, empty, filesLink, id, isOpen, jobProgress, jobState, prose, restoreLink, vmName, vmPage, when } from "../parts.js";
import { table } from "../table.js";
import { language, t, word } from "../texts.js";

const ROWS = 100;
const CONDITIONS = ["failing", "never-backed-up", "damaged", "unavailable", "test-failed", "late", "disks-only", "incomplete", "gone", "off", "paused", "no-group", "on-demand", "copy", "protected"];

let typing;

export const vms = {
  topics: ["vms", "points", "groups"],
  load: (_, query) => ask("GET", `/vms${toQuery({ ...Object.fromEntries(query), limit: ROWS })}`),
  render({ vms: rows, total, filters }, _, query) {
    const offset = Number(query.get("offset") ?? 0);
    const search = (event) => {
      clearTimeout(typing);
      const value = event.target.value;
      typing = setTimeout(() => filter({ search: value }), 300);
    };
    const turn = (to, text) =>
      h("button", { type: "button", disabled: to < 0 || to >= total, onclick: () => (location.hash = `#/vms${toQuery({ ...Object.fromEntries(query), offset: to })}`) }, text);
    const filtered = [...query.keys()].length > 0;
    return [
      h("h1", null, t("vms")),
      filterForm(
        query,
        filters,
        h("input", { type: "search", name: "search", placeholder: t("search"), "aria-label": t("search"), value: query.get("search") ?? "", oninput: search }),
        choice(query, "condition", t("anyCondition"), CONDITIONS, { text: (name) => word("condition", name) }),
      ),
      rows.length === 0 && (filtered ? h("p", null, t("noMatch")) : empty(t("noVms"), t("noVmsNext"), h("pre", null, "outrider fabric token create --role node"), h("pre", null, "outrider node install --join TOKEN"))),
      rows.length > 0 &&
        table(
          [
            { title: t("vm"), main: true, cell: (vm) => vmName(vm.vm, vm.name) },
            { title: t("condition"), cell: condition },
            { title: t("newest"), cell: (vm) => when(vm.last_point_unix_ms) },
            { title: t("points"), number: true, cell: (vm) => vm.points },
            { title: t("size"), number: true, cell: (vm) => bytes(sum(vm.disks, "size_bytes")) },
            { title: t("host"), cell: (vm) => vm.host || t("none") },
            { title: t("group"), cell: (vm) => vm.group_name || t("none") },
            { title: "", cell: (vm) => (vm.points ? restoreLink(vm.vm) : null) },
          ],
          rows,
          { label: t("vms"), key: (vm) => vm.vm },
        ),
      total > ROWS &&
        h("p", { class: "buttons" }, turn(offset - ROWS, t("previous")), t("rows", { from: offset + 1, to: offset + rows.length, n: total }), turn(offset + ROWS, t("next"))),
    ];
  },
};

function sum(items, name) {
  return items.reduce((total, item) => total + item[name], 0);
}

/** The Monday on which a calendar begins. */
function firstDay(back) {
  const today = new Date();
  return new Date(today.getFullYear(), today.getMonth(), today.getDate() - ((today.getDay() + 6) % 7) - 28 - 35 * back);
}

/** Five weeks, with the number of points on each day. `back`: how many times five weeks ago. */
function calendar(points, chosen, choose, back) {
  const perDay = new Map();
  for (const point of points) perDay.set(day(point.taken_unix_ms), (perDay.get(day(point.taken_unix_ms)) ?? 0) + 1);
  const today = new Date();
  const weeks = [];
  const monday = firstDay(back);
  for (let week = 0; week < 5; week += 1) {
    const cells = [];
    for (let n = 0; n < 7; n += 1) {
      const date = new Date(monday.getFullYear(), monday.getMonth(), monday.getDate() + week * 7 + n);
      const name = day(date);
      const count = perDay.get(name) ?? 0;
      const label = t("pointsOn", { n: count, day: date.toLocaleDateString(language, { dateStyle: "medium" }) });
      cells.push(
        h(
          "td",
          null,
          date > today
            ? null
            : h("button", { type: "button", class: count ? "day has" : "day", title: label, "aria-pressed": String(name === chosen), disabled: !count, onclick: () => choose(name === chosen ? null : name) }, h("span", null, date.getDate()), count > 0 && h("strong", null, count), h("span", { class: "unseen" }, label)),
        ),
      );
    }
    const last = new Date(monday.getFullYear(), monday.getMonth(), monday.getDate() + week * 7 + 6);
    const month = week === 0 || last.getDate() <= 7 ? last.toLocaleDateString(language, { month: "short" }) : null;
    weeks.push(h("tr", null, month ? h("th", { scope: "row" }, month) : h("td"), cells));
  }
  const weekday = (n) => new Date(monday.getFullYear(), monday.getMonth(), monday.getDate() + n).toLocaleDateString(language, { weekday: "short" });
  const head = h("tr", null, h("td"), [0, 1, 2, 3, 4, 5, 6].map((n) => h("th", { scope: "col" }, weekday(n))));
  return h("table", { class: "calendar", "aria-label": t("calendar") }, h("thead", null, head), h("tbody", null, weeks));
}

export function remarks(point) {
  const left = point.stats?.excluded_bytes ?? 0;
  const checks = point.verified ?? [];
  const passed = checks.filter((check) => check.ok).map((check) => t("verifiedAt", { level: check.level, time: relative(check.unix_ms) }));
  const failed = checks.filter((check) => !check.ok).map((check) => `${check.level}: ${check.failure}`);
  const faults = [point.damage, point.suspicion, ...failed].filter(Boolean);
  const notes = [point.tracking_unproven && t("unproven"), left > 0 && t("excluded", { bytes: bytes(left) }), ...passed].filter(Boolean);
  return [point.kind, ...faults.map((fault) => h("span", { class: "next" }, badge("bad", fault))), notes.length > 0 && h("span", { class: "quiet next" }, notes.join("; "))];
}

/** When the VM last passed a test restore, and why the last test restore failed. */
function proofOf(proof) {
  const failed = proof.result === "failed" && h("span", { class: "quiet next" }, t("proofFailed"), " ", when(proof.ended_unix_ms), ": ", prose(proof.why));
  return [when(proof.proven_unix_ms), failed];
}

export const vm = {
  topics: ["vms", "points", "jobs", "groups"],
  load: ({ vm: wanted }) => withStatistics(ask("GET", `/vms/${encodeURIComponent(wanted)}`), { vm: wanted }),
  job(data, news) {
    const known = data.jobs.findIndex((job) => job.job_id === news.job_id);
    if (known < 0) return false;
    data.jobs[known] = news;
    return true;
  },
  render(data, { vm: wanted }, query) {
    const { vm: found, points, jobs } = data;
    const name = found?.name ?? points[0]?.vm_name ?? wanted;
    const chosen = query.get("day");
    const back = Math.max(0, Number(query.get("back")) || 0);
    const show = (place) => (location.hash = `${vmPage(wanted)}${toQuery(place)}`);
    const choose = (date) => show({ back, day: date ?? "" });
    const oldest = Math.min(...points.map((point) => point.taken_unix_ms));
    const turn = (to, text, possible) => h("button", { type: "button", disabled: !possible, onclick: () => show({ back: to }) }, text);
    const listed = chosen ? points.filter((point) => day(point.taken_unix_ms) === chosen) : points;
    return [
      h(
        "div",
        { class: "title" },
        h("h1", null, name),
        found && condition(found),
        h("span", { class: "buttons" }, points.length > 0 && [filesLink(wanted), restoreLink(wanted)], found && !["gone", "off"].includes(found.condition) && backUp(wanted)),
      ),
      found?.condition_why && h("p", null, prose(found.condition_why), found.condition_next && h("span", { class: "quiet next" }, prose(found.condition_next))),
      found &&
        h(
          "dl",
          null,
          [
            [t("seenOn"), `${found.host || t("none")} · ${found.state}`],
            [t("group"), found.group_name || t("none")],
            [t("disks"), found.disks.map((disk) => bytes(disk.size_bytes)).join(" + ") || t("none")],
            found.proof && [t("proof"), proofOf(found.proof)],
            found.compared_unix_ms > 0 && [t("compared"), when(found.compared_unix_ms)],
            ["Id", id(found.vm)],
          ].filter(Boolean).map(([title, value]) => h("div", null, h("dt", null, title), h("dd", null, value))),
        ),
      h("div", null, jobs.map(throughput)),
      points.length === 0 && empty(t("noPoints"), t("noPointsNext")),
      points.length > 0 &&
        h(
          "section",
          null,
          h("h2", null, t("calendar")),
          calendar(points, chosen, choose, back),
          (back > 0 || oldest < firstDay(back)) && h("p", { class: "buttons" }, turn(back + 1, t("earlier"), oldest < firstDay(back)), turn(back - 1, t("later"), back > 0)),
          chosen && h("p", null, h("button", { type: "button", class: "flat", onclick: () => choose(null) }, t("allDays"))),
          table(
            [
              { title: t("taken"), main: true, cell: (point) => [moment(point.taken_unix_ms), " ", h("span", { class: "quiet" }, when(point.taken_unix_ms))] },
              { title: t("consistency"), cell: (point) => point.consistency },
              { title: t("kind"), text: true, cell: remarks },
              { title: t("size"), number: true, cell: (point) => bytes(sum(point.disks, "size_bytes")) },
              { title: t("read"), number: true, cell: (point) => bytes(point.stats?.read_bytes) },
              { title: t("host"), cell: (point) => point.hosts.join(" → ") },
              { title: "Id", cell: (point) => id(point.point_id) },
              { title: "", cell: (point) => h("span", { class: "buttons" }, filesLink(wanted, point.point_id), restoreLink(wanted, point.point_id)) },
            ],
            listed.slice(0, 200),
            { label: t("points"), key: (point) => point.point_id },
          ),
        ),
      statistics(data),
      jobs.length > 0 &&
        h(
          "section",
          null,
          h("h2", null, t("latestJobs")),
          table(
            [
              { title: t("job"), main: true, cell: (job) => h("a", { href: `#/jobs/${job.job_id}` }, word("kind", job.kind)) },
              { title: t("state"), cell: jobState },
              { title: t("started"), cell: (job) => when(job.created_unix_ms) },
              { title: t("took"), number: true, cell: (job) => (isOpen(job) ? "" : duration(job.ended_unix_ms - job.created_unix_ms)) },
              { title: "", text: true, cell: jobProgress },
            ],
            jobs,
            { label: t("latestJobs"), key: (job) => job.job_id },
          ),
        ),
    ];
  },
};
