// Asks a person about a risk for which the coordinator has refused a call.

import { confirm } from "./dialog.js";
import { t } from "./texts.js";
import "./texts/copy-loss.js";

const RISK_NOT_ACCEPTED = "OUT-C-0201";

/**
 * Runs `call(false)`. If that is refused for a risk, and the person accepts the risk, runs `call(true)`.
 * @template Answer
 * @param {(isAccepted: boolean) => Promise<Answer>} call
 */
export async function askingAboutRisk(call) {
  try {
    return await call(false);
  } catch (error) {
    if (error.code !== RISK_NOT_ACCEPTED) throw error;
    // The button takes the place of the option that the message names.
    const harm = error.message.replace(/; --[^;]* accepts this$/, "");
    if (!(await confirm({ title: t("risk.title"), text: harm, yes: t("risk.accept") }))) throw error;
    return call(true);
  }
}
