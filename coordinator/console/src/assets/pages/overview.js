// Could everything be restored today? If not, which virtual machines, and why?

import { ask } from "../api.js";
import { h } from "../dom.js";
import { bytes } from "../format.js";
import { backUp, badge, condition, empty, isOpen, jobProgress, jobState, prose, restoreLink, severity, vmName, vmPage, when } from "../parts.js";
import { table } from "../table.js";
import { t, word } from "../texts.js";

function answer({ counts, at_risk: open, severity: worst, without_point: bare, newest_point_unix_ms: newest, storage_unreadable: unreadable }) {
  const safe = counts.protected;
  const sentence = () => {
    if (unreadable) return ["bad", t("storageUnreadable")];
    // Without a schedule nothing says how old a recovery point may be.
    if (safe === 0 && open === counts["on-demand"]) return ["plain", t("noneScheduled")];
    if (open) return [severity({ condition_severity: worst }), t("someUnsafe", { bad: open, n: open + safe })];
    return ["good", safe === 1 ? t("oneSafe") : t("allSafe", { n: safe })];
  };
  const [level, text] = sentence();
  const proof = newest ? [" ", t("newestPoint", { time: "" }).replace(/[.。]\s*$/, ""), when(newest)] : null;
  return h("div", { class: `answer ${level}` }, h("h1", null, badge(level, text)), h("p", { class: "quiet" }, bare > 0 && t("withoutPoint", { n: bare }), proof));
}

function reason(vm) {
  return [vm.condition_why && h("span", null, prose(vm.condition_why)), vm.condition_next && h("span", { class: "quiet next" }, prose(vm.condition_next))];
}

export function jobRow(job) {
  const kind = word("kind", job.kind);
  return h(
    "li",
    { "data-key": job.job_id },
    h("a", { href: `#/jobs/${job.job_id}`, class: "name" }, job.vm_name),
    h("span", null, `${kind}${job.host ? ` · ${job.host}` : ""}`),
    jobState(job),
    jobProgress(job),
  );
}

/** How urgent it is that storage is full in so many days. */
export function roomLevel(days) {
  return days < 14 ? "bad" : days < 45 ? "warn" : "plain";
}

/** The latest moves of virtual machines between hosts. */
export function moveList(moves) {
  return h("ul", { class: "plain" }, moves.map((move) => h("li", { "data-key": `${move.vm} ${move.unix_ms}` }, h("a", { href: vmPage(move.vm) }, move.name), ` ${move.from} → ${move.to} `, h("span", { class: "quiet" }, when(move.unix_ms)))));
}

export function roomLine({ room }) {
  const days = room.days_until_full;
  return [
    h("p", null, days === null ? t(room.steady ? "notFilling" : "noPace") : badge(roomLevel(days), t("daysLeft", { n: days }))),
    h("p", { class: "quiet" }, t("stored", { bytes: bytes(room.stored_bytes) }), Number.isFinite(room.usable_bytes) && ` · ${t("usable", { bytes: bytes(room.usable_bytes) })}`),
  ];
}

/** Protected virtual machines, each with the reason for calling it so. */
function protectedList({ protected: vms = [], counts }) {
  const columns = [
    { title: t("vm"), main: true, cell: (vm) => vmName(vm.vm, vm.name) },
    { title: t("newest"), cell: (vm) => when(vm.last_point_unix_ms) },
    { title: t("proof"), cell: (vm) => when(vm.proof?.proven_unix_ms) },
    { title: "", cell: (vm) => restoreLink(vm.vm) },
  ];
  const more = counts.protected > vms.length && h("p", null, h("a", { href: "#/vms?condition=protected" }, t("showAll", { n: counts.protected })));
  const label = t("condition.protected");
  return vms.length > 0 && [h("h2", null, label), table(columns, vms, { label, key: (vm) => vm.vm }), more];
}

function first() {
  return empty(
    t("noVms"),
    t("noVmsNext"),
    h("pre", null, "outrider fabric token create --role node"),
    h("pre", null, "outrider node install --join TOKEN"),
  );
}

export const overview = {
  topics: ["vms", "points", "jobs", "groups", "alarms", "hosts"],
  load: () => ask("GET", "/overview"),
  job(data, news) {
    const known = data.jobs.findIndex((job) => job.job_id === news.job_id);
    if (known >= 0) data.jobs[known] = news;
    else if (isOpen(news) && news.state !== "pending") data.jobs.unshift(news);
    return true;
  },
  render(data) {
    const row = (vm) =>
      h(
        "li",
        { "data-key": vm.vm },
        h("div", { class: "who" }, vmName(vm.vm, vm.name), condition(vm)),
        h("div", { class: "why" }, reason(vm)),
        h("div", { class: "buttons" }, vm.points ? restoreLink(vm.vm) : null, ["gone", "off"].includes(vm.condition) ? null : backUp(vm.vm)),
      );
    const urgent = data.vms.filter((vm) => severity(vm) !== "plain");
    const others = data.vms.filter((vm) => severity(vm) === "plain");
    const list = (title, vms) => vms.length > 0 && [h("h2", null, t(title)), h("ul", { class: "vms" }, vms.map(row))];
    const more = data.at_risk > data.vms.length;
    const running = data.jobs.filter((job) => isOpen(job));
    // Virtual machines that are not backed up stand in the list beside.
    const alarms = data.alarms.filter((alarm) => !alarm.code.startsWith("backup-"));
    return [
      data.total ? answer(data) : first(),
      h(
        "div",
        { class: "columns" },
        data.total > 0 &&
          h(
            "section",
            { class: "wide" },
            list("worstFirst", urgent),
            list("noSchedule", others),
            more && h("p", null, h("a", { href: "#/vms" }, t("showAll", { n: data.at_risk }))),
            protectedList(data),
          ),
        h(
          "div",
          { class: "side" },
          h(
            "section",
            null,
            h("h2", null, h("a", { href: "#/jobs" }, t("running"))),
            running.length ? h("ul", { class: "jobs" }, running.map(jobRow)) : h("p", { class: "quiet" }, t("nothingRuns")),
          ),
          h(
            "section",
            null,
            h("h2", null, h("a", { href: "#/alarms" }, t("alarms"))),
            alarms.length
              ? h("ul", { class: "alarms" }, alarms.slice(0, 8).map((alarm) => h("li", null, badge("bad", alarm.what), h("span", { class: "quiet next" }, prose(alarm.next)))))
              : h("p", { class: "quiet" }, t(data.alarms.length ? "noOtherAlarms" : "noAlarms")),
          ),
          h("section", null, h("h2", null, h("a", { href: "#/storage" }, t("room"))), data.storage.length ? roomLine(data) : h("p", null, t("noStorage"))),
          data.moves?.length > 0 && h("section", null, h("h2", null, t("moves")), moveList(data.moves)),
        ),
      ),
    ];
  },
};
