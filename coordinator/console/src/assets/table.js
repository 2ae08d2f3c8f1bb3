// Tables that sort, filter and select. Their rows become blocks on a narrow screen.

import { h } from "./dom.js";
import { compareNames } from "./format.js";
import { frame } from "./routes.js";
import { t } from "./texts.js";

/** The order and filter of the open page's tables, by label. They outlast each redraw. */
const views = new Map();

export function resetTables() {
  views.clear();
}

/**
 * @template Row
 * @typedef {{ title: string, cell: (row: Row) => unknown, sort?: string | ((row: Row) => unknown), main?: boolean, number?: boolean, text?: boolean, minor?: boolean }} Column
 */

/**
 * Columns: `main` names the row, `text` may wrap,
 * `minor` gives way in a narrow window, and a title "" holds buttons.
 * Options: `label`, unique on the page; `key(row)`; `search(row)`, the text that a filter box looks at;
 * `actions(rows)`, the buttons for the rows of the `selection`, with `name(row)` for their check boxes;
 * `note(row)`, what stands below a row in its whole width;
 * `order: { by, descending, change(by, descending) }` if the coordinator sorts, and then a column's `sort` is its name there.
 * @template Row
 * @param {Column<NoInfer<Row>>[]} columns
 * @param {Row[]} rows
 * @param {{ label?: string, key?: (row: Row) => unknown, search?: (row: Row) => string, actions?: (rows: Row[]) => unknown, name?: (row: Row) => unknown,
 *   selection?: import("./selection.js").Selection<NoInfer<Row>>, note?: (row: Row) => unknown, order?: { by: string, descending: boolean, change: (by: string, descending: boolean) => void } }} options
 */
export function table(columns, rows, { label, key, search, actions, selection, name = key, note, order } = {}) {
  if (!views.has(label)) views.set(label, { by: null, descending: false, filter: "" });
  const view = views.get(label);
  const shown = columns.filter(Boolean);
  const listed = arrange(rows, view, search, !order && shown.find((column) => column.title === view.by)?.sort);

  /** @type {Set<any>} */
  const ticked = new Set(selection?.keys);
  const select = (items) => (event) => {
    for (const item of items) event.target.checked ? ticked.add(key(item)) : ticked.delete(key(item));
    selection.change([...ticked]);
  };
  const box = (items, text) => h("td", { class: "select", "data-label": text }, h("input", { type: "checkbox", "aria-label": text, checked: items.length > 0 && items.every((item) => ticked.has(key(item))), onchange: select(items) }));
  const head = shown.map((column) => heading(column, view, order));
  const noteRow = (item, content = note?.(item)) => content && h("tr", { class: "note", "data-key": `note ${key(item)}` }, actions && h("td"), h("td", { colspan: shown.length }, content));
  const body = listed.map((item) => [
    h("tr", { "data-key": key?.(item) }, actions && box([item], t("selectRow", { name: name(item) })), shown.map((column) => h("td", { class: kind(column), "data-title": column.title }, column.cell(item)))),
    noteRow(item),
  ]);
  const filter = (event) => {
    view.filter = event.target.value;
    frame.redraw();
  };
  return h(
    "div",
    { class: "table", "data-key": label },
    search && h("input", { type: "search", class: "row-filter", placeholder: t("filterRows"), "aria-label": `${t("filterRows")}: ${label}`, value: view.filter, oninput: filter }),
    listed.length > 1 && sortMenu(shown, view, order),
    h("table", { "aria-label": label }, h("thead", null, h("tr", null, actions && box(listed, t("selectAll")), head)), h("tbody", null, body)),
    listed.length === 0 && view.filter && h("p", { class: "quiet" }, t("noRows")),
    actions && selection.bar(selection, { rows, listed, key, name, actions }),
  );
}

function arrange(rows, { filter, descending }, search, value) {
  const wanted = filter.trim().toLowerCase();
  const listed = rows.filter((row) => !wanted || search(row).toLowerCase().includes(wanted));
  const compare = (a, b) => (typeof a === "string" ? compareNames(a, b) : a - b);
  return value ? listed.sort((a, b) => compare(value(a), value(b)) * (descending ? -1 : 1)) : listed;
}

function kind(column) {
  return ["number", "main", "text", "minor"].filter((name) => column[name]).concat(column.title === "" ? "act" : []).join(" ") || null;
}

function heading(column, view, order) {
  if (column.title === "") return h("td");
  if (!column.sort) return h("th", { scope: "col", class: kind(column) }, column.title);
  const by = order ? column.sort : column.title;
  const now = order ?? view;
  const sort = () => sortBy(by, now.by === by && !now.descending, view, order);
  const direction = now.by === by && (now.descending ? "descending" : "ascending");
  return h("th", { scope: "col", class: kind(column), "aria-sort": direction }, h("button", { type: "button", onclick: sort }, column.title));
}

/** A phone shows no headings, so it sorts by a menu. */
function sortMenu(columns, view, order) {
  const now = order ?? view;
  const choices = columns.filter((column) => column.sort).flatMap(({ title, sort }) => [false, true].map((descending) => ({ title, by: order ? sort : title, descending })));
  const option = ({ title, by, descending }, n) => h("option", { value: n, selected: now.by === by && now.descending === descending }, `${t("sortBy")} ${title} ${descending ? "↓" : "↑"}`);
  const change = ({ target }) => {
    const { by = null, descending = false } = choices[target.value] ?? {};
    sortBy(by, descending, view, order);
  };
  return choices.length > 0 && h("select", { class: "phone", "aria-label": t("sortBy"), onchange: change }, !order && h("option", { value: "" }, `${t("sortBy")} …`), choices.map(option));
}

function sortBy(by, descending, view, order) {
  if (order) return order.change(by, descending);
  Object.assign(view, { by, descending });
  frame.redraw();
}
