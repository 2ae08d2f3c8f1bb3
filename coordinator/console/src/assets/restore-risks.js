// The boxes with which an operator accepts the risks of a restore or a rollback.

import { h } from "./dom.js";
import { option, problem } from "./parts.js";
import { t, word } from "./texts.js";
import "./texts/restore.js";

const RISK_OPTIONS = ["again", "connect", "decrypt", "force"];

/** A box appears when a plan names its option, and stays while it is ticked. `point` is the list of recovery points. */
export function riskChoices(/** @type {HTMLSelectElement} */ point = null) {
  const ownBoxes = RISK_OPTIONS.map((name) =>
    h("input", { type: "checkbox", name: `accept-${name}`, value: name, "data-option": name }),
  );
  const infected = infectedChoice(point);
  const boxes = [...ownBoxes, infected.box];
  const ownLabels = ownBoxes.map((box) => Object.assign(option(box, word("accept", box.value)), { hidden: true }));
  const labels = [...ownLabels, infected.label];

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

/** The box that accepts an infected point; it is hidden at first. Its tick does not pass to another `point`. */
export function infectedChoice(/** @type {HTMLSelectElement} */ point = null) {
  const box = h("input", {
    type: "checkbox",
    name: "accept_infected",
    value: "accept_infected",
    "data-option": "accept-infected",
  });
  point?.addEventListener("input", () => (box.checked = false));

  return { box, label: Object.assign(option(box, t("option.accept-infected")), { hidden: true }) };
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
