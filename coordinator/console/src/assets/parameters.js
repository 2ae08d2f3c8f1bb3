// The parameters of the pages, which are in their addresses. A page reads them, and a link writes them, only by these names.

/** The value of an omitted parameter, which also gives its type. */
const TEXT = /** @type {string} */ ("");
const NUMBER = /** @type {number} */ (0);
const FLAG = /** @type {boolean} */ (false);
const LIST = /** @type {string[]} */ ([]);

/** By the `page` of a route. Those that its path does not name are in the query. */
export const PARAMETERS = {
  account: {},
  alarms: {},
  audit: { search: TEXT, before: NUMBER },
  changes: { vm: TEXT, point: TEXT, against: TEXT, change: TEXT, path: TEXT, after: TEXT },
  files: { vm: TEXT, point: TEXT, drive: TEXT, path: TEXT, name: TEXT, after: TEXT, selected: LIST },
  findings: { vm: TEXT, group: TEXT, point: TEXT, rule: TEXT, dismissed: FLAG, after: TEXT, selected: LIST },
  firstUser: { link: TEXT },
  group: { group: TEXT },
  groupForm: { group: TEXT, vm: LIST },
  groups: {},
  host: { host: TEXT },
  hosts: { selected: LIST },
  job: { job: TEXT },
  jobs: {
    vm: TEXT,
    search: TEXT,
    state: TEXT,
    kind: TEXT,
    group: TEXT,
    host: TEXT,
    days: NUMBER,
    offset: NUMBER,
    selected: LIST,
  },
  map: {},
  notifications: {},
  overview: {},
  people: {},
  report: { month: TEXT, days: NUMBER, from: TEXT, to: TEXT },
  restore: {
    vm: TEXT,
    mode: TEXT,
    point: TEXT,
    place: TEXT,
    host: TEXT,
    name: TEXT,
    start: FLAG,
    disk: TEXT,
    slot: TEXT,
  },
  restoreMany: {
    group: TEXT,
    vm: LIST,
    point: LIST,
    place: TEXT,
    host: LIST,
    name: TEXT,
    start: FLAG,
    before: NUMBER,
    before_change: TEXT,
    last_clean: TEXT,
  },
  rules: {},
  run: { run: TEXT, all: FLAG },
  runs: { group: TEXT, day: TEXT, failed: FLAG, offset: NUMBER },
  settings: {},
  setup: {},
  standbys: {},
  storage: {},
  storageNode: { node: TEXT },
  target: { target: TEXT, search: TEXT, damaged: FLAG, offset: NUMBER, selected: LIST },
  targets: {},
  vm: { vm: TEXT, point: TEXT, day: TEXT, back: NUMBER, all: FLAG, selected: LIST, deleted: LIST },
  vms: {
    search: TEXT,
    kind: TEXT,
    condition: TEXT,
    group: TEXT,
    host: TEXT,
    sort: TEXT,
    descending: FLAG,
    offset: NUMBER,
    selected: LIST,
  },
};

/** @typedef {keyof typeof PARAMETERS} PageName */

/** The parameters of a page in this query. */
export function readParameters(/** @type {PageName} */ page, /** @type {URLSearchParams} */ query) {
  const read = (name, omitted) => {
    if (Array.isArray(omitted)) return query.getAll(name);
    if (omitted === NUMBER) return Math.max(0, Math.trunc(Number(query.get(name))) || 0);
    if (omitted === FLAG) return query.get(name) === "true";
    return query.get(name) ?? omitted;
  };
  return Object.fromEntries(Object.entries(PARAMETERS[page]).map(([name, omitted]) => [name, read(name, omitted)]));
}
