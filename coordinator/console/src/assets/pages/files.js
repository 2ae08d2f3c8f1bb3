// Files of a recovery point: browse, search, download, restore into the VM.

import { ask, query as toQuery } from "../api.js";
import { dialog } from "../dialog.js";
import { h } from "../dom.js";
import { showVersions } from "../file-versions.js";
import { bytes, moment } from "../format.js";
import { action, badge, empty, field, may, omissions, option, pageTitle, pointSelect, restoreTabs, unusualChange } from "../parts.js";
import { address, definePage } from "../routes.js";
import { table } from "../table.js";
import { t } from "../texts.js";
import "../texts/files.js";

function below(path, name) {
  return `${path === "/" ? "" : path}/${name}`;
}

/** "D: Data" for a volume of Windows, or else its numbers. */
function volumeName(/** @type {{ drive?: string, disk?: number | string, volume?: string }} */ { drive, disk, volume }, label = "") {
  return drive ? `${drive} ${label}`.trim() : t("volumeOf", { disk, volume });
}

/** A path as its guest writes it. */
function guestPath({ drive = "", path = "" }) {
  return drive ? drive + path.replaceAll("/", "\\") : path;
}

/** Where a search leads. `D:\Shares\` opens that folder, and `D:\Shares\budget` searches in it. */
function searchPlace(/** @type {{ point: string, disk: number, volume: string, path: string }} */ { point, disk, volume, path }, typed) {
  const [, folder, name] = typed.match(/^"?([a-z]:(?:.*[\\/])?)(.*?)"?$/i) ?? [];
  return folder ? { point, path: folder, name } : { point, disk, volume, path, name: typed };
}

function download(place) {
  const url = `/api/v1/files/download${toQuery(place)}`;
  return h("a", { class: "button", href: url, download: "" }, t("download"));
}

/** Restores files of one volume into a new folder. `call()` gives the path of the call. */
function restoreInto(places, title, fields, /** @type {() => "/files/restore" | `/hosts/${string}/files/restore`} */ call, hasAgent = false) {
  const [{ point, disk, volume }] = places;
  const paths = places.map((place) => place.path);
  const folder = fields.at(-1).querySelector("input");
  const noAcls = h("input", { type: "checkbox", name: "no_acls" });
  const submit = async () => {
    const { job } = await ask("POST", call(), { point, disk: Number(disk ?? 0), volume, paths, folder: folder.value.trim(), no_acls: noAcls.checked });
    location.hash = `#/jobs/${job.job_id}`;
  };
  const path = paths.join(", ");
  return dialog({ title, text: hasAgent ? t("files.agentText", { path }) : t("intoVmText", { path }), content: [...fields, option(noAcls, t("files.noAcls"))], yes: t("intoVmStart"), submit });
}

const folderInput = (placeholder) => h("input", { name: "folder", required: true, autofocus: true, placeholder });

/** `runs` says what gets the files, and whether an agent in it writes them. */
function intoVm(places, runs) {
  const title = runs.isMachine ? t("files.ontoMachine") : t("intoVm");
  const folder = () => field(runs.isMachine ? t("files.machineFolder") : t("intoVmFolder"), folderInput(t("files.guestFolders")));
  return action(title, () => restoreInto(places, title, [folder()], () => "/files/restore", runs.hasAgent));
}

function ontoHost(places) {
  return action(t("files.ontoHost"), async () => {
    const { hosts } = await ask("GET", "/hosts");
    const host = h("select", { name: "host", required: true }, hosts.filter((one) => one.state.startsWith("up")).map((one) => h("option", { value: one.name }, one.name)));
    const fields = [field(t("host"), host), field(t("files.hostFolder"), folderInput(hosts.some((one) => one.hypervisor === "hyperv") ? "D:\\Restored" : "/srv/restored"))];
    return restoreInto(places, t("files.ontoHost"), fields, () => `/hosts/${encodeURIComponent(host.value)}/files/restore`);
  });
}

/** The folders above a place, each a link. */
function crumbs(vm, place, drive) {
  const { point, disk, volume, path } = place;
  const parts = (disk && path ? path : "").split("/").filter(Boolean);
  const link = (text, to) => [h("a", { href: address("files", { vm, ...to }) }, text), " / "];
  return h(
    "p",
    { class: "crumbs" },
    link(t("volumes"), { point }),
    disk && link(volumeName({ drive, disk, volume }), { point, disk, volume, path: "/" }),
    parts.map((part, n) => link(part, { point, disk, volume, path: `/${parts.slice(0, n + 1).join("/")}` })),
  );
}

function volumeTable(vm, point, /** @type {Api.GuestVolume[]} */ volumes) {
  const open = (one) => address("files", { vm, point, disk: one.disk, volume: one.volume, path: "/" });
  const title = (one) => volumeName(one, one.file_system?.label);
  return table(
    [
      { title: t("volume"), main: true, cell: (one) => (one.file_system ? h("a", { class: "name", href: open(one) }, title(one)) : title(one)) },
      { title: t("size"), number: true, cell: (one) => bytes(one.size_bytes) },
      { title: t("content"), text: true, cell: (one) => one.content },
      { title: t("name"), cell: (one) => one.file_system?.label || one.name || "" },
    ],
    volumes.toSorted((a, b) => (a.drive ?? "~").charCodeAt(0) - (b.drive ?? "~").charCodeAt(0)),
    { label: t("volumes") },
  );
}

function entryTable(vm, /** @type {(Api.FileEntry & Partial<Api.SearchMatch>)[]} */ entries, placeOf, showPath, runs) {
  const ways = (place) => [download(place), runs && intoVm([place], runs)];
  const versions = (place) => action(t("files.versions"), () => showVersions(vm, place, (one) => [ways(one), may("admin") && ontoHost([one])]));
  const buttons = (entry) => h("span", { class: "buttons" }, entry.kind === "file" && versions(placeOf(entry)), ways(placeOf(entry)));
  // The results of a search may lie on several volumes.
  const actions = !showPath && (runs || may("admin")) && ((selected) => [runs && intoVm(selected.map(placeOf), runs), may("admin") && ontoHost(selected.map(placeOf))]);
  const name = (entry) => {
    const text = showPath ? guestPath(entry) : entry.name;
    if (entry.kind === "directory") return h("a", { class: "name", href: address("files", { vm, ...placeOf(entry) }) }, `${text}/`);
    return h("span", { class: "name" }, text, entry.target && h("span", { class: "quiet" }, ` → ${entry.target}`));
  };
  return table(
    [
      { title: t("name"), main: true, sort: (entry) => entry.name, cell: (entry) => [name(entry), (entry.error || entry.unreadable) && h("span", { class: "next" }, badge("warn", entry.error || entry.unreadable))] },
      { title: t("size"), number: true, sort: (entry) => entry.size_bytes ?? 0, cell: (entry) => (entry.kind === "file" ? bytes(entry.size_bytes) : "") },
      { title: t("changed"), sort: (entry) => new Date(entry.modified ?? 0).getTime(), cell: (entry) => (entry.modified ? moment(new Date(entry.modified)) : "") },
      { title: "", cell: (entry) => (["file", "directory"].includes(entry.kind) && !entry.error && !entry.unreadable ? buttons(entry) : null) },
    ],
    entries,
    { label: t("files"), key: (entry) => JSON.stringify(placeOf(entry)), name: (entry) => entry.name, actions },
  );
}

export const files = definePage("files", {
  async load({ vm, ...chosen }) {
    const { vm: found, points: backups, ways_back = [], latest_point_id, safer_point_id, host_features: features, restoring_guest } = await ask("GET", `/vms/${encodeURIComponent(vm)}`);
    const points = [...backups, ...ways_back];
    const name = found?.name ?? points[0]?.vm_name ?? vm;
    if (!may("restore-operator") || points.length === 0) return { name, points };
    const change = found?.unusual_change;
    const place = { ...chosen, point: chosen.point || (safer_point_id ?? latest_point_id) };
    const call = chosen.name ? "/files/search" : "/files";
    // A mistyped drive or folder leaves the search field in place.
    const refusal = (error) => (place.path && error.status === 400 ? { trouble: error.message } : Promise.reject(error));
    /** @type {Api.PointFiles & { alone?: boolean }} */
    let looked = await ask("GET", `${call}${toQuery(place)}`).catch(refusal);
    const readable = looked.volumes?.filter((one) => one.file_system) ?? [];
    // There is nothing to choose.
    if (readable.length === 1) {
      const [{ disk, volume }] = readable;
      Object.assign(place, { disk, volume, path: "/" });
      looked = { ...(await ask("GET", `/files${toQuery(place)}`)), alone: true };
    }
    // A drive letter or a junction may have led to another volume.
    if (looked.entries) Object.assign(place, { disk: looked.disk, volume: looked.volume, path: looked.path });
    const isMachine = found?.kind === "machine";
    const hasAgent = isMachine || Boolean(restoring_guest);
    return { name, points, place, looked, change, runs: found?.state === "running" && (hasAgent || features.includes("guest_file_copy")) && { isMachine, hasAgent } };
  },
  render({ name, points, place, looked, change, runs }, { vm }) {
    const title = pageTitle(t("filesOf", { vm: name }));
    if (!may("restore-operator")) return [title, h("p", null, t("notAllowed"))];
    if (points.length === 0) return [title, h("p", null, t("noPoints"))];
    const { point, disk, volume, path, name: wanted } = place;
    const other = (event) => (location.hash = address("files", { vm, ...place, point: event.target.value, after: "" }));
    const input = h("input", { type: "search", name: "search", placeholder: t("searchFiles"), "aria-label": t("searchFiles"), value: wanted ?? "" });
    const search = (event) => {
      event.preventDefault();
      location.hash = address("files", { vm, ...searchPlace(place, input.value.trim()) });
    };
    const placeOf = (entry) =>
      wanted ? { point, disk: entry.disk, volume: entry.volume, path: entry.path } : { point, disk, volume, path: below(looked.path, entry.name) };
    const rows = wanted ? looked.found : looked.entries;
    const pageLink = (text, after) => h("a", { class: "button", href: address("files", { vm, ...place, after }) }, text);
    const isPart = Boolean(place.after || looked.next);
    const pages = isPart && h("p", { class: "buttons" }, place.after && pageLink(t("files.firstPage"), ""), looked.next && pageLink(wanted ? t("files.searchOn") : t("files.nextEntries"), looked.next));
    const notes = [
      ...omissions(points.find((one) => one.point_id === point)),
      ...(looked.doubts ?? []),
      looked.doubt,
      looked.trouble,
      looked.total > rows?.length && t("moreEntries", { shown: rows.length, n: looked.total }),
      looked.whole === false && t("searchEnded"),
      looked.troubles > 0 && t("searchTroubles", { n: looked.troubles }),
    ].filter(Boolean);
    return [
      pageTitle(t("filesOf", { vm: name }), looked.entries && download({ point, disk, volume, path })),
      restoreTabs(vm, "files", point, points),
      change && unusualChange(change),
      h(
        "div",
        { class: "filters" },
        Object.assign(pointSelect(points, point), { onchange: other }),
        h("form", { role: "search", class: "inline", onsubmit: search }, input, h("button", { type: "submit" }, t("find"))),
      ),
      crumbs(vm, place, looked.drive ?? (disk && looked.found?.[0]?.drive)),
      notes.map((note) => h("p", null, badge("warn", note))),
      pages,
      looked.volumes && (looked.volumes.length ? volumeTable(vm, point, looked.volumes) : empty(t("noVolumes"))),
      rows && (rows.length ? entryTable(vm, rows, placeOf, Boolean(wanted), runs) : h("p", { class: "quiet" }, isPart && wanted ? t("files.noneHere") : t(wanted ? "nothingFound" : "emptyFolder"))),
    ];
  },
});
