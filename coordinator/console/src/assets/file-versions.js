// The versions of one file in the recovery points of a VM.
import { ask, query as toQuery } from "./api.js";
import { dialog } from "./dialog.js";
import { fill, h } from "./dom.js";
import { guestPath } from "./file-places.js";
/** @import { Place } from "./file-places.js" */
import { bytes, instant, moment } from "./format.js";
import { badge, failure, problem, shortId } from "./parts.js";
import { doubtTags } from "./point-parts.js";
import { table } from "./table.js";
import { t } from "./texts.js";
import "./texts/files.js";
import { unreadList } from "./unread.js";

/** Joins neighbouring points with the same version and the same doubts. The newest of them stands for it. */
function versionsOf(/** @type {Api.FileInPoint[]} */ points) {
  const traits = (/** @type {Api.FileInPoint} */ { file, error, doubts, unread }) => JSON.stringify([file?.fingerprint, error, doubts, unread]);
  const versions = [];
  for (const point of points) {
    const last = versions.at(-1);
    if (last && traits(last) === traits(point)) Object.assign(last, { count: last.count + 1, since: point.taken_unix_ms });
    else versions.push({ ...point, count: 1, since: point.taken_unix_ms });
  }
  return versions;
}

function content(/** @type {Api.FileInPoint} */ { file, error }) {
  if (error) return problem({ level: "warn", what: error, actions: null });
  if (!file) return h("span", { class: "quiet" }, t("files.absent"));
  return [bytes(file.size_bytes), file.modified && ` · ${moment(new Date(file.modified))}`, !file.is_hashed && h("small", { class: "quiet next" }, t("files.notHashed"))];
}

/** Reads further points for as long as the dialog is open. `buttons` gives the ways to restore a place. */
export async function showVersions(vm, /** @type {Place} */ { drive, path }, buttons) {
  const columns = [
    { title: t("files.inPoints"), main: true, cell: (one) => [`${instant(one.taken_unix_ms)} · ${shortId(one.point_id)}`, doubtTags(one), one.count > 1 && h("small", { class: "quiet next" }, t("files.sameSince", { n: one.count, time: instant(one.since) }))] },
    { title: t("content"), text: true, cell: (one) => [content(one), unreadList(one.unread)] },
    { title: "", cell: (one) => one.file && h("span", { class: "buttons" }, buttons({ point: one.point_id, drive, disk: one.file.disk, volume: one.file.volume, path })) },
  ];
  const [list, status] = [h("div", null), h("div", { role: "status" }, badge("busy", t("loading")))];
  const closed = dialog({ title: t("files.versionsOf", { path: guestPath(drive, path) }), content: [list, status], wide: true });
  const points = [];
  try {
    for (let after = ""; after !== null && list.isConnected; ) {
      const found = await ask("GET", `/files/versions${toQuery({ vm, volume_key: drive, path, after })}`);
      points.push(...found.points);
      after = found.next ?? null;
      fill(list, table(columns, versionsOf(points), { label: t("files.versions") }));
    }
    fill(status);
  } catch (error) {
    fill(status, failure(error));
  }
  return closed;
}
