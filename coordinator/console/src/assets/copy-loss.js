// Warnings before a change stops off-site copies.

import { ask } from "./api.js";
import { confirm } from "./dialog.js";
import { h } from "./dom.js";
import { badge } from "./parts.js";
import { t } from "./texts.js";
import "./texts/copy-loss.js";

const MAX_NAMED = 7;

/** A paragraph for each target and policy of a `copy_loss`. The form itself continues the copies to the target `continued` for `members`. */
export function lossWarnings(/** @type {Api.CopyLoss} */ loss, { continued = "", members = [] } = {}) {
  const vms = (loss?.vms ?? []).filter((vm) => vm.target !== continued || !members.some((member) => member.vm === vm.vm));
  const ofTarget = (target) => {
    const names = vms.filter((vm) => vm.target === target).map((vm) => vm.name);
    const more = names.length > MAX_NAMED ? ` ${t("andMore", { n: names.length - MAX_NAMED })}` : "";
    return t("loss.vms", { target, vms: names.slice(0, MAX_NAMED).join(", ") + more });
  };
  const targets = [...new Set(vms.map((vm) => vm.target))];
  const texts = [...targets.map(ofTarget), ...(loss?.orphaned_policies ?? []).map((policy) => t("loss.policy", { policy }))];
  return texts.map((text) => h("p", null, badge("warn", text)));
}

/** The warnings for a change, such as `{ delete_group: name }`. */
export function previewLoss(/** @type {Api.CopyLossRequest} */ change) {
  // A leader of an older release lacks the call.
  const unknown = (error) => (error.status === 404 ? [] : Promise.reject(error));
  return ask("POST", "/copy-loss/preview", change).then(lossWarnings, unknown);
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

/** Changes a group. Gives false if that would stop copies, and the person does not want it. */
export async function changeGroup(group, settings) {
  return (await acceptsLoss(await previewGroupLoss(group, settings))) && ask("PATCH", `/groups/${encodeURIComponent(group)}`, settings);
}
