// Files of a recovery point: browse, search, download, restore into the VM.

import { ask, query as toQuery } from "../api.js";
import { confirm } from "../dialog.js";
import { h } from "../dom.js";
import { bytes, moment } from "../format.js";
import { action, badge, empty, field, may, pointOption } from "../parts.js";
import { table } from "../table.js";
import { t } from "../texts.js";

/** Points in the list to choose from; older ones are on the page of the virtual machine. */
const LISTED = 100;

/** The address of this page with another place. */
function address(vm, place) {
  return `#/files/${encodeURIComponent(vm)}${toQuery(place)}`;
}

function below(path, name) {
  return `${path === "/" ? "" : path}/${name}`;
}

function download(place) {
  const url = `/api/v1/files/download${toQuery(place)}`;
  return h("a", { class: "button", href: url, download: "" }, t("download"));
}

function intoVm({ point, disk, volume, path }) {
  return action(t("intoVm"), async () => {
    const folder = h("input", { name: "folder", required: true, autofocus: true, placeholder: "C:\\Users\\anna" });
    const content = field(t("intoVmFolder"), folder);
    if (!(await confirm({ title: t("intoVm"), text: t("intoVmText", { path }), content, yes: t("intoVmStart"), kind: "primary" }))) return;
    const { job } = await ask("POST", "/files/restore", { point, disk: Number(disk ?? 0), volume, paths: [path], folder: folder.value.trim() });
    location.hash = `#/jobs/${job.job_id}`;
  });
}

/** The folders above a place, each a link. */
function crumbs(vm, place) {
  const { point, disk, volume, path } = place;
  const parts = (path ?? "").split("/").filter(Boolean);
  const link = (text, to) => [h("a", { href: address(vm, to) }, text), " / "];
  return h(
    "p",
    { class: "crumbs" },
    link(t("volumes"), { point }),
    path && link(t("volumeOf", { disk, volume }), { point, disk, volume, path: "/" }),
    parts.map((part, n) => link(part, { point, disk, volume, path: `/${parts.slice(0, n + 1).join("/")}` })),
  );
}

function volumeTable(vm, point, volumes) {
  const open = (one) => address(vm, { point, disk: one.disk, volume: one.volume, path: "/" });
  const title = (one) => t("volumeOf", { disk: one.disk, volume: one.volume });
  return table(
    [
      { title: t("volume"), main: true, cell: (one) => (one.file_system ? h("a", { class: "name", href: open(one) }, title(one)) : title(one)) },
      { title: t("size"), number: true, cell: (one) => bytes(one.size_bytes) },
      { title: t("content"), text: true, cell: (one) => one.content },
      { title: t("name"), cell: (one) => one.file_system?.label || one.name || "" },
    ],
    volumes,
    { label: t("volumes") },
  );
}

function entryTable(vm, entries, placeOf, showPath, runs) {
  const buttons = (place) => h("span", { class: "buttons" }, download(place), runs && intoVm(place));
  const name = (entry) => {
    const text = showPath ? entry.path : entry.name;
    if (entry.kind === "directory") return h("a", { class: "name", href: address(vm, placeOf(entry)) }, `${text}/`);
    return h("span", { class: "name" }, text, entry.target && h("span", { class: "quiet" }, ` → ${entry.target}`));
  };
  return table(
    [
      { title: t("name"), main: true, cell: (entry) => [name(entry), (entry.error || entry.unreadable) && h("span", { class: "next" }, badge("warn", entry.error || entry.unreadable))] },
      { title: t("size"), number: true, cell: (entry) => (entry.kind === "file" ? bytes(entry.size_bytes) : "") },
      { title: t("changed"), cell: (entry) => (entry.modified ? moment(entry.modified) : "") },
      { title: "", cell: (entry) => (["file", "directory"].includes(entry.kind) && !entry.error && !entry.unreadable ? buttons(placeOf(entry)) : null) },
    ],
    entries,
    { label: t("files") },
  );
}

export const files = {
  async load({ vm }, query) {
    const { vm: found, points, latest_point_id } = await ask("GET", `/vms/${encodeURIComponent(vm)}`);
    const name = found?.name ?? points[0]?.vm_name ?? vm;
    if (!may("restore-operator") || points.length === 0) return { name, points };
    const place = { point: latest_point_id, ...Object.fromEntries(query) };
    const call = place.name ? "/files/search" : "/files";
    let looked = await ask("GET", `${call}${toQuery(place)}`);
    const readable = looked.volumes?.filter((one) => one.file_system) ?? [];
    // There is nothing to choose.
    if (readable.length === 1) {
      const [{ disk, volume }] = readable;
      Object.assign(place, { disk, volume, path: "/" });
      looked = { ...(await ask("GET", `/files${toQuery(place)}`)), alone: true };
    }
    return { name, points, place, looked, runs: found?.state === "running" };
  },
  render({ name, points, place, looked, runs }, { vm }) {
    const title = h("h1", null, t("filesOf", { vm: name }));
    if (!may("restore-operator")) return [title, h("p", null, t("notAllowed"))];
    if (points.length === 0) return [title, h("p", null, t("noPoints"))];
    const { point, disk, volume, path, name: wanted } = place;
    const listed = points.filter((one, n) => n < LISTED || one.point_id === point);
    const other = (event) => (location.hash = address(vm, { ...place, point: event.target.value }));
    const input = h("input", { type: "search", name: "search", placeholder: t("searchFiles"), "aria-label": t("searchFiles"), value: wanted ?? "" });
    const search = (event) => {
      event.preventDefault();
      location.hash = address(vm, { point, disk, volume, path, name: input.value.trim() });
    };
    const placeOf = (entry) =>
      wanted ? { point, disk: entry.disk, volume: entry.volume, path: entry.path } : { point, disk, volume, path: below(looked.path, entry.name) };
    const rows = wanted ? looked.found : looked.entries;
    const notes = [
      ...(looked.doubts ?? []),
      looked.doubt,
      looked.trouble,
      looked.total > rows?.length && t("moreEntries", { shown: rows.length, n: looked.total }),
      looked.whole === false && t("searchEnded"),
      looked.troubles > 0 && t("searchTroubles", { n: looked.troubles }),
    ].filter(Boolean);
    return [
      h("div", { class: "title" }, title, h("span", { class: "buttons" }, path && !wanted && download({ point, disk, volume, path }))),
      h(
        "div",
        { class: "filters" },
        h("select", { "aria-label": t("pointToUse"), onchange: other }, listed.map((one) => pointOption(one, point))),
        h("form", { role: "search", class: "inline", onsubmit: search }, input, h("button", { type: "submit" }, t("find"))),
      ),
      crumbs(vm, place),
      notes.map((note) => h("p", null, badge("warn", note))),
      looked.volumes && (looked.volumes.length ? volumeTable(vm, point, looked.volumes) : empty(t("noVolumes"))),
      rows && (rows.length ? entryTable(vm, rows, placeOf, Boolean(wanted), runs) : h("p", { class: "quiet" }, t(wanted ? "nothingFound" : "emptyFolder"))),
    ];
  },
};
