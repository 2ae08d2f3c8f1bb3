// Warnings before a change ends off-site copies or other protection.

import { ask } from "./api.js";
import { confirm } from "./dialog.js";
import { h } from "./dom.js";
import { groupPath } from "./group-path.js";
import { badge } from "./parts.js";
import { describeRetention } from "./retention-picker.js";
import { t, word } from "./texts.js";
import "./texts/copy-loss.js";

const MAX_NAMED = 7;

/** The first names of `count` VMs. */
export function someNames(names, count = names.length) {
  return names.slice(0, MAX_NAMED).join(", ") + (count > MAX_NAMED ? ` ${t("andMore", { n: count - MAX_NAMED })}` : "");
}

function lostProtection(/** @type {Api.LostProtection} */ { kind, retention }) {
  if (!retention) return word("lost", kind);
  return t("loss.retention", { from: describeRetention(retention.from), to: describeRetention(retention.to) });
}

/** A paragraph for each target, policy and protection of a `copy_loss`. The form itself continues the copies to the target `continued` for `members`. */
export function lossWarnings(/** @type {Api.CopyLoss} */ loss, { continued = "", members = [] } = {}) {
  const vms = (loss?.vms ?? []).filter((vm) => vm.target !== continued || !members.some((member) => member.vm === vm.vm));
  const targets = [...new Set(vms.map((vm) => vm.target))];
  const texts = [
    ...targets.map((target) => t("loss.vms", { target, vms: someNames(vms.filter((vm) => vm.target === target).map((vm) => vm.name)) })),
    ...(loss?.orphaned_policies ?? []).map((policy) => t("loss.policy", { policy })),
    ...(loss?.protections ?? []).map((lost) => t("loss.protection", { what: lostProtection(lost), vms: someNames(lost.vm_names, lost.vm_count) })),
  ];
  return texts.map((text) => h("p", null, badge("warn", text)));
}

/** Asks whether to go on, if there are any warnings. */
export async function acceptsLoss(warnings) {
  return warnings.length === 0 || confirm({ title: t("loss.title"), text: t("loss.text"), content: warnings, yes: t("loss.accept") });
}

/** Changes a group as its preview shows. Gives false if that would end a protection, and the person does not want it. */
export async function changeGroup(group, settings) {
  const path = await groupPath(group);
  const plan = await ask("POST", "/groups/preview", { ...settings, group });
  if (!(await acceptsLoss(lossWarnings(plan.copy_loss)))) return false;
  return ask("PATCH", path, { ...settings, reduce_protection: true }, plan);
}
