// Which VM runs where, and the backups that follow them from host to host.

import { ask } from "../api.js";
import { h } from "../dom.js";
import { bytes, compareNames } from "../format.js";
import { followed, isOpen, isWaiting, jobHosts, jobPage, jobProgress, jobState, jobType, updateJob } from "../job-parts.js";
import { badge, card, firstSteps, pageTitle, severity, vmPage, when } from "../parts.js";
import { address, definePage } from "../routes.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t, word } from "../texts.js";
import "../texts/map.js";

/** With more hosts, each shows only its VMs with a job, or else its worst few. */
const MAX_DETAILED_HOSTS = 12;
const FEW_VMS = 4;
const MOVE_ANIMATION_MS = 900;
/** A migration and the end of the attempt that it interrupted are recorded at most this far apart. */
const MOVE_TOLERANCE_MS = 60000;

export const map = definePage("map", {
  topics: ["vms", "hosts", "jobs", "points"],
  async load() {
    const [found, { jobs: recent }] = await Promise.all([ask("GET", "/map"), ask("GET", "/jobs?days=1")]);
    return { ...found, recent };
  },
  job: (data, news) => [updateJob(data.jobs, news), updateJob(data.recent, news)].some(Boolean),
  render({ hosts, jobs, moves, recent }) {
    if (hosts.length === 0) return [pageTitle(t("map")), firstSteps()];
    // Of two jobs of one VM, the one that runs is shown.
    const running = new Map(jobs.filter(isOpen).toSorted((a, b) => Number(isWaiting(b)) - Number(isWaiting(a))).map((job) => [job.vm, job]));
    const section = (host) => (host.hypervisor === "none" ? t("map.guests") : host.realm);
    const realms = [...new Set(hosts.map(({ host }) => section(host)))].sort(compareNames);
    const ordered = hosts.toSorted((a, b) => compareNames(a.host.name, b.host.name));
    const isLarge = hosts.length > MAX_DETAILED_HOSTS;
    const realm = (name) => h("section", { "data-key": name }, h("h2", null, name), h("div", { class: "hosts" }, ordered.filter(({ host }) => section(host) === name).map((one) => hostCard(one, running, isLarge))));
    const legend = [["good", t("condition.protected")], ["busy", t("map.running")], ["plain", t("map.waiting")], ["warn", t("map.soon")], ["bad", t("map.now")]];
    animateMoves();
    return [
      pageTitle(t("map"), legend.map(([level, text]) => badge(level, text))),
      realms.map(realm),
      card(t("moves"), moves.length > 0 ? moveTable(moves, [...jobs, ...recent]) : h("p", { class: "quiet" }, t("map.noMoves"))),
    ];
  },
});

function hostCard(/** @type {Api.MappedHost} */ { host, vms: listed, total }, running, isLarge) {
  const vms = listed.filter((vm, place) => !isLarge || place < FEW_VMS || (running.has(vm.vm) && !isWaiting(running.get(vm.vm))));
  const list = address("vms", { host: host.name });
  const sorted = vms.toSorted((a, b) => running.has(b.vm) - running.has(a.vm) || compareNames(a.name, b.name));
  return h(
    "section",
    { class: "card host", "data-key": host.name },
    h("h3", null, h("a", { href: list }, host.name), host.state === "up" ? h("span", { class: "quiet" }, t("vmCount", { n: total })) : badge(host.state.startsWith("up") ? "warn" : "bad", word("host", host.state))),
    host.jobs_pending > 0 && h("p", null, h("a", { href: address("jobs", { host: host.name, state: "pending" }) }, t("job.waitingCount", { n: host.jobs_pending }))),
    h("ul", { class: "tiles" }, sorted.map((vm) => tile(vm, running.get(vm.vm)))),
    total > vms.length && h("p", null, h("a", { href: list }, t("andMore", { n: total - vms.length }))),
  );
}

function tile(/** @type {Api.MappedVm} */ vm, /** @type {Api.Job} */ job) {
  // A job that waits hides no problem of its VM.
  const ofWaiting = severity(vm) === "good" ? "plain" : severity(vm);
  const level = !job ? severity(vm) : isWaiting(job) ? ofWaiting : "busy";
  const state = word("condition", vm.condition);
  const name = h("a", { href: job ? jobPage(job) : vmPage(vm.vm), title: `${vm.name}: ${state}` }, badge(level, h("span", null, vm.name.replace(/^guest:/, ""))), h("span", { class: "unseen" }, state));
  const work = job && [h("small", null, `${jobType(job)}: ${word("state", job.state)}`), jobProgress(job), followed(job) && h("small", { class: "followed" }, followed(job))];
  return h("li", { class: level, "data-key": vm.vm }, name, work);
}

function moveTable(/** @type {Api.Migration[]} */ moves, /** @type {Api.Job[]} */ jobs) {
  const left = (move) => (attempt) => attempt.host === move.from && attempt.ended_unix_ms && Math.abs(attempt.ended_unix_ms - move.unix_ms) < MOVE_TOLERANCE_MS;
  const backup = (move) => {
    const job = jobs.find((one) => one.vm === move.vm && one.kind === "backup" && jobHosts(one).includes(move.to) && one.attempts.some((attempt) => attempt.end === "moved" && left(move)(attempt)));
    return job && h("span", { class: "buttons" }, h("a", { href: jobPage(job) }, t("map.followed")), job.adopted_bytes > 0 && h("span", { class: "tag" }, t("map.adopted", { bytes: bytes(job.adopted_bytes) })), jobState(job));
  };
  /** @type {Column<Api.Migration>[]} */
  const columns = [
    { title: t("vm"), main: true, cell: (move) => h("a", { class: "name", href: vmPage(move.vm) }, move.name) },
    { title: t("host"), cell: (move) => `${move.from} → ${move.to}` },
    { title: t("when"), cell: (move) => when(move.unix_ms) },
    { title: t("type.backup"), text: true, cell: backup },
  ];
  return table(columns, moves, { label: t("moves"), key: (move) => `${move.vm} ${move.unix_ms}` });
}

/** Lets the tiles that the coming redraw puts on another host glide there. */
function animateMoves() {
  if (matchMedia("(prefers-reduced-motion: reduce)").matches) return;
  const tiles = () => [...document.querySelectorAll(".tiles > li")].map((element) => ({ element, vm: element.getAttribute("data-key"), host: element.closest(".host").getAttribute("data-key") }));
  const before = new Map(tiles().map(({ element, vm, host }) => [vm, { host, box: element.getBoundingClientRect() }]));
  queueMicrotask(() => {
    for (const { element, vm, host } of tiles()) {
      if (!before.has(vm) || before.get(vm).host === host) continue;
      const [from, to] = [before.get(vm).box, element.getBoundingClientRect()];
      element.animate({ translate: [`${from.x - to.x}px ${from.y - to.y}px`, "0 0"] }, { duration: MOVE_ANIMATION_MS, easing: "ease-in-out" });
    }
  });
}
