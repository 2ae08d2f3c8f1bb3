// The plan beside a form. It follows the form, and the form can start only what it shows.

import { h } from "./dom.js";
import { latest } from "./form.js";
import { t } from "./texts.js";

/**
 * `read` gives the form's request, `preview` asks what that would do, and `show` displays the answer or the error.
 * @template Request, Answer
 * @param {{ read: () => Request, preview: (request: Request) => Promise<Answer>, show: (outcome: { answer?: Answer, error?: any }) => unknown }} form
 */
export function livePlan({ read, preview, show }) {
  /** @type {{ request: Request, answer?: Answer, error?: any }} */
  let shown = null;

  const fetchPlan = async () => {
    const request = read();
    try {
      return { request, answer: await preview(request) };
    } catch (error) {
      return { request, error };
    }
  };
  const refresh = latest(fetchPlan, (outcome) => {
    shown = outcome;
    show(outcome);
  });

  const replan = (pause = 0) => {
    shown = null;
    refresh(pause);
  };

  return {
    /** Call it after each change of the form, with a pause if a person is typing. */
    replan,
    /** Stands below obstacles, which a person may have removed elsewhere. */
    checkAgain: () => h("p", null, h("button", { type: "button", onclick: () => replan() }, t("preview.checkAgain"))),
    /** Resolves when the plan of the present form is shown. */
    settled: refresh.flush,
    /** The answer on the page; undefined while it is outdated, and after an error. */
    answer: () => shown?.answer,
    /**
     * Runs `send` with the request and the answer that are shown. If something has changed since, the new plan appears, and the failure has the differences.
     * @template Result
     * @param {(request: Request, answer: Answer) => Promise<Result>} send
     */
    async confirm(send) {
      if (!shown?.answer) throw shown?.error ?? new Error(t("preview.pending"));
      try {
        return await send(shown.request, shown.answer);
      } catch (error) {
        if (error.isOutdated) replan();
        throw error;
      }
    },
  };
}
