// A VM's recovery points on a line, oldest first: the size of each change, and what scans and marks say.

import { h, svg } from "./dom.js";
import { bytes, plainPath, shortMoment } from "./format.js";
import { pointLabel } from "./point-parts.js";
import { address } from "./routes.js";
import { SCAN_STATES, scanState } from "./scan-parts.js";
import { t, word } from "./texts.js";
import "./texts/timeline.js";

/** So many points stand side by side, each wide enough for a finger. */
const WIDE_COLUMNS = 30;
const NARROW_COLUMNS = 10;
const MAX_FINDING_ROWS = 5;
/** In percent of the line's width, and of a bar's height. */
const MIN_WIDTH = 0.6;
const MIN_HEIGHT = 3;
/** In the overview, a worse state is higher, and is drawn over its neighbours. */
const BAND_HEIGHTS = { good: 10, warn: 22, bad: 36 };

/** @typedef {{ point: Api.RecoveryPoint, state: string, flags: string[], size: number }} Stop */

const FLAG_SIGNS = { lastClean: "★", suspect: "⚑", vouched: "⚐", unusual: "⚠" };

/** A backup that reads everything has no list of changes, so its new data counts. */
export function changeSize(/** @type {Api.RecoveryPoint} */ { kind, stats }) {
  if (!stats) return 0;
  if (kind === "incremental") return stats.changed_bytes;
  return Math.max(0, stats.read_bytes - stats.zero_bytes - stats.known_bytes);
}

/**
 * Shows the part of the line that has the `chosen` point. A longer line also gets an overview with a slider.
 * @param {Api.RecoveryPoint[]} points Newest first.
 * @param {{ chosen: Api.RecoveryPoint, choose: (pointId: string) => void, findings: Api.Finding[], lastCleanId?: string }} options
 */
export function timeline(points, { chosen, choose, findings, lastCleanId }) {
  const stops = points.toReversed().map((point) => stopOf(point, findings, lastCleanId));
  const place = stops.findIndex((stop) => stop.point === chosen);

  // The parts are counted from the newest point, and the oldest one is filled up.
  const columns = matchMedia("(max-width: 760px)").matches ? NARROW_COLUMNS : WIDE_COLUMNS;
  const partsBack = Math.floor((stops.length - 1 - place) / columns);
  const start = Math.max(0, stops.length - (partsBack + 1) * columns);
  const shown = stops.slice(start, start + columns);

  const goTo = (wanted) => choose(stops[Math.min(stops.length - 1, Math.max(0, wanted))].point.point_id);
  const move = (event) => {
    const steps = { ArrowLeft: -1, ArrowRight: 1, PageUp: -columns, PageDown: columns, Home: -Infinity, End: Infinity };
    if (!(event.key in steps) || event.altKey) return;

    event.preventDefault();
    const row = event.currentTarget;
    goTo(place + steps[event.key]);
    row.querySelector("[aria-pressed=true]").focus();
  };

  // A full backup would flatten all other bars.
  const increments = stops.filter((stop) => stop.point.kind === "incremental");
  const largest = (some) => some.reduce((most, stop) => Math.max(most, stop.size), 0);
  const scale = largest(increments) || largest(stops) || 1;
  const buttons = shown.map((stop) => stopButton(stop, stop.point === chosen, scale, choose));
  const ends = [...new Set([shown[0], shown.at(-1)])].map(({ point }) =>
    h("span", null, shortMoment(point.taken_unix_ms)),
  );

  return h(
    "figure",
    { class: "timeline" },
    stops.length > columns && overview(stops, { place, start, count: shown.length, scale, goTo }),
    h(
      "div",
      { class: "stops", "data-key": "stops", role: "toolbar", "aria-label": t("timeline"), onkeydown: move },
      buttons,
    ),
    h("div", { class: "x-axis" }, ends),
    findingRows(shown, findings),
    legend(stops, scale),
  );
}

/** @returns {Stop} */
function stopOf(/** @type {Api.RecoveryPoint} */ point, findings, lastCleanId) {
  const flags = [
    point.point_id === lastCleanId && "lastClean",
    point.mark && (point.mark.mark === "clean" ? "vouched" : "suspect"),
    point.doubts?.includes("may-be-encrypted") && "unusual",
  ];
  return { point, state: scanState(point, findings), flags: flags.filter(Boolean), size: changeSize(point) };
}

/** All that the picture says of a point. */
function describe(/** @type {Stop} */ { point, state, flags, size }) {
  // The label has the doubts already.
  const words = [
    SCAN_STATES[state].level !== "bad" && word("scanState", state),
    ...flags.filter((flag) => ["lastClean", "vouched"].includes(flag)).map((flag) => word("flag", flag)),
  ];
  return [pointLabel(point), t("timeline.changed", { bytes: bytes(size) }), ...words.filter(Boolean)].join(" · ");
}

function bar(/** @type {Stop} */ { size, flags }, scale, x, width) {
  const height = size > 0 ? Math.min(100, Math.max(MIN_HEIGHT, (size / scale) * 100)) : 0;
  const paint = flags.includes("unusual") ? "bad" : "neutral";
  return svg("rect", { class: paint, x: `${x}%`, width: `${width}%`, y: `${100 - height}%`, height: `${height}%` });
}

function stopButton(/** @type {Stop} */ stop, isChosen, scale, choose) {
  const { point_id: pointId } = stop.point;
  const { sign, level } = SCAN_STATES[stop.state];
  const label = describe(stop);
  const state = { "aria-pressed": String(isChosen), tabindex: isChosen ? 0 : -1, "data-state": stop.state };

  return h(
    "button",
    {
      type: "button",
      "data-key": pointId,
      title: label,
      "aria-label": label,
      ...state,
      onclick: () => choose(pointId),
    },
    h("span", null, stop.flags.map((flag) => FLAG_SIGNS[flag]).join("")),
    svg("svg", { "aria-hidden": "true" }, bar(stop, scale, 15, 70)),
    h("span", { class: `badge ${level}` }, sign),
  );
}

/** All points in one picture: their changes above, their states below, and the shown part framed. */
function overview(/** @type {Stop[]} */ stops, { place, start, count, scale, goTo }) {
  const step = 100 / stops.length;
  const band = (paint, first, length, attributes) => {
    const width = Math.max(MIN_WIDTH, length * step);
    return svg("rect", {
      class: paint,
      x: `${Math.min(first * step, 100 - width)}%`,
      width: `${width}%`,
      ...attributes,
    });
  };

  const states = Object.entries(BAND_HEIGHTS).flatMap(([level, height]) => {
    const size = { y: `${100 - height}%`, height: `${height}%` };
    return stops.flatMap((stop, n) => (SCAN_STATES[stop.state].level === level ? band(level, n, 1, size) : []));
  });
  const bars = svg("svg", { height: "60%" }, ...stops.map((stop, n) => bar(stop, scale, n * step, step)));
  const frame = band("frame", start, count, { height: "100%" });
  const slider = h("input", {
    type: "range",
    max: stops.length - 1,
    value: place,
    "aria-label": t("timeline.all", { n: stops.length }),
    "aria-valuetext": describe(stops[place]),
    oninput: ({ target }) => goTo(Number(target.value)),
  });

  return h(
    "div",
    { class: "overview", "data-key": "overview" },
    svg("svg", { "aria-hidden": "true" }, frame, bars, ...states),
    slider,
  );
}

/** Each finding of the shown points, as a bar from its first point to its last. */
function findingRows(/** @type {Stop[]} */ shown, /** @type {Api.Finding[]} */ findings) {
  const step = 100 / shown.length;
  const rows = [];
  for (const finding of findings) {
    const { first_point: first, last_point: last } = finding;
    const isWithin = ({ point }) =>
      point.taken_unix_ms >= first.taken_unix_ms && point.taken_unix_ms <= last.taken_unix_ms;
    const from = shown.findIndex(isWithin);
    if (from < 0) continue;

    const width = (shown.findLastIndex(isWithin) - from + 1) * step;
    const span = svg("rect", { class: "bad", x: `${from * step}%`, width: `${width}%`, height: "100%", rx: 3 });
    const name = [finding.rule, finding.is_unlisted ? t("finding.unlisted") : plainPath(finding.path)]
      .filter(Boolean)
      .join(" · ");
    const times = [...new Set([first, last].map((end) => shortMoment(end.taken_unix_ms)))].join(" – ");
    const link = h("a", { href: address("findings", { vm: finding.vm }) }, name);
    rows.push(
      h("li", null, svg("svg", { "aria-hidden": "true" }, span), link, " ", h("span", { class: "quiet" }, times)),
    );
  }

  const others = rows.length - MAX_FINDING_ROWS;
  return h(
    "ul",
    { class: "spans" },
    rows.slice(0, MAX_FINDING_ROWS),
    others > 0 && h("li", null, t("andMore", { n: others })),
  );
}

/** Explains the signs that are in use. */
function legend(/** @type {Stop[]} */ stops, scale) {
  const states = Object.entries(SCAN_STATES).filter(([state]) => stops.some((stop) => stop.state === state));
  const flags = Object.entries(FLAG_SIGNS).filter(([flag]) => stops.some((stop) => stop.flags.includes(flag)));

  return h(
    "figcaption",
    null,
    h("span", null, h("span", { class: "swatch neutral" }), t("timeline.scale", { bytes: bytes(scale) })),
    states.map(([state, { sign, level }]) =>
      h("span", { class: `badge ${level}` }, `${sign} ${word("scanState", state)}`),
    ),
    flags.map(([flag, sign]) => h("span", null, `${sign} ${word("flag", flag)}`)),
  );
}
