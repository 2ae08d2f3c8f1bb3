// Fields of a form, and the request that they make.

import { fill, h } from "./dom.js";
import { field } from "./parts.js";
import { t } from "./texts.js";

/**
 * A field: `path` is its place in the request, such as "schedule.zone"; `element` is shown; `read` gives its value.
 * What it is when the form opens is remembered, so that a request names only what a person has changed.
 */
export function part(path, element, read) {
  return { path, element, read, first: JSON.stringify(read()) };
}

/** One entry a line. */
export function lines(path, label, value = [], { placeholder = "", hint = null } = {}) {
  const input = h("textarea", { name: path, rows: Math.min(6, Math.max(2, value.length + 1)), placeholder, spellcheck: "false", value: value.join("\n") });
  const read = () => input.value.split("\n").map((line) => line.trim()).filter(Boolean);
  return { ...part(path, labelled(label, input, hint), read), input };
}

/** @typedef {{ hint?: unknown, [attribute: string]: unknown }} InputOptions */

/** @type {(path: string, label: string, value?: string, options?: InputOptions) => ReturnType<typeof lines>} */
export function text(path, label, value = "", { hint = null, ...attributes } = {}) {
  const input = h("input", { name: path, autocomplete: "off", ...attributes, value });
  return { ...part(path, labelled(label, input, hint), () => input.value.trim()), input };
}

/**
 * A whole number; empty is 0.
 * @type {(path: string, label: string, value?: number, options?: InputOptions) => ReturnType<typeof part>}
 */
export function number(path, label, value = 0, { hint = null, ...attributes } = {}) {
  const input = h("input", { name: path, type: "number", min: 0, max: Math.max(10000, value), step: 1, ...attributes, value: value || "" });
  return part(path, labelled(label, input, hint), () => Math.round(Number(input.value) || 0));
}

export function choice(path, label, value, options, { hint = null } = {}) {
  const input = h("select", { name: path }, options.map(([key, shown]) => h("option", { value: key, selected: key === value }, shown)));
  return part(path, labelled(label, input, hint), () => input.value);
}

export function check(path, label, value = false) {
  const input = h("input", { name: path, type: "checkbox", checked: value });
  return part(path, h("label", { class: "option" }, input, h("span", null, label)), () => input.checked);
}

/**
 * Several numbers, of which an edit sends those that were changed.
 * If all are empty, that means something of its own, so no other person's number may stay.
 */
export function numbers(path, names, values, label) {
  const fields = names.map((name) => number(name, label(name), values?.[name]));
  const read = () => Object.fromEntries(fields.map((one) => [one.path, one.read()]));
  const isEmpty = () => fields.every((one) => one.read() === 0);
  const whole = part(path, h("div", { class: "numbers" }, fields.map((one) => one.element)), read);

  return {
    ...whole,
    fields,
    changes: () => (isEmpty() ? read() : request(fields, false)),
    rebase(stored) {
      if (isEmpty() && isChanged(this)) fields.forEach((one, n) => (one.first = stored.fields[n].first));
      else rebase(fields, stored.fields);
      this.first = stored.first;
      whole.element.dispatchEvent(new Event("input", { bubbles: true }));
    },
  };
}

/**
 * Rows that can be added and removed, down to `least`. `row(value)` gives `element` and `read`; a new row gets no value.
 * `add` is the text of the button, and `none` what an empty list means.
 */
export function editableList(values, row, { add, none = null, least = 0, inline = false }) {
  let rows = values.map((value) => row(value));
  const element = h("div", { class: inline ? "editable inline" : "editable" });
  const change = (next) => {
    rows = next;
    show();
    more.focus();
    element.dispatchEvent(new Event("input", { bubbles: true }));
  };
  const more = h("button", { type: "button", class: "flat", onclick: () => change([...rows, row()]) }, add);
  const remove = (one) => h("button", { type: "button", class: "flat", title: t("remove"), "aria-label": t("remove"), onclick: () => change(rows.filter((other) => other !== one)) }, "✕");
  const show = () => fill(element, rows.map((one) => h("div", null, one.element, rows.length > least && remove(one))), rows.length === 0 && none && h("p", { class: "quiet" }, none), more);
  show();
  return { element, read: () => rows.map((one) => one.read()) };
}

/**
 * Gives a function that runs `fetch` after a pause. Only the answer to its last call is shown.
 * A form awaits its `flush` before it saves: a later preview would conflict with what was saved.
 */
export function latest(fetch, show) {
  let [calls, timer] = [0, 0];
  /** @type {Promise<unknown>} */
  let running = Promise.resolve();
  const answer = async (call) => {
    const content = await fetch();
    if (call === calls) show(content);
  };
  const start = () => {
    clearTimeout(timer);
    timer = 0;
    const previous = running;
    running = answer(calls).finally(() => previous.catch(() => null));
  };
  const schedule = (pause = 0) => {
    calls += 1;
    clearTimeout(timer);
    timer = setTimeout(start, pause);
  };
  const flush = () => {
    if (timer) start();
    return running;
  };
  return Object.assign(schedule, { flush });
}

function labelled(label, input, hint) {
  return field(label, hint ? [input, h("small", { class: "quiet" }, hint)] : input);
}

const isChanged = ({ read, first }) => JSON.stringify(read()) !== first;
const isNothing = (value) => ["", false, 0].includes(value) || (Array.isArray(value) && value.length === 0);

/** The request of these fields: for something new what is filled in, else what was changed. @returns {any} */
export function request(fields, isNew) {
  const body = {};
  for (const one of fields) {
    const { path, read, changes = read, hasDefault = false } = one;
    if (isNew && !hasDefault ? isNothing(read()) : !isChanged(one)) continue;
    const names = path.split(".");
    const last = names.pop();
    const place = names.reduce((at, name) => (at[name] ??= {}), body);
    place[last] = isNew ? read() : changes();
  }
  return body;
}

/**
 * Takes in what another person has saved. `storedFields` are those of the same form, opened anew.
 * An unchanged field shows the new value, and a changed list gets both persons' additions and removals.
 */
export function rebase(fields, storedFields) {
  for (const [n, one] of fields.entries()) {
    const stored = storedFields[n];
    if (one.rebase) {
      one.rebase(stored);
    } else if (one.element && !isChanged(one)) {
      if (one.first === stored.first) continue;
      one.element.replaceWith(stored.element);
      Object.assign(one, { changes: undefined }, stored);
    } else if (Array.isArray(stored.read())) {
      one.changes = () => merged(JSON.parse(one.first), one.read(), stored.read());
    } else {
      one.first = stored.first;
    }
  }
}

function merged(original, own, stored) {
  const isRemoved = (item) => original.includes(item) && !own.includes(item);
  const added = own.filter((item) => !original.includes(item) && !stored.includes(item));
  return [...stored.filter((item) => !isRemoved(item)), ...added];
}
