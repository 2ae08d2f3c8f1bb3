// Free space and its forecast, and the machines of the fabric.

import { ask } from "../api.js";
import { h } from "../dom.js";
import { bytes } from "../format.js";
import { badge, empty, vmName, when } from "../parts.js";
import { table } from "../table.js";
import { t } from "../texts.js";
import { moveList, roomLevel, roomLine } from "./overview.js";

const MOVES = 20;

function nodeState(node) {
  const fine = node.online && !["full", "read-only"].includes(node.state);
  return badge(fine ? "plain" : "bad", node.state);
}

function fullIn(days) {
  return days === null ? "" : badge(roomLevel(days), t("days", { n: days }));
}

const hostLevel = (state) => (state.startsWith("up") ? "plain" : "bad");
const memberLevel = (role) => (role === "unreachable" ? "bad" : "plain");

export const storage = {
  topics: ["hosts", "alarms", "points"],
  async load() {
    // During an upgrade, a coordinator of the release before may lead. It records no moves.
    const moves = ask("GET", "/moves").catch(() => ({ moves: [] }));
    const parts = await Promise.all([...["/storage", "/hosts", "/coordinators"].map((path) => ask("GET", path)), moves]);
    return Object.assign({}, ...parts);
  },
  render(data) {
    const { storage: nodes, layout, largest = [], hosts, coordinators, moves } = data;
    return [
      h("h1", null, t("storage")),
      nodes.length === 0 ? empty(t("noStorage"), null, h("pre", null, "outrider fabric token create --role storage")) : roomLine(data),
      nodes.length > 0 &&
        table(
          [
            { title: t("node"), main: true, cell: (node) => h("span", { class: "name" }, node.name) },
            { title: t("state"), cell: nodeState },
            { title: t("zone"), cell: (node) => node.zone },
            { title: t("size"), number: true, cell: (node) => bytes(node.stored_bytes) },
            { title: t("freeSpace"), number: true, cell: (node) => bytes(node.free_bytes) },
            { title: t("fullIn"), number: true, cell: (node) => fullIn(node.days_until_full) },
            { title: t("chunks"), number: true, cell: (node) => node.chunks.toLocaleString() },
            { title: t("behind"), number: true, cell: (node) => node.catching_up_ids.toLocaleString() },
            { title: t("damaged"), number: true, cell: (node) => (node.damaged_records ? badge("bad", node.damaged_records) : 0) },
          ],
          nodes,
          { label: t("storage"), key: (node) => node.name },
        ),
      layout?.epoch > 0 && h("p", { class: "quiet" }, t("copies", { n: layout.replicas, m: layout.min_durable })),
      largest.length > 0 && [
        h("h2", null, t("largest")),
        table(
          [
            { title: t("vm"), main: true, cell: (vm) => vmName(vm.vm, vm.name) },
            { title: t("addedBytes"), number: true, cell: (vm) => bytes(vm.stored_bytes) },
            { title: t("points"), number: true, cell: (vm) => vm.points },
          ],
          largest,
          { label: t("largest"), key: (vm) => vm.vm },
        ),
      ],
      h("h2", null, t("hosts")),
      hosts.length === 0 && h("p", { class: "quiet" }, t("none")),
      hosts.length > 0 &&
        table(
          [
            { title: t("host"), main: true, cell: (host) => h("a", { class: "name", href: `#/vms?host=${encodeURIComponent(host.name)}` }, host.name) },
            { title: t("state"), cell: (host) => badge(hostLevel(host.state), host.state) },
            { title: "Hypervisor", cell: (host) => host.hypervisor },
            { title: t("vms"), number: true, cell: (host) => host.vms },
            { title: t("jobs"), number: true, cell: (host) => host.jobs },
            { title: t("lastHeard"), cell: (host) => (host.last_heard_unix_ms ? when(host.last_heard_unix_ms) : t("notHeard")) },
          ],
          hosts,
          { label: t("hosts"), key: (host) => host.name },
        ),
      moves.length > 0 && [h("h2", null, t("moves")), moveList(moves.slice(0, MOVES))],
      h("h2", null, t("coordinator")),
      table(
        [
          { title: t("coordinator"), main: true, cell: (member) => h("span", { class: "name" }, member.address) },
          { title: t("role"), cell: (member) => badge(memberLevel(member.role), member.role) },
          { title: t("release"), cell: (member) => member.release },
          { title: t("behind"), number: true, cell: (member) => member.behind },
          { title: t("freeSpace"), number: true, cell: (member) => (member.free_bytes ? bytes(member.free_bytes) : "") },
        ],
        coordinators,
        { label: t("coordinator") },
      ),
    ];
  },
};
