// The filters above a list. Their values are part of the address.

import { h } from "./dom.js";
import { frame } from "./routes.js";
import { t } from "./texts.js";

const TYPING_PAUSE_MS = 300;

let typing;

/** Goes to the same page with other filters. The focus and the scroll position stay. */
export function filter(changes) {
  const [page, search] = location.hash.split("?");
  const next = new URLSearchParams(search);
  next.delete("offset");
  next.delete("before");
  for (const [name, value] of Object.entries(changes)) value ? next.set(name, value) : next.delete(name);
  history.pushState(null, "", `${page}${next.size ? `?${next}` : ""}`);
  frame.refilter();
}

/** A box whose text the coordinator searches for, after a pause in typing. */
export function searchBox(query, label) {
  const search = (event) => {
    clearTimeout(typing);
    const { value } = event.target;
    typing = setTimeout(() => filter({ search: value }), TYPING_PAUSE_MS);
  };
  return h("input", { type: "search", name: "search", placeholder: label, "aria-label": label, value: query.get("search") ?? "", oninput: search });
}

/** A filter with a list of values. `any` is the text for none of them. */
export function choice(query, name, any, values, { text = (value) => value, label = t(name) } = {}) {
  const chosen = query.get(name) ?? "";
  const options = [["", any], ...values.map((value) => [value, text(value)])];
  return h(
    "select",
    { name, "aria-label": label, onchange: (event) => filter({ [name]: event.target.value }) },
    options.map(([value, shown]) => h("option", { value, selected: value === chosen }, shown)),
  );
}

/** The form with a page's own filters, and those by group and host. */
export function filterForm(query, { groups = [], hosts = [] } = {}, ...own) {
  return h("form", { class: "filters", role: "search", onsubmit: (event) => event.preventDefault() }, own, choice(query, "group", t("anyGroup"), groups), choice(query, "host", t("anyHost"), hosts));
}

/** The buttons that turn the pages of a list, of which `count` rows are shown. Without a `total`, `hasMore` says whether a page follows. */
export function pager(query, { pageSize, count, total = undefined, hasMore = false }) {
  const offset = Number(query.get("offset") ?? 0);
  const isLast = total === undefined ? !hasMore : offset + count >= total;
  const turn = (to, text, disabled) => h("button", { type: "button", disabled, onclick: () => filter({ offset: Math.max(0, to) }) }, text);
  const range = t(total === undefined ? "rowRange" : "rows", { from: offset + 1, to: offset + count, n: total });
  return (offset > 0 || !isLast) && h("p", { class: "buttons" }, turn(offset - pageSize, t("previous"), offset === 0), count > 0 && range, turn(offset + pageSize, t("next"), isLast));
}
