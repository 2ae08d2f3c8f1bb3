// What has changed since the preview or the form that a person has confirmed.

import { h } from "./dom.js";
import { bytes, duration, instant } from "./format.js";
import { badge, prose } from "./parts.js";
import { t, word } from "./texts.js";
import "./texts/differences.js";

/** The end of a key says what kind of number it has. */
const UNITS = { _unix_ms: instant, _ms: duration, _bytes: bytes };

const unitOf = (key) => Object.keys(UNITS).find((suffix) => key.endsWith(suffix)) ?? "";

function label(key) {
  const translation = word("fact", key);
  return translation === key ? key.slice(0, key.length - unitOf(key).length).replaceAll(/[._]/g, " ") : translation;
}

function value(key, content) {
  if (content === null || content === "" || content.length === 0) return t("none");
  if (Array.isArray(content)) return content.map((item, n) => [n > 0 && ", ", value(key, item)]);
  if (typeof content === "boolean") return t(content ? "fact.yes" : "fact.no");
  if (typeof content === "number") return content > 0 && unitOf(key) ? UNITS[unitOf(key)](content) : String(content);
  return typeof content === "string"
    ? prose(content)
    : Object.entries(content).map(([name, item]) => [label(name), " ", value(name, item), " "]);
}

function line(/** @type {Api.PreviewDifference} */ { subject, key, shown, now }) {
  const change = key
    ? [label(key), ": ", h("del", null, value(key, shown)), " → ", h("ins", null, value(key, now))]
    : t(now ? "fact.included" : "fact.excluded");
  return h("li", null, h("strong", null, subject), " – ", change);
}

/** `count` is the number of all differences, of which these are the first. */
export function differenceList(/** @type {Api.PreviewDifference[]} */ differences, count) {
  const others = count - differences.length;
  return [
    h("p", null, badge("warn", t("preview.changed"))),
    h("ul", { class: "differences" }, differences.map(line), others > 0 && h("li", null, t("andMore", { n: others }))),
    h("p", { class: "quiet" }, t("preview.confirmAgain")),
  ];
}
