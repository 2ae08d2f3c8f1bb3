// Fields of a form, and the request that they make.

import { h } from "./dom.js";
import { field } from "./parts.js";

/**
 * A field: `path` is its place in the request, such as "schedule.zone"; `element` is shown; `read` gives its value.
 * What it is when the form opens is remembered, so that a request names only what a person has changed.
 */
function part(path, element, read) {
  return { path, element, read, first: JSON.stringify(read()) };
}

/** One entry a line. */
export function lines(path, label, value = [], { placeholder = "", hint = null } = {}) {
  const input = h("textarea", { name: path, rows: Math.min(6, Math.max(2, value.length + 1)), placeholder, spellcheck: "false", value: value.join("\n") });
  const read = () => input.value.split("\n").map((line) => line.trim()).filter(Boolean);
  return { ...part(path, labelled(label, input, hint), read), input };
}

export function text(path, label, value = "", { hint = null, ...attributes } = {}) {
  const input = h("input", { name: path, autocomplete: "off", ...attributes, value });
  return { ...part(path, labelled(label, input, hint), () => input.value.trim()), input };
}

/** A whole number; empty is 0. `unit` is what one counts for in the request. */
export function number(path, label, value = 0, { unit = 1, hint = null, ...attributes } = {}) {
  const input = h("input", { name: path, type: "number", min: 0, max: 10000, step: 1, ...attributes, value: value ? Math.round(value / unit) : "" });
  return part(path, labelled(label, input, hint), () => Math.round(Number(input.value) || 0) * unit);
}

export function choice(path, label, value, options, { hint = null } = {}) {
  const input = h("select", { name: path }, options.map(([key, shown]) => h("option", { value: key, selected: key === value }, shown)));
  return part(path, labelled(label, input, hint), () => input.value);
}

export function check(path, label, value = false) {
  const input = h("input", { name: path, type: "checkbox", checked: value });
  return part(path, h("label", { class: "option" }, input, h("span", null, label)), () => input.checked);
}

/** Several numbers that belong together: the request has all or none of them. */
export function numbers(path, names, values, label) {
  const fields = names.map((name) => number(name, label(name), values?.[name]));
  const read = () => Object.fromEntries(fields.map((one) => [one.path, one.read()]));
  return part(path, h("div", { class: "numbers" }, fields.map((one) => one.element)), read);
}

function labelled(label, input, hint) {
  return field(label, hint ? [input, h("small", { class: "quiet" }, hint)] : input);
}

const isNothing = (value) => ["", false, 0].includes(value) || (Array.isArray(value) && value.length === 0);

/** The request of these fields: for something new what is filled in, else what was changed. */
export function request(fields, isNew) {
  const body = {};
  for (const { path, read, first } of fields) {
    const value = read();
    if (isNew ? isNothing(value) : JSON.stringify(value) === first) continue;
    const names = path.split(".");
    const last = names.pop();
    const place = names.reduce((at, name) => (at[name] ??= {}), body);
    place[last] = value;
  }
  return body;
}
