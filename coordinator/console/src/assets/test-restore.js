// The dialog that starts test restores, below their plan.

import { ask } from "./api.js";
import { dialog } from "./dialog.js";
import { fill, h } from "./dom.js";
import { livePlan } from "./live-plan.js";
import { badge, failure, option, prose, say } from "./parts.js";
import { planOfMany } from "./restore-plan.js";
import { address, frame } from "./routes.js";
import { t } from "./texts.js";
import "./texts/vm-actions.js";

const MAX_LISTED = 8;

export function testRestoreDialog(chosen, { mayBoot = true, boot = mayBoot } = {}) {
  const boots = h("input", { type: "radio", name: "check", value: "boot", checked: boot });
  const disks = h("input", { type: "radio", name: "check", value: "disks", checked: !boot });
  const plan = h("div", { "aria-live": "polite" });

  const live = livePlan({
    read: () => ({ ...chosen, test: true, disks_only: disks.checked }),
    preview: (request) => ask("POST", "/restores/bulk/plan", request),
    show({ answer, error }) {
      fill(plan, answer ? planOfMany(answer.plan) : failure(error));
      plan.dispatchEvent(new Event("input", { bubbles: true }));
    },
  });
  live.replan();

  const checks = [option(boots, t("action.testBoot")), option(disks, t("action.testDisks"))];
  const start = (request, answer) => ask("POST", "/restores/bulk", request, answer);
  return dialog({
    title: t("testRestore"),
    text: t(mayBoot ? "action.testNote" : "action.readNote"),
    content: [mayBoot && h("div", { class: "more", oninput: () => live.replan() }, checks), plan],
    yes: t("action.startTest"),
    isBlocked: () => !live.answer()?.plan.restores.some((row) => row.state === "restore"),
    submit: async () => showJobs(await live.confirm(start)),
  });
}

function showJobs(/** @type {Api.StartedRestores} */ { jobs, plan }) {
  const blocked = plan.restores.filter((row) => row.obstacles.length > 0).slice(0, MAX_LISTED);
  const reasons = blocked.map((row) => `${row.vm_name}: ${row.obstacles.join("; ")}`);
  if (jobs.length === 0) throw new Error(reasons.join(" · "));

  if (reasons.length > 0) {
    const line = (text) => h("span", { class: "next" }, badge("bad", prose(text)));
    frame.reload();
    say([t("action.testsStarted", { n: jobs.length }), reasons.map(line)]);
  } else {
    location.hash = jobs.length === 1 ? address("job", { job: jobs[0].job_id }) : address("jobs");
  }
}
