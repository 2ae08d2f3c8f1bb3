// The ticked rows of a table. Their keys are in the address.

import { h } from "./dom.js";
import { frame, remember } from "./routes.js";
import { t } from "./texts.js";
import "./texts/selection.js";

/**
 * @template Row
 * @typedef {{ keys: string[], change: (keys: string[]) => void, unlisted: Row[], bar: typeof selectionBar }} Selection
 */

/**
 * The selection in a list parameter of the page. If a table shows only a part of its list, the page loads the other ticked
 * rows as `unlisted`. A ticked row that is in neither no longer exists.
 * @template Parameters
 * @template [Row=never]
 * @param {Parameters} parameters
 * @param {keyof Parameters & string} name
 * @param {Row[]} unlisted
 * @returns {Selection<Row>}
 */
export function selectionIn(parameters, name, unlisted = []) {
  const change = (keys) => {
    remember(parameters, /** @type {any} */ ({ [name]: keys }));
    frame.redraw();
  };
  return { keys: /** @type {string[]} */ (parameters[name]), change, unlisted, bar: selectionBar };
}

/** What is ticked, with the buttons for all of it. `listed` are the `rows` that a filter leaves. */
function selectionBar({ keys, change, unlisted }, { rows, listed, key, name, actions }) {
  if (keys.length === 0) return null;

  const ticked = new Set(keys);
  const existing = new Map([...rows, ...unlisted].map((row) => [key(row), row]));
  const selected = [...existing.values()].filter((row) => ticked.has(key(row)));
  const listedKeys = new Set(listed.map(key));
  const hidden = selected.filter((row) => !listedKeys.has(key(row)));
  const goneCount = ticked.size - selected.length;

  const names = hidden
    .slice(0, 3)
    .map(name)
    .concat(hidden.length > 3 ? "…" : [])
    .join(", ");
  return h(
    "div",
    { class: "selection" },
    h("strong", null, t("selected", { n: selected.length })),
    hidden.length > 0 && h("span", null, t("selectedUnlisted", { n: hidden.length, names })),
    goneCount > 0 && h("strong", { role: "status" }, t("selectedGone", { n: goneCount })),
    selected.length > 0 && actions(selected),
    h("button", { type: "button", class: "flat", "data-key": "clear", onclick: () => change([]) }, t("selectNone")),
  );
}
