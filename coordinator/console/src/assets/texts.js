// The texts of the console. Each file in texts/ adds those of some pages, which import it.

/** In the order of the translations of a text. */
const LANGUAGES = ["en", "de", "zh"];

/** The first of the browser's languages that the console speaks. */
export const language = (navigator.languages ?? []).map(supported).find(Boolean) ?? "en";

const texts = new Map();

function supported(wanted) {
  // The Chinese texts are in simplified characters.
  if (/^zh-(hant|hk|mo|tw)/i.test(wanted)) return undefined;
  return LANGUAGES.find((known) => wanted === known || wanted.startsWith(`${known}-`));
}

/** Adds texts, one a line: `name: [English, German, Chinese]`. */
export function addTexts(added) {
  for (const [name, translations] of Object.entries(added)) texts.set(name, translations[LANGUAGES.indexOf(language)]);
}

/** The text of this name. In it, `{n}` is a value, and `{n|day|days}` the singular or plural that fits the value. */
export function t(name, values = {}) {
  return (texts.get(name) ?? name).replace(/\{(\w+)(?:\|([^|}]*)\|([^}]*))?\}/g, (whole, key, one, many) => {
    if (!(key in values)) return whole;
    if (one !== undefined) return values[key] === 1 ? one : many;
    return typeof values[key] === "number" ? values[key].toLocaleString(language) : String(values[key]);
  });
}

/** The translation of a word that the coordinator sends, or else the word itself. */
export function word(prefix, value) {
  const name = `${prefix}.${value}`;
  return texts.has(name) ? t(name) : value;
}
