// The dialog that puts the disks of an existing VM back to a recovery point.

import { ask } from "./api.js";
import { confirm } from "./dialog.js";
import { fill, h } from "./dom.js";
import { latest } from "./form.js";
import { jobPage } from "./job-parts.js";
import { failure, field, folded, option, pointSelect, problem, prose } from "./parts.js";
import { obstacles, restoreEffects, restoreOutline } from "./restore-effects.js";
import { discardChoice, pointDoubt, riskChoices } from "./restore-risks.js";
import { t } from "./texts.js";
import "./texts/restore.js";

const BOOT_CHECK_SECONDS = 300;

/** `pointId`: without it, the point before an unusual change is chosen, or else the newest good one. */
export async function rollBack(wanted, pointId = null) {
  const details = await ask("GET", `/vms/${encodeURIComponent(wanted)}`);
  const { vm, points } = details;
  if (points.length === 0) throw new Error(t("noPoints"));
  const name = vm?.name ?? points[0].vm_name;

  const point = pointSelect(
    [...points, ...(details.ways_back ?? [])],
    pointId ?? details.safer_point_id ?? details.latest_point_id,
  );
  const [start, keep, quick, boot] = ["start", "keep", "quick", "boot"].map((key) =>
    h("input", {
      type: "checkbox",
      name: key,
      "data-option": { start: "power-on", keep: "keep-replaced", boot: "boot-check" }[key],
    }),
  );
  const risks = riskChoices();
  const discard = discardChoice(keep);
  const request = () => ({
    point_id: point.value,
    power_on: start.checked,
    keep_replaced: keep.checked,
    discard: discard.box.checked,
    quick: quick.checked,
    boot_check_seconds: boot.checked ? BOOT_CHECK_SECONDS : 0,
    ...risks.accepted(),
  });

  const plan = h("div", { "aria-live": "polite" });
  let isBlocked = true;
  const replan = latest(
    () =>
      ask("POST", "/rollbacks/plan", request()).then(
        (answer) => answer.plan,
        (error) => ({ error }),
      ),
    (found) => {
      isBlocked = Boolean(found.error) || found.obstacles.length > 0;
      risks.offer(found.risk_options);
      fill(plan, found.error ? failure(found.error) : planned(found));
      plan.dispatchEvent(new Event("input", { bubbles: true }));
    },
  );
  // What is started must be what the plan shows.
  const changed = () => {
    isBlocked = true;
    replan();
  };
  replan();

  const advanced = folded(
    t("advanced"),
    option(quick, t("rollback.quick"), t("rollback.quickHint")),
    option(boot, t("restore.bootCheck")),
  );
  const choices = h(
    "div",
    { class: "more", oninput: changed },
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
    isBlocked: () => isBlocked,
    submit: async () => (location.hash = jobPage((await ask("POST", "/rollbacks", request())).job)),
  });
}

function planned(/** @type {Api.RestorePlan} */ plan) {
  const remarks = plan.remarks.filter((remark) => !plan.warnings.includes(remark) && remark !== plan.unchecked);
  return [
    obstacles(plan),
    [plan.unchecked, ...plan.warnings].filter(Boolean).map((what) => problem({ level: "warn", what })),
    restoreOutline(plan.outline),
    remarks.length > 0 &&
      h(
        "ul",
        null,
        remarks.map((text) => h("li", null, prose(text))),
      ),
    restoreEffects(plan.effects),
  ];
}
