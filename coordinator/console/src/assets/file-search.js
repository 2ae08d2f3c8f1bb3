// Goes on with a search for files in the other recovery points of a VM.

import { ask, query as toQuery } from "./api.js";
import { dialog } from "./dialog.js";
import { fill, h } from "./dom.js";
import { guestPath } from "./file-places.js";
import { badge, failure } from "./parts.js";
import { pointLabel } from "./point-parts.js";
import { address } from "./routes.js";
import { t } from "./texts.js";
import "./texts/files.js";
import { unreadList } from "./unread.js";

const MAX_NAMED_MATCHES = 3;

/** @typedef {{ drive: string, path: string, name: string }} Search */

/** Searches one point after the other while the dialog is open. Each shows the matches that the one before lacks. */
export async function searchPoints(vm, /** @type {Api.RecoveryPoint[]} */ points, /** @type {Search} */ search) {
  const list = h("ul", { class: "rows" });
  const status = h("div", { role: "status" });
  const title = t("files.searchOf", { name: search.name });
  const closed = dialog({ title, content: [status, list], wide: true });

  let hits = 0;
  let gaps = 0;
  let searched = "";
  try {
    for (const [done, point] of points.entries()) {
      fill(status, badge("busy", t("files.searchProgress", { done, n: points.length })));
      const result = await firstMatches(point.point_id, searched, search, () => list.isConnected);
      if (!list.isConnected) return closed;

      if (!result.refusal) searched = point.point_id;
      if (result.found.length > 0) hits += 1;
      const hasGaps = Boolean(result.refusal) || result.unreadCount > 0;
      if (hasGaps) gaps += 1;
      if (result.found.length > 0 || hasGaps) list.append(row(vm, point, search, result));
    }
    const incomplete = gaps > 0 && badge("warn", t("files.partlySearched", { n: gaps }));
    fill(status, t("files.searchResult", { hits, n: points.length }), " ", incomplete);
  } catch (error) {
    fill(status, failure(error));
  }
  return closed;
}

/** The first page of a search that has matches. `after` leads to it. */
async function firstMatches(point, except, /** @type {Search} */ { drive, path, name }, isWanted) {
  const unread = new Map();
  let unlisted = 0;
  for (let after = ""; ;) {
    let page;
    try {
      page = await ask("GET", `/files/search${toQuery({ point, volume_key: drive, path, name, except, after })}`);
    } catch (error) {
      // Other failures would also strike the next points.
      if (![400, 404].includes(error.status)) throw error;
      return { found: [], refusal: error.message };
    }

    // Each page names the volumes that cannot be read.
    for (const one of page.unread) unread.set(one.place, one);
    unlisted += page.troubles - page.unread.length;
    if (page.found.length > 0 || !page.next || !isWanted()) {
      return { found: page.found, after, unread: [...unread.values()], unreadCount: unread.size + unlisted };
    }
    after = page.next;
  }
}

function row(
  vm,
  point,
  /** @type {Search} */ search,
  { found, after = "", refusal = "", unread = [], unreadCount = 0 },
) {
  const href = address("files", { vm, point: point.point_id, ...search, after });
  const named = found.slice(0, MAX_NAMED_MATCHES).map((match) => guestPath(match.volume_key, match.path));
  const others = found.length - named.length;

  return h(
    "li",
    null,
    h("a", { href }, pointLabel(point)),
    named.map((path) => h("span", { class: "next" }, path)),
    others > 0 && h("span", { class: "next quiet" }, t("andMore", { n: others })),
    refusal && h("span", { class: "next" }, badge("warn", refusal)),
    unreadList(unread, unreadCount),
  );
}
