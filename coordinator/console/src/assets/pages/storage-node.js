// One storage node: its zone and weight, and draining, replacing and removing it.

import { Failure, ask } from "../api.js";
import { confirm, dialog } from "../dialog.js";
import { h } from "../dom.js";
import { choice, request, text } from "../form.js";
import { bytes } from "../format.js";
import { addStorageNodes } from "../join.js";
import { action, card, facts, may, option, pageTitle, problem, when } from "../parts.js";
import { definePage, frame } from "../routes.js";
import { quantity } from "../quantity.js";
import { t } from "../texts.js";
import { fullIn, loadNodes, nodePath, nodeState, standing } from "./storage.js";

/** @typedef {import("./storage.js").StorageNode} StorageNode */


const path = (node) => /** @type {const} */ (`/storage/nodes/${nodePath(node.name)}`);
const buttons = (...all) => h("p", { class: "buttons" }, all);

async function editPlacement(/** @type {StorageNode} */ node) {
  const fields = [
    text("zone", t("storage.zone"), node.place.zone, { required: true, hint: t("storage.zoneHint") }),
    quantity("capacity_bytes", t("storage.weight"), node.place.capacity_bytes, { unit: "GiB", hint: t("storage.weightHint") }),
  ];
  const submit = async () => {
    const { zone, capacity_bytes } = request(fields, false);
    if (zone) await ask("POST", `${path(node)}/zone`, { zone });
    if (capacity_bytes) await ask("POST", `${path(node)}/capacity`, { capacity_bytes });
  };
  await dialog({ title: node.name, text: t("storage.placementText"), content: fields.map((one) => one.element), yes: t("save"), submit });
}

function drain(/** @type {StorageNode} */ node) {
  return dialog({ title: t("storage.drainTitle", { name: node.name }), text: t("storage.drainText"), yes: t("storage.drain"), submit: () => ask("POST", `${path(node)}/drain`) });
}

function replace(/** @type {StorageNode} */ node, unused) {
  const other = choice("new", t("storage.successor"), unused[0], unused.map((name) => [name, name]));
  const submit = () => ask("POST", `${path(node)}/replace`, { new: other.read() });
  return dialog({ title: t("join.replace", { name: node.name }), text: t("storage.replaceText"), content: other.element, yes: t("storage.replace"), submit });
}

/** Removing a node whose data no other one has loses recovery points; only the command line does that. */
async function remove(/** @type {StorageNode} */ node) {
  const force = h("input", { type: "checkbox", name: "force" });
  const removed = await confirm({
    title: t("storage.removeTitle", { name: node.name }),
    text: t("storage.removeText"),
    content: !node.online && option(force, t("storage.gone"), t("storage.goneText")),
    name: node.name,
    yes: t("storage.remove"),
    submit: () => ask("DELETE", path(node), { force: force.checked }),
  });
  if (removed) location.hash = "#/storage";
}

function maintenance(/** @type {StorageNode} */ node, /** @type {StorageNode[]} */ nodes) {
  const change = (label, run) => action(label, () => run().then(() => frame.reload()));
  const unused = nodes.filter((other) => other !== node && other.place?.standing === "new").map((other) => other.name);
  const leaving = ["draining", "drained"].includes(node.place.standing);
  const keep = change(t("storage.keep"), () => ask("POST", `${path(node)}/drain`, { cancel: true }));
  const replacing = unused.length ? change(t("storage.replace"), () => replace(node, unused)) : action(t("join.addNode"), addStorageNodes);
  return h(
    "div",
    { class: "cards" },
    card(t("storage.placement"), facts([[t("storage.zone"), node.place.zone], [t("storage.capacity"), bytes(node.place.capacity_bytes)]]), buttons(change(t("edit"), () => editPlacement(node)))),
    card(t("storage.takeOut"), h("p", null, t("storage.takeOutText")), buttons(leaving ? keep : change(t("storage.drain"), () => drain(node)), action(t("storage.remove"), () => remove(node)))),
    card(t("storage.replace"), h("p", null, t(unused.length ? "storage.replaceText" : "storage.replaceFirst")), buttons(replacing)),
  );
}

export const storageNode = definePage("storageNode", {
  topics: ["storage", "alarms", "points"],
  async load({ node: name }) {
    const [{ nodes, placement }, { alarms }] = await Promise.all([loadNodes(), ask("GET", "/alarms")]);
    const node = nodes.find((one) => one.name === name);
    if (!node) throw new Failure(404, { message: t("storage.unknown", { name }) });
    return { node, nodes, waits: placement?.waits ?? [], alarms: alarms.filter((alarm) => alarm.object === `storage/${name}`) };
  },
  render: ({ node, nodes, waits, alarms }) => [
    pageTitle(node.name),
    alarms.map(({ what, next, remedies }) => problem({ level: "bad", what, next, remedies })),
    waits.map((what) => problem({ level: "warn", what })),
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
