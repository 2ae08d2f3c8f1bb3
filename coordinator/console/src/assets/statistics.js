// The numbers of a VM's or a group's backups.

import { ask, query as toQuery } from "./api.js";
import { backupChart } from "./charts.js";
import { h } from "./dom.js";
import { bytes, zone } from "./format.js";
import { badge, card } from "./parts.js";
import { table } from "./table.js";
import { t } from "./texts.js";
import "./texts/statistics.js";

/** A page is shown also if its statistics cannot be loaded. */
export function loadStatistics(of) {
  return ask("GET", `/statistics${toQuery({ ...of, zone })}`).catch(() => ({}));
}

/** Backups of the last week, month and year, and of all time. */
export function statistics(/** @type {Api.StatisticsAnswer} */ { statistics: found }) {
  if (!found || found.ever.succeeded + found.ever.failed === 0) return null;
  const { days, months, ever } = found;
  const rows = [[t("days", { n: 7 }), days.slice(-7)], [t("days", { n: days.length }), days], [t("year"), months], [t("ever"), [ever]]];
  const column = (title, name, shown) => ({ title, number: true, cell: ([, periods]) => shown(periods.reduce((sum, one) => sum + one[name], 0)) });
  const columns = [
    { title: t("timeSpan"), main: true, cell: ([title]) => title },
    column(t("completed"), "succeeded", String),
    column(t("failedOnly"), "failed", (count) => count && badge("bad", count)),
    column(t("read"), "read_bytes", bytes),
    column(t("sent"), "sent_bytes", bytes),
  ];
  return card(t("statistics"), h("div", { class: "statistics" }, table(columns, rows, { label: t("statistics") }), backupChart(days, t("byDay")), backupChart(months, t("byMonth"))));
}
