// The dialog that puts the disks of an existing VM back to a recovery point.

import { ask } from "./api.js";
import { confirm } from "./dialog.js";
import { fill, h } from "./dom.js";
import { jobPage } from "./job-parts.js";
import { livePlan } from "./live-plan.js";
import { failure, field, folded, option } from "./parts.js";
import { defaultPoint, loadPoints, pointSelect } from "./point-choice.js";
import { missingPoint, planOfOne } from "./restore-plan.js";
import { discardChoice, pointDoubt, riskChoices } from "./restore-risks.js";
import { address } from "./routes.js";
import { t } from "./texts.js";
import "./texts/restore.js";

const BOOT_CHECK_SECONDS = 300;

/** `pointId`: without it, the point before a finding or an unusual change is chosen, or else the newest good one. */
export async function rollBack(wanted, pointId = null) {
  const details = await loadPoints(wanted);
  const { vm, points } = details;
  if (points.length === 0) throw new Error(t("noPoints"));
  const name = vm?.name ?? points[0].vm_name;

  const point = pointSelect([...points, ...details.ways_back], pointId || defaultPoint(details), details.lastClean);
  const [start, keep, quick, boot] = ["start", "keep", "quick", "boot"].map((key) =>
    h("input", {
      type: "checkbox",
      name: key,
      "data-option": { start: "power-on", keep: "keep-replaced", boot: "boot-check" }[key],
    }),
  );
  const risks = riskChoices(point);
  const discard = discardChoice(keep);
  const read = () => ({
    point_id: point.value,
    power_on: start.checked,
    keep_replaced: keep.checked,
    discard: discard.box.checked,
    quick: quick.checked,
    boot_check_seconds: boot.checked ? BOOT_CHECK_SECONDS : 0,
    ...risks.accepted(),
  });

  const plan = h("div", { "aria-live": "polite" });
  const live = livePlan({
    read,
    async preview(request) {
      if (!request.point_id) throw missingPoint(point);
      return ask("POST", "/rollbacks/plan", request);
    },
    show({ answer, error }) {
      risks.offer(answer ? [answer.plan] : []);
      fill(plan, answer ? planned(answer.plan) : failure(error));
      // Some obstacles advise a restore instead.
      const restorePage = address("restore", { vm: wanted, point: point.value });
      if (point.value && isBlocked()) plan.append(live.checkAgain(), h("a", { href: restorePage }, t("restore")));
      plan.dispatchEvent(new Event("input", { bubbles: true }));
    },
  });
  const isBlocked = () => live.answer()?.plan.obstacles.length !== 0;
  const roll = (request, answer) => ask("POST", "/rollbacks", request, answer);
  live.replan();

  const advanced = folded(
    t("advanced"),
    option(quick, t("rollback.quick"), t("rollback.quickHint")),
    option(boot, t("restore.bootCheck")),
  );
  const choices = h(
    "div",
    { class: "more", oninput: () => live.replan() },
    field(t("pointToUse"), point),
    option(start, t("powerOn")),
    option(keep, t("rollback.keep"), t("rollback.keepHint")),
    discard.label,
    risks.labels,
    advanced,
  );
  return confirm({
    title: t("rollback.title", { vm: name }),
    text: t("rollback.note"),
    content: [pointDoubt(details), choices, plan],
    name,
    yes: t("rollBack"),
    wide: true,
    isBlocked,
    submit: async () => (location.hash = jobPage((await live.confirm(roll)).job)),
  });
}

function planned(/** @type {Api.RestorePlan} */ plan) {
  return planOfOne(plan, [t("rollback.plan", { vm: plan.name, host: plan.host })]);
}
