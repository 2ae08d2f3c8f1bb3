// The place of a group in the API. A name such as `preview` or `..` would lead elsewhere, so it has the id.

import { ask } from "./api.js";

const ID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/;

/** `group` is a name or an id. The coordinator reports an unknown one. */
export async function groupPath(/** @type {string} */ group) {
  const { groups } = ID.test(group) ? { groups: [] } : await ask("GET", "/groups");
  const id = groups.find((one) => one.name === group)?.group_id ?? group;
  return /** @type {const} */ (`/groups/${encodeURIComponent(id)}`);
}
