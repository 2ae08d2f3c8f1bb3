// Picks the days and times of a group's runs. It reads and writes the rules that `outrider group edit --schedule` takes.

import { fill, h } from "./dom.js";
import { editableList } from "./form.js";
import { field } from "./parts.js";
import { language, t, word } from "./texts.js";
import "./texts/group-form.js";

const DAYS = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
const NAMED_DAYS = { daily: DAYS, weekdays: DAYS.slice(0, 5) };
const ORDINALS = ["first", "second", "third", "fourth", "last"];
const INTERVALS = ["15m", "30m", "1h", "2h", "3h", "4h", "6h", "8h", "12h"];
const NEW_RULE = "daily at 22:00";

/** 1 January 2024 was a Monday. @param {"short" | "long"} weekday */
function dayName(name, weekday = "short") {
  return new Date(2024, 0, 1 + DAYS.indexOf(name)).toLocaleDateString(language, { weekday });
}

/** The days of "weekdays" or "mon,fri-sun"; null for anything else. */
function parseDays(text) {
  if (Object.hasOwn(NAMED_DAYS, text)) return NAMED_DAYS[text];
  const ranges = text.split(",").map((range) => range.split("-").map((name) => DAYS.indexOf(name)));
  if (ranges.some((range) => range.length > 2 || range.includes(-1))) return null;
  return ranges.flatMap(([first, last = first]) => Array.from({ length: ((last - first + 7) % 7) + 1 }, (_, n) => DAYS[(first + n) % 7]));
}

/** What the controls show of a rule. One that they cannot show stays text. */
function parseRule(text) {
  const [, kind = "", rest] = text.match(/^(?:(full|check) )?(.*)$/s);
  const rule = { kind, mode: "text", text: rest, days: DAYS, times: ["22:00"], interval: "4h", date: "1" };
  const [, on = "", at] = rest.match(/^(.*) at (\d\d:\d\d(?:,\d\d:\d\d)*)$/) ?? [];
  const date = on.match(/^monthly on (.*)$/)?.[1];
  if (parseDays(on)) return { ...rule, mode: "days", days: parseDays(on), times: at.split(",") };
  if (monthDays().some(([value]) => value === date)) return { ...rule, mode: "monthly", date, times: at.split(",") };
  if (INTERVALS.some((interval) => rest === `every ${interval}`)) return { ...rule, mode: "interval", interval: rest.slice("every ".length) };
  return rule;
}

function monthDays() {
  const dates = Array.from({ length: 28 }, (_, n) => [String(n + 1), t("schedule.date", { n: n + 1 })]);
  const weekdays = ORDINALS.flatMap((ordinal) => DAYS.map((name) => [`${ordinal} ${name}`, `${word("ordinal", ordinal)} ${dayName(name, "long")}`]));
  return [...dates, ["last", t("schedule.lastDay")], ...weekdays];
}

function select(name, label, chosen, options) {
  return h("select", { name, "aria-label": label }, options.map(([value, text]) => h("option", { value, selected: value === chosen }, text)));
}

function namedDays(days) {
  return Object.keys(NAMED_DAYS).find((name) => String(NAMED_DAYS[name]) === String(days)) ?? String(days);
}

function dayPicker(chosen) {
  const boxes = DAYS.map((name) => h("input", { type: "checkbox", name: "day", value: name, checked: chosen.includes(name) }));
  const read = () => boxes.filter((box) => box.checked).map((box) => box.value);
  const validate = () => boxes[0].setCustomValidity(read().length > 0 ? "" : t("schedule.noDay"));
  return { element: h("span", { class: "chips", oninput: validate }, boxes.map((box) => h("label", null, box, dayName(box.value)))), read };
}

function ruleRow(original = NEW_RULE) {
  const rule = parseRule(original);
  const kind = select("kind", t("kind"), rule.kind, [["", word("backup", "incremental")], ["full", word("backup", "full")], ["check", word("backup", "consistency check")]]);
  const mode = select("repeat", t("schedule.repeat"), rule.mode, ["days", "interval", "monthly", "text"].map((name) => [name, word("repeat", name)]));
  const days = dayPicker(rule.days);
  const interval = select("interval", t("schedule.interval"), rule.interval, INTERVALS.map((value) => [value, t("everyTime", { time: value.replace("m", " min").replace("h", " h") })]));
  const date = select("date", t("schedule.dayOfMonth"), rule.date, monthDays());
  const text = h("input", { name: "rule", "aria-label": t("repeat.text"), placeholder: "quarterly on second tue at 22:00", spellcheck: "false", value: rule.text });
  const timeRow = (value = "12:00") => {
    const element = h("input", { type: "time", name: "time", required: true, "aria-label": t("schedule.time"), value });
    return { element, read: () => element.value };
  };
  const times = editableList(rule.times, timeRow, { add: t("schedule.addTime"), least: 1, inline: true });
  const modes = {
    days: [[days.element, times.element], () => `${namedDays(days.read())} at ${times.read()}`],
    interval: [interval, () => `every ${interval.value}`],
    monthly: [[date, times.element], () => `monthly on ${date.value} at ${times.read()}`],
    text: [text, () => text.value.trim()],
  };
  const details = h("div", { class: "buttons" }, modes[rule.mode][0]);
  mode.oninput = () => fill(details, modes[mode.value][0]);
  const written = () => `${kind.value} ${modes[mode.value][1]()}`.trim();
  // A rule that is not changed keeps its spelling, so that saving does not restart its cycle.
  const first = written();
  return { element: h("div", { class: "rule" }, h("div", { class: "buttons" }, mode, kind), details), read: () => (written() === first ? original : written()) };
}

/** The rules of a schedule; none means only when asked. */
export function rulePicker(rules) {
  return editableList(rules, ruleRow, { add: t("schedule.addRule"), none: t("noRuns") });
}

/** Backup windows, each with its days and hours. */
export function windowPicker(windows, add) {
  const row = (original = "20:00-06:00") => {
    const [, on = "daily", from, to] = original.match(/^(?:(\S+) )?(\d\d:\d\d)-(\d\d:\d\d)$/) ?? [];
    const chosen = from && to !== "24:00" && parseDays(on);
    if (!chosen) {
      const element = h("input", { "aria-label": t("field.hours"), value: original });
      return { element, read: () => element.value.trim() };
    }
    const days = dayPicker(chosen);
    const [start, end] = [from, to].map((value) => h("input", { type: "time", required: true, value }));
    const written = () => `${days.read().length === DAYS.length ? "" : days.read()} ${start.value}-${end.value}`.trim();
    const first = written();
    const element = h("div", { class: "rule" }, days.element, h("div", { class: "inline" }, field(t("schedule.opens"), start), field(t("schedule.closes"), end)));
    return { element, read: () => (written() === first ? original : written()) };
  };
  return editableList(windows, row, { add });
}

/** The time zones to choose from, among them this one. */
export function zoneOptions(zone) {
  const zones = [...new Set([zone, "UTC", ...Intl.supportedValuesOf("timeZone")])].sort();
  return zones.map((name) => [name, name]);
}
