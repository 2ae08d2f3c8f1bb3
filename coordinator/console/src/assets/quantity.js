// Fields for durations, sizes and rates. The coordinator reads what is typed, as it reads the command line.

import { ask, query } from "./api.js";
import { confirm } from "./dialog.js";
import { fill, h } from "./dom.js";
import { latest, part } from "./form.js";
import { rateText } from "./rates.js";
import { field } from "./parts.js";
import { t } from "./texts.js";
import "./texts/quantity.js";

const TYPING_PAUSE_MS = 300;
/** Milliseconds, bytes or bytes a second in each unit that a label can name. */
const UNITS = { min: 60000, h: 3600000, d: 86400000, GiB: 2 ** 30, "MiB/s": 2 ** 20 };

/**
 * A number in the `unit` that the label names, or a text with a unit of its own; empty is 0. The value is repeated in words below it.
 * @param {string} path @param {string} label @param {number} value
 * @param {{ unit: keyof typeof UNITS, hint?: unknown, placeholder?: string | number }} options
 */
export function quantity(path, label, value, { unit, hint = null, placeholder = "" }) {
  const setting = path.split(".").at(-1);
  const isOddRate = unit === "MiB/s" && value % UNITS[unit] > 0;
  const first = isOddRate ? rateText(value) : value ? String(Number((value / UNITS[unit]).toPrecision(7))) : "";
  const input = h("input", { name: path, autocomplete: "off", spellcheck: "false", placeholder, value: first });
  const meaning = h("small", { role: "status" });

  const text = () => (/^[\d.,\s]+$/.test(input.value) ? `${input.value.trim()} ${unit}` : input.value.trim());
  const isUnchanged = () => input.value.trim() === first;
  const isZero = () => /^0*$/.test(input.value.trim());
  const reading = async () =>
    isUnchanged() || isZero() ? null : ask("GET", `/quantity${query({ setting, text: text() })}`);

  const describe = () =>
    reading().then(
      (found) => [found?.warning ? "doubt" : "quiet", found?.warning ?? found?.words],
      (error) => ["doubt", error.message],
    );
  const repeat = latest(describe, ([kind, words]) => {
    meaning.className = kind;
    fill(meaning, words);
  });
  input.addEventListener("input", () => repeat(TYPING_PAUSE_MS));

  const read = () => (isUnchanged() ? (value ?? 0) : isZero() ? 0 : text());
  const element = field(label, [input, meaning, hint && h("small", { class: "quiet" }, hint)]);
  return { ...part(path, element, read), reading };
}

/** Asks before a value among these fields that is implausible and cannot be undone. Resolves with whether to go on. */
export async function acceptsQuantities(fields) {
  for (const one of fields) {
    const found = await one.reading?.();
    if (!found?.needs_confirmation) continue;
    const question = {
      title: t("quantity.lockTitle", { time: found.words }),
      text: t("quantity.lockText"),
      content: h("p", null, found.warning),
      yes: t("quantity.lock", { time: found.words }),
    };
    if (!(await confirm(question))) return false;
  }
  return true;
}

/** For the `submit` of a dialog, which stays open if the answer is no. */
export async function requireAccepted(fields) {
  if (!(await acceptsQuantities(fields))) throw new Error(t("quantity.notSaved"));
}
