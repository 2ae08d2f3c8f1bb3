// Numbers and times as people read them. Units always, times relative with the exact one on hover.

import { language, t } from "./texts.js";

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
const MOMENT = new Intl.DateTimeFormat(language, { year: "numeric", month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hourCycle: "h23", timeZoneName: "short" });
const INSTANT = new Intl.DateTimeFormat(language, { dateStyle: "medium", timeStyle: "long", hourCycle: "h23" });

/** Orders names as people do: "hv-2" before "hv-10". */
export const compareNames = new Intl.Collator(language, { numeric: true }).compare;

/** "1.5 GiB" */
export function bytes(count) {
  let value = count ?? 0;
  let unit = 0;
  while (value >= 1023.95 && unit + 1 < UNITS.length) {
    value /= 1024;
    unit += 1;
  }
  const digits = unit === 0 ? 0 : 1;
  return `${value.toLocaleString(language, { minimumFractionDigits: digits, maximumFractionDigits: digits })} ${UNITS[unit]}`;
}

/** Spells out the invisible characters with which a file's name can pose as another one. */
export function plainPath(/** @type {string} */ path) {
  return path.replaceAll(/[\p{Cc}\p{Bidi_Control}]/gu, (sign) => `\\u{${sign.codePointAt(0).toString(16)}}`);
}

/** "12 min", "3 h 20 min" */
export function duration(milliseconds) {
  const seconds = Math.max(milliseconds > 0 ? 1 : 0, Math.round(milliseconds / 1000));
  if (seconds < 60) return `${seconds} s`;
  const minutes = Math.round(seconds / 60);
  if (minutes < 60) return `${minutes} min`;
  const hours = Math.floor(minutes / 60);
  if (hours < 48) return minutes % 60 ? `${hours} h ${minutes % 60} min` : `${hours} h`;
  return t("days", { n: Math.round(hours / 24) });
}

/** One unit is enough for how far ahead something is. */
function coarse(milliseconds) {
  const hours = milliseconds / 3600000;
  return hours < 1 || hours >= 48 ? duration(milliseconds) : `${Math.round(hours)} h`;
}

/** Rounded down, as on the command line. */
function age(milliseconds) {
  const unit = milliseconds >= 172800000 ? 86400000 : ([3600000, 60000].find((one) => milliseconds >= one) ?? 1000);
  return duration(milliseconds - (milliseconds % unit));
}

/** "3 min ago", "in 2 h" */
export function relative(at, now = Date.now()) {
  const away = at - now;
  if (Math.abs(away) < 5000) return t("now");
  return away < 0 ? t("ago", { time: age(-away) }) : t("ahead", { time: coarse(away) });
}

/** The exact time with its zone. */
export function exact(at) {
  return new Date(at).toLocaleString(language, { dateStyle: "medium", timeStyle: "long" });
}

/** A point in time with its zone, for tables. */
export function moment(at) {
  return MOMENT.format(at);
}

/** A point in time of the last months, where the page names the zone. */
export function shortMoment(at) {
  return new Date(at).toLocaleString(language, { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
}

/** With seconds. */
export function instant(at) {
  return INSTANT.format(at);
}

export function date(at) {
  return new Date(at).toLocaleDateString(language, { dateStyle: "medium" });
}

/** The time of day, with seconds. */
export function clock(at) {
  return new Date(at).toLocaleTimeString(language, { timeStyle: "medium", hourCycle: "h23" });
}

/** A time on an axis that is `span` milliseconds long. */
export function timeLabel(at, span) {
  if (span < 3600000) return clock(at);
  /** @type {Intl.DateTimeFormatOptions} */
  const parts = span < 3 * 86400000 ? { weekday: "short", hour: "2-digit", minute: "2-digit", hourCycle: "h23" } : { month: "short", day: "numeric" };
  return new Date(at).toLocaleString(language, parts);
}

/** A point in time with its weekday, in a named time zone; UTC if the browser does not know the name. */
export function zoned(at, name) {
  const text = (timeZone) => `${new Date(at).toLocaleString(language, { weekday: "short", year: "numeric", month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hourCycle: "h23", timeZone })} ${timeZone}`;
  try {
    return text(name || "UTC");
  } catch {
    return text("UTC");
  }
}

/** The day in the browser's zone, as 2026-12-18. */
export function day(at) {
  const date = new Date(at);
  const two = (n) => String(n).padStart(2, "0");
  return `${date.getFullYear()}-${two(date.getMonth() + 1)}-${two(date.getDate())}`;
}

/** The name of the browser's time zone. */
export const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
