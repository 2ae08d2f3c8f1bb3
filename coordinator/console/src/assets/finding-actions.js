// Marks recovery points, and dismisses findings. Each gives false if the person changed their mind.

import { ask } from "./api.js";
import { h } from "./dom.js";
import { plainPath } from "./format.js";
import { badge, field, option } from "./parts.js";
import { planDialog } from "./plan-dialog.js";
import { askingAboutRisk } from "./risk.js";
import { pointLabel } from "./point-parts.js";
import { t, word } from "./texts.js";
import "./texts/findings.js";
import "./texts/point-actions.js";
import "./texts/scan-parts.js";
import { report } from "./vm-actions.js";

const MAX_LISTED = 8;

const reasonInput = () => h("input", { name: "reason", required: true, maxlength: 200, autocomplete: "off" });

export async function mark(/** @type {Api.RecoveryPoint[]} */ points) {
  const kinds = ["suspect", "clean", ...(points.some((point) => point.mark) ? ["clear"] : [])];
  const radios = kinds.map((value) => h("input", { type: "radio", name: "mark", value, checked: value === "suspect" }));
  const chosen = () => radios.find((radio) => radio.checked).value;
  const reason = reasonInput();
  const options = radios.map((radio) => option(radio, word("markAs", radio.value), word("markHint", radio.value)));
  const followKind = () => (reason.required = chosen() !== "clear");
  const choices = h(
    "div",
    { class: "choices", role: "radiogroup", "aria-label": t("mark.open"), oninput: followKind },
    options,
  );

  const answer = await planDialog({
    title: t("mark.title", { n: points.length, vm: points[0].vm_name }),
    content: [someOf(points, pointLabel), choices, field(t("action.reason"), reason)],
    yes: t("mark.confirm"),
    read: () => ({ point_ids: points.map((point) => point.point_id), mark: chosen() }),
    preview: (request) => ask("POST", "/points/mark", { ...request, dry_run: true }),
    describe: effects,
    send: (request, shown) => ask("POST", "/points/mark", { ...request, reason: reason.value }, shown),
  });
  return report(answer, t("mark.done"));
}

/** With `undo`, it opens dismissed findings again. */
export async function dismiss(/** @type {Api.Finding[]} */ findings, { undo = false } = {}) {
  const reason = reasonInput();
  const describe = (finding) => [finding.vm_name, finding.rule, plainPath(finding.path)].filter(Boolean).join(" · ");

  const answer = await planDialog({
    title: t(undo ? "dismiss.undoTitle" : "dismiss.title", { n: findings.length }),
    text: !undo && t("dismiss.note"),
    content: [someOf(findings, describe), !undo && field(t("action.reason"), reason)],
    kind: undo ? "primary" : "danger",
    yes: t(undo ? "dismiss.undo" : "dismiss"),
    read: () => ({ finding_ids: findings.map((finding) => finding.finding_id), undo }),
    preview: (request) => ask("POST", "/findings/dismiss", { ...request, dry_run: true }),
    describe: effects,
    send: (request, shown) =>
      askingAboutRisk((isAccepted) =>
        ask("POST", "/findings/dismiss", { ...request, reason: reason.value, accept_infected: isAccepted }, shown),
      ),
  });
  return report(answer, t(undo ? "dismiss.undone" : "dismiss.done", { n: answer.changed }));
}

function someOf(items, describe) {
  const others = items.length - MAX_LISTED;
  const rows = items.slice(0, MAX_LISTED).map((item) => h("li", null, describe(item)));
  return h("ul", { class: "names" }, rows, others > 0 && h("li", null, t("andMore", { n: others })));
}

function effects(/** @type {Api.FindingEffects} */ { vms, released_points: released, needs_approval: needsApproval }) {
  const outcome = (/** @type {Api.VmFindingEffect} */ { vm_name: vm, open_findings: n, last_clean: point }) =>
    point ? t("effect.lastClean", { vm, n, point: pointLabel(point) }) : t("effect.unknown", { vm, n });

  return [
    someOf(vms, outcome),
    released > 0 && h("p", null, badge("warn", t("effect.released", { n: released }))),
    needsApproval && h("p", null, t("effect.approval")),
  ];
}
