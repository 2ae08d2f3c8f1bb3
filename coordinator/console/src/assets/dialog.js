// Questions and small forms in front of the page.

import { fill, h } from "./dom.js";
import { failure, field } from "./parts.js";
import { t } from "./texts.js";

/**
 * Opens a dialog. `yes` is the text of its button; without it the dialog only shows `text` and `content`.
 * `submit()` makes the call: if that fails, the dialog stays open and shows why. With `name`, a person must type that name first.
 * `isBlocked()` disables the button; it is asked after each `input` event.
 * Resolves with the answer of `submit`, or true; with false if the dialog was closed.
 * @typedef {{ title: string, text?: unknown, content?: unknown, yes?: string, no?: string, name?: string, kind?: string, wide?: boolean, isBlocked?: () => boolean, submit?: () => unknown }} DialogOptions
 * @param {DialogOptions} options
 */
export function dialog({ title, text, content, yes, no = t(yes ? "cancel" : "close"), name = null, kind = "primary", wide = false, isBlocked = () => false, submit = () => true }) {
  return new Promise((resolve) => {
    const end = (answer) => {
      element.close();
      element.remove();
      resolve(answer);
    };
    const confirmed = () => !isBlocked() && (name === null || typed.value.trim() === name.trim());
    const typed = h("input", { name: "confirm", autocomplete: "off" });
    const go = h("button", { type: "submit", class: kind, disabled: name !== null || isBlocked() }, yes);
    const refused = h("div", { class: "refused" });
    let isSending = false;
    const send = async (event) => {
      event.preventDefault();
      if (!yes) return;
      go.disabled = isSending = true;
      try {
        end((await submit()) ?? true);
      } catch (error) {
        fill(refused, failure(error));
        isSending = false;
        go.disabled = !confirmed();
      }
    };
    const close = h("button", { type: "button", autofocus: kind === "danger" && name === null, onclick: () => end(false) }, no);
    const element = h(
      "dialog",
      { class: wide && "wide", "aria-label": title, oncancel: () => end(false) },
      h("h2", null, title),
      text && h("p", null, text),
      h("form", { onsubmit: send, oninput: () => (go.disabled = isSending || !confirmed()) }, content, name !== null && field(t("typeName", { name }), typed), refused, h("p", { class: "buttons" }, yes && go, close)),
    );
    document.body.append(element);
    element.showModal();
    // Otherwise the first option has the focus, and a space in the name would switch it. A long plan stays at its top.
    if (name !== null) typed.focus({ preventScroll: true });
  });
}

/** Asks before something is lost. @param {DialogOptions} options */
export function confirm(options) {
  return dialog({ kind: "danger", ...options });
}
