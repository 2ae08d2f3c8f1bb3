// The filters above a list. Their values are part of the address.

import { h } from "./dom.js";
import { addressWith, frame } from "./routes.js";
import { t } from "./texts.js";

const TYPING_PAUSE_MS = 300;

let typing;

/**
 * Goes to the first rows of the same page with other filters. The focus and the scroll position stay.
 * @template Parameters
 * @param {Parameters} parameters
 * @param {Partial<NoInfer<Parameters>>} changes
 */
export function filter(parameters, changes) {
  history.pushState(null, "", addressWith(parameters, { offset: 0, before: 0, after: "", ...changes }));
  frame.refilter();
}

/** A box whose text the coordinator searches for, after a pause in typing. */
export function searchBox(/** @type {{ search: string }} */ parameters, label) {
  const search = ({ target: box }) => {
    clearTimeout(typing);
    // The person may have left the page meanwhile.
    typing = setTimeout(() => box.isConnected && filter(parameters, { search: box.value }), TYPING_PAUSE_MS);
  };
  return h("input", { type: "search", name: "search", placeholder: label, "aria-label": label, value: parameters.search, oninput: search });
}

/**
 * A filter with a list of values. `any` is the text for none of them. A value in the address is shown even if it is not among them.
 * @template Parameters
 * @param {Parameters} parameters
 * @param {keyof Parameters & string} name
 */
export function choice(parameters, name, any, values, { text = (value) => value, label = t(name) } = {}) {
  const chosen = String(parameters[name] || "");
  const options = [...new Set(["", ...values, chosen])];
  return h(
    "select",
    { name, "aria-label": label, onchange: (event) => filter(parameters, /** @type {any} */ ({ [name]: event.target.value })) },
    options.map((value) => h("option", { value, selected: value === chosen }, value ? text(value) : any)),
  );
}

/** The form with a page's own filters, and those by group and host. */
export function filterForm(/** @type {{ group: string, host: string }} */ parameters, { groups = [], hosts = [] } = {}, ...own) {
  return h("form", { class: "filters", role: "search", onsubmit: (event) => event.preventDefault() }, own, choice(parameters, "group", t("anyGroup"), groups), choice(parameters, "host", t("anyHost"), hosts));
}

/** The buttons that turn the pages of a list, of which `count` rows are shown. Without a `total`, `hasMore` says whether a page follows. */
export function pager(/** @type {{ offset: number }} */ parameters, { pageSize, count, total = undefined, hasMore = false }) {
  const { offset } = parameters;
  const isLast = total === undefined ? !hasMore : offset + count >= total;
  const turn = (to, text, disabled) => h("button", { type: "button", disabled, onclick: () => filter(parameters, { offset: Math.max(0, to) }) }, text);
  const range = t(total === undefined ? "rowRange" : "rows", { from: offset + 1, to: offset + count, n: total });
  return (offset > 0 || !isLast) && h("p", { class: "buttons" }, turn(offset - pageSize, t("previous"), offset === 0), count > 0 && range, turn(offset + pageSize, t("next"), isLast));
}
