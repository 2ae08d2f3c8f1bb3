// The part of a job's page that says what a scan has found, and what it could not read.

import { h } from "./dom.js";
import { findingTable, pointLink } from "./finding-table.js";
import { bytes, plainPath } from "./format.js";
import { badge, card, facts, problem, shortId, vmName } from "./parts.js";
import { address } from "./routes.js";
import { table } from "./table.js";
/** @import { Column } from "./table.js" */
import { t } from "./texts.js";
import "./texts/files.js";
import "./texts/job-parts.js";
import "./texts/scans.js";

export function scanReport(/** @type {Api.ScanReport} */ report) {
  const {
    job,
    vms,
    skipped,
    findings,
    finding_count: findingCount,
    dismissed_count: dismissed,
    unread,
    unread_count: unreadCount,
  } = report;
  const { scan } = job;
  const allFindings = h("a", { href: address("findings", { vm: job.vm, dismissed: dismissed > 0 }) }, t("findings"));
  const rest = (total, listed) => total > listed.length && h("p", null, t("andMore", { n: total - listed.length }));

  return [
    report.is_clean && h("p", null, badge("good", t("scan.clean", { n: scan.points }))),
    facts([
      [t("scan.rules"), scan.rules],
      [t("points"), t("scanProgress", { done: scan.done_points, n: scan.points })],
      scan.reused_points > 0 && [t("scan.reused"), scan.reused_points],
      [t("scan.scanned"), t("scan.files", { n: scan.scanned_files, bytes: bytes(scan.scanned_bytes) })],
      dismissed > 0 && [t("scan.dismissed"), h("a", { href: allFindings.hash }, dismissed)],
    ]),
    findingCount > 0 && card(allFindings, findingTable(findings), rest(findingCount, findings)),
    unreadCount > 0 &&
      card(
        t("unread.title"),
        h("p", null, badge("warn", t("scan.unreadNote"))),
        gapTable(unread),
        rest(unreadCount, unread),
      ),
    vms.length > 0 && card(t("vms"), vmTable(vms), rest(scan.vms, vms)),
    skipped.length > 0 &&
      card(
        t("scan.skipped"),
        skipped.map(({ reason }) => problem({ what: reason, actions: null })),
      ),
  ];
}

function gapTable(/** @type {Api.ScanGap[]} */ gaps) {
  const place = (gap) => (gap.is_whole_point ? t("scan.wholePoint") : plainPath(gap.path) || t("scan.hiddenPath"));
  const points = (gap) => [
    h("a", { href: address("vm", { vm: gap.vm, point: gap.point_id }) }, shortId(gap.point_id)),
    gap.point_count > 1 && ` ${t("andMore", { n: gap.point_count - 1 })}`,
  ];
  /** @type {Column<Api.ScanGap>[]} */
  const columns = [
    {
      title: t("name"),
      main: true,
      text: true,
      cell: (gap) => [place(gap), h("small", { class: "quiet next" }, gap.reason)],
    },
    { title: t("workload"), cell: (gap) => gap.vm_name },
    { title: t("points"), cell: points },
  ];
  return table(columns, gaps, { label: t("unread.title") });
}

function vmTable(/** @type {Api.ScannedVm[]} */ vms) {
  const lastClean = (/** @type {Api.ScannedVm} */ vm) => [
    vm.last_clean
      ? pointLink(vm.vm, vm.last_clean)
      : problem({ what: vm.last_clean_unknown || t("lastCleanUnknown"), actions: null }),
    vm.last_clean_notes.map((what) => problem({ level: "warn", what, actions: null })),
  ];
  const count = (level, n) => (n > 0 ? badge(level, n) : n);
  /** @type {Column<Api.ScannedVm>[]} */
  const columns = [
    { title: t("workload"), main: true, sort: (vm) => vm.vm_name, cell: (vm) => vmName(vm.vm, vm.vm_name) },
    { title: t("points"), number: true, cell: (vm) => t("scanProgress", { done: vm.done_points, n: vm.points }) },
    {
      title: t("findings"),
      number: true,
      sort: (vm) => vm.open_findings,
      cell: (vm) => count("bad", vm.open_findings),
    },
    { title: t("scan.notWhole"), number: true, cell: (vm) => count("warn", vm.unread_points + vm.partly_read_points) },
    { title: t("option.last-clean"), text: true, cell: lastClean },
  ];
  return table(columns, vms, { label: t("vms"), key: (vm) => vm.vm });
}
