// Free space and its forecast, the storage nodes with their layout, and the coordinators.

import { ask } from "../api.js";
import { capacityChart } from "../charts.js";
import { h } from "../dom.js";
import { choice } from "../form.js";
import { bytes } from "../format.js";
import { addStorageNodes, openTokens, tokenList } from "../join.js";
import { action, badge, card, empty, may, me, pageTitle, problem, vmName, when } from "../parts.js";
import { planDialog } from "../plan-dialog.js";
import { askingAboutRisk } from "../risk.js";
import { address, definePage, frame } from "../routes.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t, word } from "../texts.js";
import "../texts/storage.js";
import { roomLevel, roomLine } from "./overview.js";

/** @typedef {Awaited<ReturnType<typeof loadNodes>>} StorageNodes */
/** @typedef {StorageNodes["nodes"][number]} StorageNode */

const MAX_REPLICAS = 5;
const STANDING_LEVELS = { new: "warn", away: "bad", draining: "busy" };

export function nodeState(/** @type {StorageNode} */ node) {
  return badge(node.online && !["full", "read-only", "hung", "slow", "unreachable"].includes(node.state) ? "plain" : "bad", word("storage.state", node.state));
}

/** The part that a node has in the layout. */
export function standing(/** @type {StorageNode} */ { place }) {
  return place && [badge(STANDING_LEVELS[place.standing] ?? "plain", word("storage.standing", place.standing)), place.left_bytes > 0 && ` · ${t("storage.toFetch", { bytes: bytes(place.left_bytes) })}`];
}

export function fullIn(days) {
  return days === null ? "" : badge(roomLevel(days), t("days", { n: days }));
}

/** The storage nodes, each with its `place` in the layout. Only a leader knows that, so it may be missing. */
export async function loadNodes() {
  const [overview, placement] = await Promise.all([ask("GET", "/storage"), ask("GET", "/storage/layout").catch(() => null)]);
  const nodes = overview.storage.map((node) => ({ ...node, place: placement?.nodes.find((one) => one.name === node.name) }));
  return { ...overview, nodes, placement };
}

/** The targets that lose their storage node, each with a link to its settings. */
export function strandedTargets(/** @type {Api.StrandedTarget[]} */ targets = []) {
  const link = (target) => !me.scoped && h("a", { class: "button", href: address("target", { target }) }, target);
  return targets.map(({ target, node }) => problem({ level: "warn", what: t("storage.stranded", { target, node }), actions: link(target) }));
}

/** What a change of the layout moves, and what it endangers. */
export function describePlan(/** @type {Api.StorageLayout} */ plan) {
  return [
    h("p", null, t("storage.wouldMove", { bytes: bytes(plan.left_bytes) })),
    plan.warnings.map((what) => problem({ level: "warn", what })),
    strandedTargets(plan.stranded_targets),
    plan.needs_approval && h("p", null, badge("warn", t("storage.needsApproval"))),
  ];
}

/** Shows what a rebalance would move, and starts it. */
async function rebalance() {
  const { copies, nodes } = await ask("GET", "/storage/layout");
  const usable = nodes.filter((node) => ["keeps copies", "new"].includes(node.standing)).length;
  const counts = Array.from({ length: Math.max(copies, Math.min(usable, MAX_REPLICAS)) }, (_, n) => [String(n + 1), n + 1]);
  const replicas = choice("replicas", t("storage.replicas"), String(copies), counts, { hint: t("storage.replicasHint") });
  const durable = choice("min_durable", t("storage.minDurable"), "0", [["0", t("storage.usualDurable")], ...counts]);

  // Naming the same number of replicas would also reset a lower `min_durable`.
  const read = () => ({ copies: Number(replicas.read()) === copies ? 0 : Number(replicas.read()), min_durable: Number(durable.read()) });
  const describe = (/** @type {Api.StorageLayout} */ plan) => [
    h("p", null, t("storage.copies", { n: plan.copies, m: plan.min_durable })),
    plan.copies < copies && h("p", null, badge("bad", t("storage.fewer"))),
    describePlan(plan),
  ];
  const send = (request, /** @type {Api.StorageLayout} */ plan) => {
    const named = { copies: plan.copies, min_durable: plan.min_durable };
    return askingAboutRisk((isAccepted) => ask("POST", "/storage/layout/apply", isAccepted ? named : request, plan));
  };

  const options = { title: t("storage.rebalance"), text: t("storage.rebalanceText"), content: [replicas.element, durable.element], yes: t("storage.start") };
  const preview = (request) => ask("POST", "/storage/layout/plan", request);
  if (await planDialog({ ...options, read, preview, describe, send })) frame.reload();
}

function layoutCard(/** @type {StorageNodes} */ { layout, placement }) {
  if (!(layout?.epoch > 0)) return null;
  const unused = placement?.nodes.filter((node) => node.standing === "new").map((node) => node.name) ?? [];
  return card(
    t("storage.layout"),
    h("p", null, t("storage.copies", { n: layout.replicas, m: layout.min_durable })),
    unused.length > 0 && h("p", null, badge("warn", t("storage.unused", { names: unused.join(", ") }))),
    placement?.moving_groups > 0 && h("p", null, badge("busy", t("storage.moving", { bytes: bytes(placement.left_bytes) }))),
    [placement?.waits ?? [], placement?.warnings ?? []].flat().map((what) => problem({ level: "warn", what })),
    strandedTargets(placement?.stranded_targets),
    placement && may("admin") && h("p", null, action(t("storage.rebalance"), rebalance, { kind: unused.length ? "primary" : "" })),
  );
}

function gcCard(/** @type {Api.GarbageCollection} */ gc) {
  const run = action(t("storage.gcRun"), () => ask("POST", "/storage/gc/run").then(frame.reload), { done: t("storage.gcStarted") });
  return card(
    t("storage.gc"),
    h("p", null, word("storage.gc", gc.state), gc.last_unix_ms > 0 && [" · ", t("storage.gcFreed", { bytes: bytes(gc.freed_bytes) }), " ", when(gc.last_unix_ms)]),
    gc.reason && problem({ what: gc.reason, next: gc.next, remedies: gc.remedies }),
    may("admin") && gc.state !== "needs confirmation" && h("p", null, run),
  );
}

function nodeTable(/** @type {StorageNode[]} */ nodes) {
  /** @type {Column<StorageNode>[]} */
  const columns = [
    { title: t("storage.node"), main: true, sort: (node) => node.name, cell: (node) => h("a", { class: "name", href: address("storageNode", { node: node.name }) }, node.name) },
    { title: t("state"), sort: (node) => node.state, cell: nodeState },
    { title: t("storage.layout"), cell: standing },
    { title: t("storage.zone"), sort: (node) => node.zone, cell: (node) => node.zone },
    { title: t("storage.stored"), number: true, sort: (node) => node.stored_bytes, cell: (node) => bytes(node.stored_bytes) },
    { title: t("storage.free"), number: true, sort: (node) => node.free_bytes, cell: (node) => bytes(node.free_bytes) },
    { title: t("storage.fullIn"), number: true, cell: (node) => fullIn(node.days_until_full) },
    { title: t("storage.damaged"), number: true, cell: (node) => (node.damaged_records ? badge("bad", node.damaged_records) : 0) },
  ];
  return table(columns, nodes, { label: t("storage"), key: (node) => node.name });
}

function largestTable(/** @type {Api.VmUsage[]} */ largest) {
  /** @type {Column<Api.VmUsage>[]} */
  const columns = [
    { title: t("workload"), main: true, cell: (vm) => vmName(vm.vm, vm.name) },
    { title: t("storage.added"), number: true, cell: (vm) => bytes(vm.stored_bytes) },
    { title: t("storage.points"), number: true, cell: (vm) => vm.points },
  ];
  return [h("h2", null, t("storage.largest")), table(columns, largest, { label: t("storage.largest"), key: (vm) => vm.vm })];
}

function coordinatorTable(/** @type {Api.CoordinatorStatus[]} */ coordinators) {
  /** @type {Column<Api.CoordinatorStatus>[]} */
  const columns = [
    { title: t("storage.address"), main: true, cell: (member) => h("span", { class: "name" }, member.address) },
    { title: t("state"), cell: (member) => badge(["unreachable", "outdated"].includes(member.role) ? "bad" : "plain", word("storage.member", member.role)) },
    { title: t("storage.version"), cell: (member) => member.release },
    { title: t("storage.behind"), number: true, cell: (member) => member.behind },
    { title: t("storage.free"), number: true, cell: (member) => (member.free_bytes ? bytes(member.free_bytes) : "") },
  ];
  return [h("h2", null, t("storage.coordinators")), table(columns, coordinators, { label: t("storage.coordinators") })];
}

export const storage = definePage("storage", {
  topics: ["storage", "alarms", "points"],
  async load() {
    // A user who is scoped to groups does not see garbage collection.
    const [nodes, members, gc, tokens] = await Promise.all([loadNodes(), ask("GET", "/coordinators"), may("admin") && ask("GET", "/storage/gc").catch(() => null), openTokens("storage")]);
    return { ...nodes, ...members, gc, tokens };
  },
  render: (data) => [
    pageTitle(t("storage"), may("admin") && action(t("join.addNode"), addStorageNodes, { kind: "primary" })),
    data.nodes.length === 0
      ? empty(t("storage.none"), t("storage.noneText"))
      : [h("div", { class: "cards" }, card(t("storage.capacity"), roomLine(data), capacityChart(data.room)), layoutCard(data), data.gc && gcCard(data.gc)), nodeTable(data.nodes)],
    tokenList(data.tokens),
    data.largest?.length > 0 && largestTable(data.largest),
    coordinatorTable(data.coordinators),
  ],
});
