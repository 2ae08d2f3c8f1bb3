// The copies on a target: their list, their retrieval and their deletion.

import { ask, query } from "./api.js";
import { confirm, dialog } from "./dialog.js";
import { h } from "./dom.js";
import { filter, pager, searchBox } from "./filters.js";
import { bytes, instant, moment } from "./format.js";
/** @import { PARAMETERS } from "./parameters.js" */
import { action, badge, may, option, prose, restoreLink } from "./parts.js";
import { askingAboutRisk } from "./risk.js";
import { frame, remember } from "./routes.js";
import { selectionIn } from "./selection.js";
import { table } from "./table.js";
/** @import { Column } from "./table.js" */
import { targetPath, warningsOf } from "./target-forms.js";
import { t, word } from "./texts.js";

const PAGE_SIZE = 100;
const MAX_NAMED = 10;

/** A point may be on several disks. */
const keyOf = (/** @type {Api.OffsitePoint} */ point) => `${point.point_id} ${point.repository}`.trim();
const nameOf = (/** @type {Api.OffsitePoint} */ point) =>
  `${point.vm_name || point.vm} ${instant(point.taken_unix_ms)}`;

/** One page of the copies, and the ticked ones that are not on it. */
export async function loadCopies(
  /** @type {typeof PARAMETERS.target} */ { target, search, damaged, offset, selected },
) {
  const list = (values) => ask("GET", `${targetPath(target)}/points${query(values)}`);
  const ids = [...new Set(selected.map((key) => key.split(" ")[0]))];
  const batches = [];
  for (let first = 0; first < ids.length; first += PAGE_SIZE) batches.push(ids.slice(first, first + PAGE_SIZE));

  const [page, ...ticked] = await Promise.all([
    list({ newest_first: true, search, damaged, offset, limit: PAGE_SIZE }),
    ...batches.map((batch) => list({ points: batch.join() })),
  ]);
  return { points: page.points, total: page.total, ticked: ticked.flatMap(({ points }) => points) };
}

function marks(/** @type {Api.OffsitePoint} */ point) {
  return [
    badge(point.state === "damaged" ? "bad" : "plain", word("targets.state", point.state)),
    point.suspicion && [" ", badge("warn", t("targets.suspect"))],
    point.hold && ` · ${t("targets.held")}`,
    point.disk_label && ` · ${point.disk_label}`,
    !point.in_fabric && ` · ${t("targets.onlyHere")}`,
  ];
}

async function retrieve(/** @type {Api.Target} */ target, /** @type {Api.OffsitePoint} */ { point_id: id }) {
  const path = /** @type {const} */ (`${targetPath(target.name)}/retrieve`);
  const preview = await ask("POST", path, { point_id: id, dry_run: true });
  const { point, estimate } = preview;

  await dialog({
    title: t("targets.retrieve"),
    text: t("targets.retrieveText", {
      name: point.vm_name,
      time: instant(point.taken_unix_ms),
      bytes: bytes(estimate?.received_bytes),
    }),
    content: [h("p", null, marks(point)), point.suspicion && h("p", null, prose(point.suspicion))],
    yes: t("targets.retrieve"),
    submit: () => ask("POST", path, { point_id: id }, preview),
  });
}

/** The preview has all that goes: also the point's copies on other disks, and the WAL of a base backup. */
async function deleteCopies(/** @type {Api.Target} */ target, /** @type {Api.OffsitePoint[]} */ chosen) {
  const path = /** @type {const} */ (`${targetPath(target.name)}/points/delete`);
  const ids = [...new Set(chosen.map((point) => point.point_id))];
  const preview = await ask("POST", path, { point_ids: ids, force: true, dry_run: true });
  const { points } = preview;

  const named = points.slice(0, MAX_NAMED).map((point) => h("li", null, nameOf(point), " ", marks(point)));
  const others = points.length > MAX_NAMED && h("li", null, t("andMore", { n: points.length - MAX_NAMED }));
  return confirm({
    title: t("targets.deleteTitle", { n: points.length }),
    text: t("targets.deleteText", { n: points.filter((point) => !point.in_fabric).length }),
    content: [h("ul", null, named, others), warningsOf(preview)],
    name: target.name,
    yes: t("delete"),
    submit: () => askingAboutRisk((force) => ask("POST", path, { point_ids: ids, force }, preview)),
  });
}

function filters(/** @type {Api.Target} */ target, /** @type {typeof PARAMETERS.target} */ parameters) {
  const hasDamage = parameters.damaged || target.repositories.some((one) => one.damaged_points > 0);
  const onchange = (event) => filter(parameters, { damaged: event.target.checked });
  const box = h("input", { type: "checkbox", name: "damaged", checked: parameters.damaged, onchange });
  const search = h(
    "form",
    { class: "inline", role: "search", onsubmit: (event) => event.preventDefault() },
    searchBox(parameters, t("search")),
  );

  return h(
    "div",
    { class: "filters", "data-key": "copy filters" },
    search,
    hasDamage && option(box, t("targets.onlyDamaged")),
  );
}

export function copyList(
  /** @type {Api.Target} */ target,
  /** @type {Awaited<ReturnType<typeof loadCopies>>} */ { points, total, ticked },
  /** @type {typeof PARAMETERS.target} */ parameters,
) {
  const title = h("h2", null, t("targets.copies"));
  const isEmpty = target.repositories.every((one) => one.points === 0);
  if (isEmpty && parameters.selected.length === 0) return [title, h("p", { class: "quiet" }, t("targets.noCopies"))];

  // Only the fabric that pulls can reach its copies, and only the other one can open them.
  const isReachable = target.kind !== "reader";
  const mayRetrieve = may("restore-operator") && isReachable && target.pull_from.length === 0;
  const use = (point) =>
    point.in_fabric
      ? restoreLink(point.vm, point.fabric_point_id)
      : mayRetrieve && action(t("targets.retrieve"), () => retrieve(target, point).then(() => frame.reload()));
  const remove = async (chosen) => {
    if (await deleteCopies(target, chosen)) remember(parameters, { selected: [] });
    frame.reload();
  };

  /** @type {Column<Api.OffsitePoint>[]} */
  const columns = [
    { title: t("workload"), main: true, cell: (point) => h("span", { class: "name" }, point.vm_name || point.vm) },
    { title: t("targets.taken"), cell: (point) => instant(point.taken_unix_ms) },
    { title: t("state"), text: true, cell: marks },
    target.immutable_for_ms > 0 && {
      title: t("targets.lockedUntil"),
      cell: ({ immutable_until_unix_ms: end }) => end > 0 && moment(end),
    },
    { title: t("targets.size"), number: true, cell: (point) => bytes(point.stored_bytes) },
    { title: "", cell: use },
  ];
  const options = {
    label: t("targets.copies"),
    key: keyOf,
    name: nameOf,
    selection: selectionIn(parameters, "selected", ticked),
    actions: may("admin") && isReachable && ((chosen) => action(t("delete"), () => remove(chosen))),
  };
  return [
    title,
    filters(target, parameters),
    table(columns, points, options),
    points.length === 0 && h("p", { class: "quiet" }, t("noRows")),
    pager(parameters, { pageSize: PAGE_SIZE, count: points.length, total }),
  ];
}
