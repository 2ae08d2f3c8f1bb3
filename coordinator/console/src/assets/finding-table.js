// Findings, wherever they are listed.

import { h } from "./dom.js";
import { dismiss } from "./finding-actions.js";
import { bytes, moment, plainPath } from "./format.js";
import { action, badge, id, may, vmName } from "./parts.js";
import { address } from "./routes.js";
import { table } from "./table.js";
/** @import { Column } from "./table.js" */
import { t } from "./texts.js";
import "./texts/findings.js";
import "./texts/scan-parts.js";

/** The options are those of `table`. */
export function findingTable(/** @type {Api.Finding[]} */ findings, options = {}) {
  /** @type {Column<Api.Finding>[]} */
  const columns = [
    { title: t("finding"), main: true, text: true, sort: (finding) => finding.rule, cell: match },
    {
      title: t("workload"),
      sort: (finding) => finding.vm_name,
      cell: (finding) => vmName(finding.vm, finding.vm_name),
    },
    {
      title: t("finding.first"),
      sort: (finding) => finding.first_point.taken_unix_ms,
      cell: (finding) => pointLink(finding.vm, finding.first_point),
    },
    {
      title: t("finding.last"),
      sort: (finding) => finding.last_point.taken_unix_ms,
      cell: (finding) => pointLink(finding.vm, finding.last_point),
    },
    { title: "", cell: buttons },
  ];
  const name = (finding) => `${finding.rule} ${finding.path}`;
  return table(columns, findings, {
    label: t("findings"),
    key: (finding) => finding.finding_id,
    name,
    note: dismissal,
    ...options,
  });
}

/** `done` runs after a change. */
export function dismissButtons(/** @type {Api.Finding[]} */ findings, done = () => {}) {
  const open = findings.filter((finding) => !finding.dismissal);
  const dismissed = findings.filter((finding) => finding.dismissal);
  return [
    open.length > 0 && action(t("dismiss"), async () => (await dismiss(open)) && done()),
    dismissed.length > 0 && action(t("dismiss.undo"), async () => (await dismiss(dismissed, { undo: true })) && done()),
  ];
}

/** Links to a point on its VM's line, for as long as it exists. */
export function pointLink(
  vm,
  /** @type {Api.FindingPoint} */ { point_id: point, taken_unix_ms: taken, is_listed: isListed },
) {
  if (isListed) return h("a", { href: address("vm", { vm, point }) }, moment(taken));
  return [moment(taken), h("small", { class: "quiet next" }, t("finding.pointGone"))];
}

function match(/** @type {Api.Finding} */ finding) {
  const { rule, path, sha256, is_unlisted: isUnlisted } = finding;
  const about = [finding.rule_sets.join(", "), !isUnlisted && bytes(finding.size_bytes)].filter(Boolean).join(" · ");
  return [
    h("strong", null, badge(finding.dismissal ? "plain" : "bad", rule || t("finding.severalRules"))),
    h("span", { class: "next" }, isUnlisted ? t("finding.unlisted") : plainPath(path)),
    h("small", { class: "quiet next" }, about, sha256 && [" · SHA-256 ", id(sha256)]),
  ];
}

/** What else has changed in the first point shows how the file has arrived. */
function buttons(/** @type {Api.Finding} */ finding) {
  const { point_id: point, is_listed: isListed } = finding.first_point;
  const changes = h("a", { class: "button", href: address("changes", { vm: finding.vm, point }) }, t("changes"));
  return h(
    "span",
    { class: "buttons stacked" },
    isListed && may("restore-operator") && changes,
    may("admin") && dismissButtons([finding]),
  );
}

function dismissal(/** @type {Api.Finding} */ { dismissal: dismissed }) {
  if (!dismissed) return null;
  return t("finding.dismissed", { by: dismissed.by, time: moment(dismissed.unix_ms), reason: dismissed.reason });
}
