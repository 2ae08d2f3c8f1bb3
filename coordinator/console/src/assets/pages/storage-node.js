// One storage node: its zone and weight, and draining, replacing and removing it.

import { Failure, ask, askToEdit } from "../api.js";
import { dialog } from "../dialog.js";
import { h } from "../dom.js";
import { choice, text } from "../form.js";
import { bytes } from "../format.js";
import { addStorageNodes } from "../join.js";
import { action, card, facts, may, option, pageTitle, problem, when } from "../parts.js";
import { planDialog } from "../plan-dialog.js";
import { quantity } from "../quantity.js";
import { address, definePage, frame } from "../routes.js";
import { t } from "../texts.js";
import { describePlan, fullIn, loadNodes, nodeState, standing, strandedTargets } from "./storage.js";

/** @typedef {import("./storage.js").StorageNode} StorageNode */

const path = (name) => /** @type {const} */ (`/storage/nodes/${encodeURIComponent(name)}`);
const buttons = (...all) => h("p", { class: "buttons" }, all);

/** `fieldOf` gives the field for the node as it is stored now, and `save` confirms that with its value. */
async function editPlacement(name, /** @type {(node: Api.LayoutNode) => any} */ fieldOf, save) {
  const opened = await askToEdit("/storage/layout");
  const node = opened.nodes.find((one) => one.name === name);
  if (!node) throw new Error(t("storage.unknown", { name }));

  const { element, read, first } = fieldOf(node);
  const submit = () => JSON.stringify(read()) !== first && save(read(), opened);
  await dialog({ title: name, text: t("storage.placementText"), content: element, yes: t("save"), submit });
}

function editZone(name) {
  const fieldOf = (node) => text("zone", t("storage.zone"), node.zone, { required: true, hint: t("storage.zoneHint") });
  return editPlacement(name, fieldOf, (zone, opened) => ask("POST", `${path(name)}/zone`, { zone }, opened));
}

function editCapacity(name) {
  const fieldOf = (node) => quantity("capacity_bytes", t("storage.weight"), node.capacity_bytes, { unit: "GiB", hint: t("storage.weightHint") });
  return editPlacement(name, fieldOf, (size, opened) => ask("POST", `${path(name)}/capacity`, { capacity_bytes: size }, opened));
}

/** With `cancel`, the node keeps its replicas after all. */
function drain(name, cancel) {
  const texts = cancel
    ? { title: name, yes: t("storage.keep") }
    : { title: t("storage.drainTitle", { name }), text: t("storage.drainText"), yes: t("storage.drain") };
  return planDialog({
    ...texts,
    read: () => ({ cancel }),
    preview: (request) => ask("POST", `${path(name)}/drain`, { ...request, dry_run: true }),
    describe: describePlan,
    send: (request, plan) => ask("POST", `${path(name)}/drain`, request, plan),
  });
}

function replace(name, unused) {
  const other = choice("new", t("storage.successor"), unused[0], unused.map((one) => [one, one]));
  return planDialog({
    title: t("join.replace", { name }),
    text: t("storage.replaceText"),
    content: other.element,
    yes: t("storage.replace"),
    read: () => ({ new: other.read() }),
    preview: (request) => ask("POST", `${path(name)}/replace`, { ...request, dry_run: true }),
    describe: describePlan,
    send: (request, plan) => ask("POST", `${path(name)}/replace`, request, plan),
  });
}

async function remove(name) {
  const force = h("input", { type: "checkbox", name: "force" });
  const loseData = h("input", { type: "checkbox", name: "lose_data" });
  const loss = option(loseData, t("storage.loseData"), t("storage.loseDataText"));
  loss.hidden = true;
  force.onclick = () => {
    loss.hidden = !force.checked;
    loseData.checked = false;
  };

  const removed = await planDialog({
    title: t("storage.removeTitle", { name }),
    text: t("storage.removeText"),
    content: [option(force, t("storage.gone"), t("storage.goneText")), loss],
    name,
    kind: "danger",
    yes: t("storage.remove"),
    read: () => ({ force: force.checked, lose_data: loseData.checked }),
    preview: (request) => ask("DELETE", path(name), { ...request, dry_run: true }),
    describe: describePlan,
    // The plan names the targets that lose this node, and the confirmation is bound to it.
    send: (request, plan) => ask("DELETE", path(name), { ...request, reduce_protection: true }, plan),
  });
  if (removed) location.hash = address("storage");
}

function maintenance(/** @type {StorageNode} */ { name, place }, /** @type {StorageNode[]} */ nodes) {
  const change = (label, run) => action(label, () => run().then(() => frame.reload()));
  const unused = nodes.filter((other) => other.name !== name && other.place?.standing === "new").map((other) => other.name);
  const isLeaving = ["draining", "drained"].includes(place.standing);
  const isInUse = place.standing !== "new";

  const placement = facts([[t("storage.zone"), place.zone], [t("storage.capacity"), bytes(place.capacity_bytes)]]);
  const draining = isInUse && change(t(isLeaving ? "storage.keep" : "storage.drain"), () => drain(name, isLeaving));
  const replacing = unused.length ? change(t("storage.replace"), () => replace(name, unused)) : action(t("join.addNode"), addStorageNodes);
  return h(
    "div",
    { class: "cards" },
    card(t("storage.placement"), placement, buttons(change(t("storage.setZone"), () => editZone(name)), change(t("storage.setCapacity"), () => editCapacity(name)))),
    card(t("storage.takeOut"), h("p", null, t("storage.takeOutText")), buttons(draining, action(t("storage.remove"), () => remove(name)))),
    place.groups > 0 && card(t("storage.replace"), h("p", null, t(unused.length ? "storage.replaceText" : "storage.replaceFirst")), buttons(replacing)),
  );
}

export const storageNode = definePage("storageNode", {
  topics: ["storage", "alarms", "points"],
  async load({ node: name }) {
    const [{ nodes, placement }, { alarms }] = await Promise.all([loadNodes(), ask("GET", "/alarms")]);
    const node = nodes.find((one) => one.name === name);
    if (!node) throw new Failure(404, { message: t("storage.unknown", { name }) });
    const stranded = placement?.stranded_targets.filter((target) => target.node === name);
    return { node, nodes, stranded, waits: placement?.waits ?? [], alarms: alarms.filter((alarm) => alarm.object === `storage/${name}`) };
  },
  render: ({ node, nodes, stranded, waits, alarms }) => [
    pageTitle(node.name),
    alarms.map(({ what, next, remedies }) => problem({ level: "bad", what, next, remedies })),
    waits.map((what) => problem({ level: "warn", what })),
    strandedTargets(stranded),
    facts([
      [t("state"), nodeState(node)],
      node.place && [t("storage.layout"), standing(node)],
      [t("storage.address"), node.addresses?.join(", ")],
      [t("storage.stored"), bytes(node.stored_bytes)],
      [t("storage.free"), bytes(node.free_bytes)],
      node.days_until_full !== null && [t("storage.fullIn"), fullIn(node.days_until_full)],
      [t("storage.chunks"), node.chunks.toLocaleString()],
      [t("storage.behind"), node.catching_up_ids.toLocaleString()],
      [t("storage.damaged"), node.damaged_records],
      [t("storage.scrubbed"), when(node.scrubbed_unix_ms)],
    ]),
    may("admin") && node.place && maintenance(node, nodes),
  ],
});
