// The question before a remedy: what it does, what is lost, and whether it can be undone.

import { ask } from "./api.js";
import { lossWarnings } from "./copy-loss.js";
import { confirm } from "./dialog.js";
import { h } from "./dom.js";
import { instant } from "./format.js";
import { badge, failure, prose } from "./parts.js";
import { t } from "./texts.js";
import "./texts/copy-loss.js";

/** With so few VMs, the dialog shows the time of each recovery point at once. */
const MAX_UNFOLDED = 2;

/**
 * Shows the preview of `request`, and confirms it with `submit`. If it is outdated by then, the question returns with the differences and the new preview.
 * @param {string} title
 * @param {Api.ConfirmationRequest} request
 * @param {(shown: Api.ConfirmationPreview) => Promise<unknown>} submit
 */
export async function confirmAction(title, request, submit, outdated = null) {
  const preview = await ask("POST", "/confirmations/preview", request);
  const { effects, losses, copy_loss: copyLoss, undo, name_to_type: name } = preview;
  const content = h(
    "div",
    { class: "effects" },
    outdated && failure(outdated),
    effects.map((sentence) => h("p", null, prose(sentence))),
    losses.map((loss) => lostPoints(loss, losses.length <= MAX_UNFOLDED)),
    lossWarnings(copyLoss),
    h("p", { class: "undo" }, h("strong", null, prose(undo))),
  );

  const send = () => submit(preview).catch((error) => (error.isOutdated ? error : Promise.reject(error)));
  const answer = await confirm({ title, content, name: name || null, yes: title, submit: send });
  return answer instanceof Error ? confirmAction(title, request, submit, answer) : answer;
}

function lostPoints(/** @type {Api.LostPoints} */ { vm_name: vm, target, count, taken_unix_ms: times }, open) {
  const summary = target ? t("loss.copies", { vm, target, n: count }) : t("loss.points", { vm, n: count });
  const others = count > times.length && h("li", null, t("andMore", { n: count - times.length }));
  return h(
    "details",
    { open },
    h("summary", null, badge("bad", summary)),
    h(
      "ul",
      null,
      times.map((at) => h("li", null, instant(at))),
      others,
    ),
  );
}
