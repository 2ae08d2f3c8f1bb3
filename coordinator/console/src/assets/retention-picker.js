// Retention policies: presets, their counts, and the timeline of what they keep.

import { fill, h, svg } from "./dom.js";
import { numbers } from "./form.js";
import { option } from "./parts.js";
import { t, word } from "./texts.js";
import "./texts/retention.js";

/** The periods of which a group keeps recovery points, the shortest first. */
const PERIODS = ["last", "hourly", "daily", "weekly", "monthly", "quarterly", "yearly", "cycles"];
/** Those that have a length, in days. */
const PERIOD_DAYS = { hourly: 1 / 24, daily: 1, weekly: 7, monthly: 30.44, quarterly: 91.31, yearly: 365.25 };
export const PRESETS = {
  short: { daily: 14 },
  standard: { daily: 14, weekly: 8, monthly: 12 },
  long: { daily: 30, monthly: 12, yearly: 7 },
  all: {},
};
const ROW_HEIGHT = 22;
const MAX_DOTS = 120;

/** "14 daily, 12 monthly" */
export function describeRetention(keep) {
  const kept = PERIODS.filter((period) => keep?.[period] > 0);
  return kept.map((period) => `${keep[period]} ${t(`keep.${period}`)}`).join(", ") || t("keepsAll");
}

/** One dot for each recovery point that the policy keeps in the end, by its age on a logarithmic axis. */
export function retentionTimeline(keep) {
  const periods = Object.keys(PERIOD_DAYS).filter((period) => keep?.[period] > 0);
  if (periods.length === 0) return null;
  const oldest = Math.max(...periods.map((period) => keep[period] * PERIOD_DAYS[period]));
  const x = (days) => `${96 - (Math.log1p(days) / Math.log1p(oldest)) * 92}%`;
  const height = periods.length * ROW_HEIGHT;
  const ages = [[0, t("now")], [1, t("days", { n: 1 })], [7, t("days", { n: 7 })], [30.44, t("retention.months", { n: 1 })], [365.25, t("retention.years", { n: 1 })], [1826.25, t("retention.years", { n: 5 })]];
  const mark = ([days, text]) => [svg("line", { class: "grid", x1: x(days), x2: x(days), y1: 0, y2: height }), svg("text", { x: x(days), y: height + 14 }, text)];
  const dots = (period, row) => {
    const count = Math.min(keep[period], MAX_DOTS);
    return Array.from({ length: count }, (_, n) => svg("circle", { cx: x(((n + 1) * keep[period] * PERIOD_DAYS[period]) / count), cy: (row + 0.5) * ROW_HEIGHT, r: 3 }));
  };
  const reach = oldest < 60 ? t("days", { n: Math.ceil(oldest) }) : oldest < 730 ? t("retention.months", { n: Math.round(oldest / PERIOD_DAYS.monthly) }) : t("retention.years", { n: Math.round(oldest / PERIOD_DAYS.yearly) });
  const caption = t("retention.reach", { n: periods.reduce((sum, period) => sum + keep[period], keep.last ?? 0), time: reach });
  const shapes = [...ages.filter(([days]) => days <= oldest * 1.01 && (days !== 1 || oldest < 60)).flatMap(mark), ...periods.flatMap(dots)];
  return h(
    "figure",
    { class: "retention" },
    h("div", null, periods.map((period) => h("div", null, `${keep[period]} ${t(`keep.${period}`)}`))),
    svg("svg", { height: height + 18, role: "img", "aria-label": caption }, ...shapes),
    h("figcaption", null, caption),
  );
}

/** A field of a form, as those of form.js. */
export function retentionPicker(keep) {
  const counts = numbers("keep", PERIODS, keep, (period) => t(`keep.${period}`));
  const timeline = h("div");
  const choose = (preset) => () => {
    for (const input of counts.element.querySelectorAll("input")) input.value = preset[input.name] ?? "";
  };
  const radios = Object.entries(PRESETS).map(([name, preset]) => h("input", { type: "radio", name: "preset", value: name, oninput: choose(preset) }));
  const update = () => {
    const now = counts.read();
    for (const radio of radios) radio.checked = PERIODS.every((period) => now[period] === (PRESETS[radio.value][period] ?? 0));
    fill(timeline, retentionTimeline(now));
  };
  update();
  const presets = radios.map((radio) => option(radio, word("preset", radio.value), radio.value === "all" ? t("retention.allHint") : describeRetention(PRESETS[radio.value])));
  const element = h("div", { class: "more", oninput: update }, h("div", { class: "choices", role: "radiogroup", "aria-label": t("keepsTitle") }, presets), timeline, counts.element, h("small", { class: "quiet" }, t("hint.keep")));
  return { ...counts, element };
}
