// Charts of backups: how many completed and failed, and how fast one runs.

import { ask, query as toQuery } from "./api.js";
import { h, svg } from "./dom.js";
import { bytes } from "./format.js";
import { badge, isOpen, ratesOf } from "./parts.js";
import { table } from "./table.js";
import { t } from "./texts.js";

const HEIGHT = 60;

function figure(label, shapes, from, to) {
  const picture = svg("svg", { class: "chart", width: "100%", height: HEIGHT, role: "img", "aria-label": label }, ...shapes);
  return h("figure", null, picture, h("figcaption", { class: "quiet" }, [from, label, to].map((text) => h("span", null, text))));
}

/** One bar for each period: completed backups in grey, failed ones on top in red. */
export function bars(periods, label) {
  const most = Math.max(1, ...periods.map((one) => one.succeeded + one.failed));
  const width = 100 / Math.max(1, periods.length);
  const shapes = periods.map((one, n) => {
    // One failure among thousands stays visible.
    const bad = one.failed && Math.max(2, (one.failed / most) * HEIGHT);
    const good = Math.min(HEIGHT - bad, (one.succeeded / most) * HEIGHT);
    const bar = (height, top, kind) => svg("rect", { x: `${n * width + width * 0.1}%`, width: `${width * 0.8}%`, y: top, height, class: kind });
    const title = svg("title", {}, t("dayRuns", { day: one.period, good: one.succeeded, bad: one.failed }));
    return svg("g", {}, title, bar(good, HEIGHT - good, "ran"), bar(bad, HEIGHT - good - bad, "failed"));
  });
  return figure(label, shapes, periods[0]?.period, periods.at(-1)?.period);
}

/** The rate of a running job since it was first shown. */
export function throughput(job) {
  const rates = isOpen(job) && job.total_bytes ? ratesOf(job) : [];
  if (rates.length < 2) return null;
  const most = Math.max(1, ...rates);
  const x = (n) => `${(n * 100) / (rates.length - 1)}%`;
  const y = (n) => HEIGHT - 1 - (rates[n] / most) * (HEIGHT - 2);
  const lines = rates.slice(1).map((_, n) => svg("line", { x1: x(n), y1: y(n), x2: x(n + 1), y2: y(n + 1) }));
  return figure(t("throughput", { bytes: bytes(most) }), lines, null, t("now"));
}

/** Adds the statistics of a VM or a group to the data of its page. A leader of an older release has none. */
export async function withStatistics(page, of) {
  return Object.assign(...(await Promise.all([page, ask("GET", `/statistics${toQuery(of)}`).catch(() => ({}))])));
}

/** Backups of the last week, month and year, and of all time. */
export function statistics({ statistics: found }) {
  if (!found || found.ever.succeeded + found.ever.failed === 0) return null;
  const { days, months, ever } = found;
  const rows = [[t("days", { n: 7 }), days.slice(-7)], [t("days", { n: days.length }), days], [t("year"), months], [t("ever"), [ever]]];
  const column = (title, name, shown) => ({ title: t(title), number: true, cell: ([, periods]) => shown(periods.reduce((sum, one) => sum + one[name], 0)) });
  const columns = [
    { title: t("timeSpan"), main: true, cell: ([title]) => title },
    column("completed", "succeeded", String),
    column("failedOnly", "failed", (count) => count && badge("bad", count)),
    column("read", "read_bytes", bytes),
    column("sent", "sent_bytes", bytes),
  ];
  return h("section", null, h("h2", null, t("statistics")), h("div", { class: "statistics" }, table(columns, rows, { label: t("statistics") }), bars(days, t("byDay")), bars(months, t("byMonth"))));
}
