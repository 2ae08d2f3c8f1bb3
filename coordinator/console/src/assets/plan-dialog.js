// A dialog whose button carries out the plan that it shows.

import { dialog } from "./dialog.js";
import { fill, h } from "./dom.js";
import { livePlan } from "./live-plan.js";
import { failure } from "./parts.js";
import { t } from "./texts.js";

/**
 * The plan follows the fields in `content`. `read` gives their request, and `preview` its plan, or null if nothing would change.
 * `describe` gives the elements of a plan, and `send` confirms it. The other options are those of `dialog`.
 * @template Request, Plan
 * @param {import("./dialog.js").DialogOptions & { read?: () => Request, preview: (request: Request) => Promise<Plan>,
 *   describe: (plan: Plan) => unknown, send: (request: Request, plan: Plan) => Promise<unknown> }} options
 */
export function planDialog({ read = () => null, preview, describe, send, content = null, ...options }) {
  const outcome = h("div", { class: "effects", role: "status" });
  const display = (...elements) => {
    fill(outcome, elements);
    // The dialog then asks whether its button is blocked.
    outcome.dispatchEvent(new Event("input", { bubbles: true }));
  };
  const show = ({ answer = null, error = null }) =>
    display(error ? [failure(error), plan.checkAgain()] : answer && describe(answer));

  let planned;
  const readForPlan = () => {
    const request = read();
    planned = JSON.stringify(request);
    return request;
  };
  const plan = livePlan({ read: readForPlan, preview, show });

  const follow = () => {
    const request = JSON.stringify(read());
    if (request === planned) return;

    planned = request;
    plan.replan();
    display(h("p", { class: "quiet" }, t("loading")));
  };

  const closed = dialog({
    ...options,
    content: [content && h("div", { class: "more", oninput: follow, onchange: follow }, content), outcome],
    isBlocked: () => !plan.answer(),
    submit: () => plan.confirm(send),
  });
  follow();
  return closed;
}
