// The coordinator and the hosts name options as the command line spells them. The console shows its own names for them.

import { h } from "./dom.js";
import { t, word } from "./texts.js";
import "./texts/options.js";

/**
 * The label of the control for an option such as "to-host", or for a key such as "to_host"; one in a dialog comes first.
 * A control has the option in `data-option`, or its name ends with the key.
 */
export function controlLabel(option) {
  const key = CSS.escape(option.replaceAll("-", "_"));
  // Boxes with values are the items of a list.
  const selectors = [
    `[data-option="${CSS.escape(option)}"]`,
    `[name="${key}"]:not([type="checkbox"][value]), [name$=".${key}"]`,
  ];
  const control = ["dialog", "main"]
    .flatMap((place) => selectors.map((one) => document.querySelector(`${place} :is(${one})`)))
    .find(Boolean);
  return control?.closest("label")?.querySelector("span")?.firstChild?.textContent;
}

/** What the console calls an option: the label of its control on this page, or on another one. Only the command line has the rest. */
export function optionName(option, isOff = false) {
  const name = controlLabel(option) ?? word("option", option);
  if (name === option)
    return [`${t("onCommandLine")} `, h("code", { class: "whole" }, `--${option}${isOff ? "=false" : ""}`)];
  return [h("q", null, name), isOff && ` ${t("unticked")}`];
}
