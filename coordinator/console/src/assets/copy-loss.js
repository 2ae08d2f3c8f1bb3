// Warnings before a change ends off-site copies or other protection.

import { ask } from "./api.js";
import { confirm } from "./dialog.js";
import { h } from "./dom.js";
import { badge } from "./parts.js";
import { t, word } from "./texts.js";
import "./texts/copy-loss.js";

const MAX_NAMED = 7;

/** The first names of `count` VMs. */
function someNames(names, count = names.length) {
  return names.slice(0, MAX_NAMED).join(", ") + (count > MAX_NAMED ? ` ${t("andMore", { n: count - MAX_NAMED })}` : "");
}

/** A paragraph for each target, policy and protection of a `copy_loss`. The form itself continues the copies to the target `continued` for `members`. */
export function lossWarnings(/** @type {Api.CopyLoss} */ loss, { continued = "", members = [] } = {}) {
  const vms = (loss?.vms ?? []).filter((vm) => vm.target !== continued || !members.some((member) => member.vm === vm.vm));
  const targets = [...new Set(vms.map((vm) => vm.target))];
  const texts = [
    ...targets.map((target) => t("loss.vms", { target, vms: someNames(vms.filter((vm) => vm.target === target).map((vm) => vm.name)) })),
    ...(loss?.orphaned_policies ?? []).map((policy) => t("loss.policy", { policy })),
    ...(loss?.protections ?? []).map((lost) => t("loss.protection", { what: word("lost", lost.kind), vms: someNames(lost.vm_names, lost.vm_count) })),
  ];
  return texts.map((text) => h("p", null, badge("warn", text)));
}

/** The warnings for a change, such as `{ delete_group: name }`. */
export function previewLoss(/** @type {Api.CopyLossRequest} */ change) {
  return ask("POST", "/copy-loss/preview", change).then(lossWarnings);
}

/** The warnings for these settings of a group; `group` is empty for a new one. */
export async function previewGroupLoss(group, settings, continued = "") {
  const { copy_loss: loss, members } = await ask("POST", "/groups/preview", { ...settings, group });
  return lossWarnings(loss, { continued, members });
}

/** Asks whether to go on, if there are any warnings. */
export async function acceptsLoss(warnings) {
  return warnings.length === 0 || confirm({ title: t("loss.title"), text: t("loss.text"), content: warnings, yes: t("loss.accept") });
}

/** Changes a group. Gives false if that would end a protection, and the person does not want it. */
export async function changeGroup(group, settings) {
  return (await acceptsLoss(await previewGroupLoss(group, settings))) && ask("PATCH", `/groups/${encodeURIComponent(group)}`, { ...settings, reduce_protection: true });
}
