// The texts of the console. One file a language in texts/, with the same names; a text is a string with {values}, or a function of them.

import de from "./texts/de.js";
import en from "./texts/en.js";
import zh from "./texts/zh.js";

const all = { en, de, zh };

/** The language of the texts: the first one of the browser's that there is. */
export const language =
  (navigator.languages ?? ["en"]).map((wanted) => find(wanted)).find((found) => found) ?? "en";

function find(wanted) {
  // The Chinese texts are in simplified characters.
  if (/^zh-(hant|hk|mo|tw)/i.test(wanted)) return undefined;
  return Object.keys(all).find((known) => wanted === known || wanted.startsWith(`${known}-`));
}

/** The text of this name with its values. */
export function t(name, values = {}) {
  const text = all[language][name] ?? en[name];
  if (text === undefined) return name;
  if (typeof text === "function") return text(values);
  return text.replace(/\{(\w+)\}/g, (whole, value) => (value in values ? String(values[value]) : whole));
}

/** The text of this name, or else the word itself: for words that the coordinator sends. */
export function word(prefix, value) {
  const name = `${prefix}.${value}`;
  return name in en ? t(name) : value;
}
