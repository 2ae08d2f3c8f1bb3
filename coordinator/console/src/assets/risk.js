// Asks a person about a risk for which the coordinator has refused a call.

import { confirm } from "./dialog.js";
import { prose } from "./parts.js";
import { t } from "./texts.js";
import "./texts/copy-loss.js";

/**
 * Runs `call(false)`. If that is refused for a risk, and the person accepts the risk, runs `call(true)`.
 * @template Answer
 * @param {(isAccepted: boolean) => Promise<Answer>} call
 */
export async function askingAboutRisk(call) {
  try {
    return await call(false);
  } catch (error) {
    if (!error.harm) throw error;
    if (!(await confirm({ title: t("risk.title"), text: prose(error.harm), yes: t("risk.accept") }))) throw error;
    return call(true);
  }
}
