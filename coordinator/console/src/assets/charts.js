// Charts with scales. Shapes are drawn into a box of WIDTH by HEIGHT that is stretched; labels are text around it.

import { h, svg } from "./dom.js";
import { bytes, date, duration, timeLabel } from "./format.js";
import { language, t } from "./texts.js";
import "./texts/charts.js";

const WIDTH = 1000;
const HEIGHT = 100;
const DAY = 86400000;
const MAX_GRID_STEPS = 4;
const MAX_FORECAST_DAYS = 365;

const COUNT = { base: 10, format: (value) => value.toLocaleString(language) };
const BYTES = { base: 1024, format: (value) => bytes(value).replace(/[.,]0 /, " ") };
const RATE = { base: 1024, format: (value) => t("rate", { bytes: BYTES.format(value) }) };

/** Round values from 0 to at least `most`. */
function ticks(most, { base }) {
  const rough = Math.max(1, most / MAX_GRID_STEPS);
  const unit = base ** Math.floor(Math.log(rough) / Math.log(base));
  const step = unit * ([1, 2, 5, 10, 20, 50, 100, 200, 500].find((factor) => unit * factor >= rough) ?? base);
  return Array.from({ length: Math.max(1, Math.ceil(most / step)) + 1 }, (_, n) => n * step);
}

/**
 * `shapes(y)` draws the data, where `y(value)` is the height of a value. `labels` stand below, from edge to edge,
 * or each below its column if the data are `classes`. `legend` has pairs of a CSS class and its meaning.
 */
function chart({ label, most, unit = COUNT, shapes, labels, classes = false, legend = [] }) {
  const marks = ticks(most, unit);
  const y = (value) => HEIGHT - (value / marks.at(-1)) * HEIGHT;
  const grid = marks.map((value) => svg("line", { class: "grid", x1: 0, x2: WIDTH, y1: y(value), y2: y(value) }));
  return h(
    "figure",
    { class: "chart" },
    h("div", { class: "y-axis", "aria-hidden": "true" }, marks.toReversed().map((value) => h("span", null, unit.format(value)))),
    svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label }, ...grid, ...shapes(y)),
    h("div", { class: classes ? "x-axis classes" : "x-axis", "aria-hidden": "true" }, labels.map((text) => h("span", null, text))),
    h("figcaption", null, legend.map(([kind, text]) => h("span", null, h("i", { class: `swatch ${kind}` }), text))),
  );
}

/** Stacked columns. Each has a `title` and one of `values` for each entry of the legend, the lowest first. */
function columnChart(columns, { gap = 0.2, legend, label, labels, ...options }) {
  const width = WIDTH / Math.max(1, columns.length);
  const total = ({ values }) => values.reduce((sum, value) => sum + value, 0);
  const column = (y) => (one, n) => {
    let top = HEIGHT;
    const parts = one.values.map((value, place) => {
      // One failure among thousands stays visible.
      const height = value && Math.max(2, HEIGHT - y(value));
      top -= height;
      return svg("rect", { class: legend[place][0], x: (n + gap / 2) * width, width: width * (1 - gap), y: top, height });
    });
    return svg("g", {}, svg("title", {}, one.title), ...parts);
  };
  return chart({ ...options, label, labels, legend, most: Math.max(0, ...columns.map(total)), shapes: (y) => columns.map(column(y)) });
}

function timeLabels(from, to) {
  return [from, (from + to) / 2, to].map((at) => timeLabel(at, to - from));
}

/** Completed and failed backups in each period. */
export function backupChart(/** @type {Partial<Api.PeriodTotals>[]} */ periods, label) {
  const columns = periods.map((one) => ({ title: t("dayRuns", { day: one.period, good: one.succeeded, bad: one.failed }), values: [one.succeeded, one.failed] }));
  const labels = [periods[0]?.period, label, periods.at(-1)?.period];
  return columnChart(columns, { label, labels, legend: [["neutral", t("completed")], ["bad", t("failedOnly")]] });
}

/** How many VMs were protected at each time. */
export function protectionChart(/** @type {Api.ProtectionSample[]} */ samples) {
  const [from, to] = [samples[0].unix_ms, samples.at(-1).unix_ms];
  const title = (one) => t("chart.sample", { time: timeLabel(one.unix_ms, to - from), good: one.protected, bad: one.at_risk, other: one.unscheduled });
  const columns = samples.map((one) => ({ title: title(one), values: [one.protected, one.at_risk, one.unscheduled] }));
  const legend = [["good", t("condition.protected")], ["bad", t("chart.atRisk")], ["neutral", t("chart.unscheduled")]];
  return columnChart(columns, { label: columns.at(-1).title, labels: timeLabels(from, to), gap: 0, legend });
}

/** VMs by the age of their newest recovery point. */
export function rpoChart(/** @type {Api.ProtectionTrends} */ { point_ages: ages, without_point: without }) {
  const short = (milliseconds) => (milliseconds > DAY ? t("chart.days", { n: milliseconds / DAY }) : duration(milliseconds));
  const classes = [...ages.map((one) => [one.below_ms ? `<${short(one.below_ms)}` : t("chart.older"), one.protected, one.at_risk]), [t("none"), 0, without]];
  const columns = classes.map(([name, good, bad]) => ({ title: `${name}: ${good + bad}`, values: [good, bad] }));
  const legend = [["good", t("condition.protected")], ["bad", t("chart.unprotected")]];
  return columnChart(columns, { label: columns.map((one) => one.title).join(", "), labels: classes.map(([name]) => name), classes: true, legend });
}

/** Stored data against the capacity, from now on at the pace that fills it in `days_until_full`. While it does not fill up, only now. */
export function capacityChart(/** @type {Api.StorageCapacity} */ { stored_bytes: stored, free_bytes: free, days_until_full: left }) {
  const capacity = stored + free;
  if (capacity === 0) return null;
  const days = Math.min(MAX_FORECAST_DAYS, Math.max(1, left));
  const label = `${t("stored", { bytes: bytes(stored) })}, ${t("free", { bytes: bytes(free) })}`;
  if (left === null) {
    const bar = (kind, share) => svg("rect", { class: kind, width: `${share * 100}%`, height: "100%" });
    return h(
      "figure",
      { class: "meter" },
      svg("svg", { role: "img", "aria-label": label }, bar("track", 1), bar("neutral", stored && Math.max(0.005, stored / capacity))),
      h("div", { class: "x-axis", "aria-hidden": "true" }, [0, 0.5, 1].map((share) => h("span", null, BYTES.format(capacity * share)))),
    );
  }
  const then = stored + (free * days) / Math.max(1, left);
  const shapes = (y) => [
    svg("rect", { class: "neutral", width: WIDTH, y: y(stored), height: HEIGHT - y(stored) }),
    svg("path", { class: "forecast", d: `M0 ${y(stored)}L${WIDTH} ${y(then)}V${y(stored)}z` }),
    svg("line", { class: "limit", x1: 0, x2: WIDTH, y1: y(capacity), y2: y(capacity) }),
  ];
  const labels = [t("now"), ...[days / 2, days].map((ahead) => date(Date.now() + ahead * DAY))];
  return chart({ label, most: capacity, unit: BYTES, shapes, labels, legend: [["neutral", t("chart.stored")], ["forecast", t("chart.forecast")], ["limit", t("chart.capacity")]] });
}

/** How fast a job read and sent. A line marks where a later attempt began. */
export function rateChart(/** @type {Api.JobSample[]} */ samples, /** @type {Api.JobAttempt[]} */ attempts) {
  const spans = samples.slice(1).flatMap((sample, n) => {
    const before = samples[n];
    const seconds = (sample.unix_ms - before.unix_ms) / 1000;
    const rate = (name) => Math.max(0, sample[name] - before[name]) / seconds;
    return before.lease_epoch === sample.lease_epoch && seconds > 0 ? [{ from: before.unix_ms, to: sample.unix_ms, read: rate("read_bytes"), sent: rate("sent_bytes") }] : [];
  });
  const most = Math.max(0, ...spans.flatMap((span) => [span.read, span.sent]));
  if (spans.length < 2 || most === 0) return null;
  const [from, to] = [spans[0].from, spans.at(-1).to];
  const x = (at) => ((at - from) / (to - from)) * WIDTH;
  const later = attempts.filter((attempt) => attempt.started_unix_ms > from && attempt.started_unix_ms < to);
  const shapes = (y) => [
    svg("path", { class: "forecast", d: spans.map((span) => `M${x(span.from)} ${HEIGHT}V${y(span.read)}H${x(span.to)}V${HEIGHT}z`).join("") }),
    svg("path", { class: "line", d: spans.map((span, n) => `${spans[n - 1]?.to === span.from ? "L" : "M"}${x(span.from)} ${y(span.sent)}H${x(span.to)}`).join("") }),
    ...later.map((attempt) => svg("line", { class: "limit", x1: x(attempt.started_unix_ms), x2: x(attempt.started_unix_ms), y1: 0, y2: HEIGHT })),
  ];
  const legend = [["forecast", t("read")], ["line", t("sent")], later.length > 0 && ["limit", t("chart.continued", { hosts: [...new Set(later.map((attempt) => attempt.host))].join(", ") })]];
  return chart({ label: t("throughput", { bytes: bytes(most) }), most, unit: RATE, shapes, labels: timeLabels(from, to), legend: legend.filter(Boolean) });
}
