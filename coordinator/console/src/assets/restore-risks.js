// The boxes with which an operator accepts the risks of a restore or a rollback.

import { h } from "./dom.js";
import { option, problem } from "./parts.js";
import { t, word } from "./texts.js";
import "./texts/restore.js";

const RISK_OPTIONS = ["again", "connect", "decrypt", "force"];

/** A box appears when a plan names its option, and stays while it is ticked. */
export function riskChoices() {
  const boxes = RISK_OPTIONS.map((name) =>
    h("input", { type: "checkbox", name: `accept-${name}`, value: name, "data-option": name }),
  );
  const labels = boxes.map((box) => Object.assign(option(box, word("accept", box.value)), { hidden: true }));

  return {
    labels,
    /** The fields of the request. */
    accepted: () => Object.fromEntries(boxes.filter((box) => box.checked).map((box) => [box.value, true])),
    offer(/** @type {(Api.RestorePlan | Api.PlannedRestore)[]} */ plans) {
      for (const [index, box] of boxes.entries()) {
        labels[index].hidden = !box.checked && !plans.some((plan) => namesOption(plan, box.value));
      }
    },
  };
}

/** The remark on a VM that was restored already names an option, too. */
function namesOption(/** @type {Api.RestorePlan | Api.PlannedRestore} */ plan, name) {
  const texts = [...plan.obstacles, ...plan.remarks];
  return plan.risk_options.includes(name) || texts.some((text) => text.includes(`--${name}`));
}

/** The box that skips the way back. It excludes `keep`, the box that holds the way back. */
export function discardChoice(/** @type {HTMLInputElement} */ keep = null) {
  const box = h("input", { type: "checkbox", name: "discard-present", "data-option": "discard" });
  if (keep) {
    box.addEventListener("input", () => (keep.checked &&= !box.checked));
    keep.addEventListener("input", () => (box.checked &&= !keep.checked));
  }

  return { box, label: option(box, t("wayBack.discard"), t("wayBack.discardHint")) };
}

/** Says why the newest point is not the one that is chosen at first. An unusual change has a notice of its own. */
export function pointDoubt(/** @type {Api.VmDetails} */ { vm, latest_point_doubt: doubt }) {
  return doubt && !vm?.unusual_change && h("div", { class: "notice bad" }, problem({ what: doubt, actions: null }));
}
