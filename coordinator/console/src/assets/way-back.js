// The dialog that undoes a rollback or a replacement. It starts what its plan shows.

import { ask } from "./api.js";
import { confirm } from "./dialog.js";
import { fill, h } from "./dom.js";
import { jobPage } from "./job-parts.js";
import { livePlan } from "./live-plan.js";
import { failure } from "./parts.js";
import { planOfOne } from "./restore-plan.js";
import { discardChoice, riskChoices } from "./restore-risks.js";
import { t } from "./texts.js";
import "./texts/job.js";

export function goBack(/** @type {Api.Job} */ job) {
  const { point_id: point, power_on: powerOn, replaces } = job.way_back;
  const name = job.target_name || job.vm_name;
  const isRollback = job.type === "rollback";
  const risks = riskChoices();
  const discard = discardChoice();
  const read = () => ({
    point_id: point,
    power_on: powerOn,
    discard: discard.box.checked,
    ...(!isRollback && { overwrite: true, replace: replaces, new_guid: replaces !== "" }),
    ...risks.accepted(),
  });

  const plan = h("div", { "aria-live": "polite" });
  const planned = (/** @type {Api.RestorePlan} */ shown) =>
    planOfOne(shown, [t("job.goBackPlan", { vm: shown.name, host: shown.host })]);
  const live = livePlan({
    read,
    preview: (request) =>
      isRollback ? ask("POST", "/rollbacks/plan", request) : ask("POST", "/restores/plan", request),
    show({ answer, error }) {
      risks.offer(answer ? [answer.plan] : []);
      fill(plan, answer ? planned(answer.plan) : failure(error));
      plan.dispatchEvent(new Event("input", { bubbles: true }));
    },
  });
  const start = (request, answer) =>
    isRollback ? ask("POST", "/rollbacks", request, answer) : ask("POST", "/restores", request, answer);
  live.replan();

  return confirm({
    title: t("job.goBackVm", { vm: name }),
    text: t("job.goBackNote"),
    content: [h("div", { oninput: () => live.replan() }, discard.label, risks.labels), plan],
    name,
    yes: t("job.goBack"),
    wide: true,
    isBlocked: () => live.answer()?.plan.obstacles.length !== 0,
    submit: async () => (location.hash = jobPage((await live.confirm(start)).job)),
  });
}
