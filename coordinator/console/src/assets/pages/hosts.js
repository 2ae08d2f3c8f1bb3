// Hypervisor hosts: adding, limiting, draining, replacing and removing them.

import { Failure, ask, askToEdit } from "../api.js";
import { dialog } from "../dialog.js";
import { h } from "../dom.js";
import { number, request } from "../form.js";
import { bytes } from "../format.js";
import { GUEST_PREFIX, addGuest, addHosts, guestVmField, openTokens, replaceHost, tokenList } from "../join.js";
import { action, badge, card, empty, facts, may, option, pageTitle, problem, vmName, when } from "../parts.js";
import { planDialog } from "../plan-dialog.js";
import { quantity } from "../quantity.js";
import { rateText } from "../rates.js";
import { address, definePage, frame } from "../routes.js";
import { selectionIn } from "../selection.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t, word } from "../texts.js";
import "../texts/hosts.js";

const MAX_WAITS = 10;

const path = (host) => /** @type {const} */ (`/hosts/${encodeURIComponent(host.name)}`);
const isDraining = (/** @type {Api.Host} */ host) => host.state.endsWith("leaving");
const vmsOf = (/** @type {Api.Host} */ host) => h("a", { href: address("vms", { host: host.name }) }, host.vms);
const heard = (/** @type {Api.Host} */ host) => (host.last_heard_unix_ms ? when(host.last_heard_unix_ms) : t("hosts.notHeard"));

function state(/** @type {Api.Host} */ host) {
  const [connection] = host.state.split(",");
  return [badge(connection === "up" ? "plain" : "bad", word("hosts.state", connection)), isDraining(host) && [" ", badge("busy", t("hosts.draining"))]];
}

function jobCounts(/** @type {Api.Host} */ { jobs, jobs_pending: waiting }) {
  return waiting > 0 ? t("hosts.jobsWaiting", { jobs, waiting }) : jobs;
}

function limits(/** @type {Api.Host} */ { backup_limit: backups, restore_limit: restores, job_limit: jobs }) {
  const set = [backups && t("hosts.backupRate", { rate: rateText(backups) }), restores && t("hosts.restoreRate", { rate: rateText(restores) }), jobs && t("hosts.jobCount", { n: jobs })];
  return set.filter(Boolean).join(" · ") || h("span", { class: "quiet" }, t("none"));
}

/** Only what was changed is sent. A limit in which the hosts differ begins empty, and stays as it is unless it is filled in. */
async function editLimits(/** @type {Api.Host[]} */ hosts) {
  const opened = await Promise.all(hosts.map((host) => askToEdit(path(host))));
  const [{ host: first }] = opened;
  const differs = (name) => opened.some(({ host }) => host[name] !== first[name]);
  const value = (name) => (differs(name) ? 0 : first[name]);
  const placeholder = (name, none) => (differs(name) ? t("hosts.different") : none);

  const rate = (name, label) => quantity(name, label, value(name), { unit: "MiB/s", placeholder: placeholder(name, t("hosts.unlimited")) });
  const fields = [
    rate("backup_limit", t("hosts.backupLimit")),
    rate("restore_limit", t("hosts.restoreLimit")),
    number("job_limit", t("hosts.jobLimit"), value("job_limit"), { placeholder: placeholder("job_limit", t("hosts.usual")) }),
  ];

  const submit = async () => {
    const changes = request(fields, false);
    const filled = fields.filter((one) => differs(one.path) && one.element.querySelector("input").value.trim());
    for (const one of filled) changes[one.path] = one.read();

    for (const shown of opened) await ask("POST", `${path(shown.host)}/limit`, changes, shown);
  };
  const title = t("hosts.limitsOf", { name: hosts.map((host) => host.name).join(", ") });
  await dialog({ title, text: t("hosts.limitsText"), content: fields.map((one) => one.element), yes: t("save"), submit });
  frame.reload();
}

export const hosts = definePage("hosts", {
  topics: ["hosts", "vms", "jobs", "alarms"],
  async load() {
    const [list, tokens] = await Promise.all([ask("GET", "/hosts"), openTokens("node")]);
    return { ...list, tokens };
  },
  render({ hosts: all, tokens }, parameters) {
    const add = may("admin") && [action(t("join.addHost"), addHosts, { kind: "primary" }), action(t("join.addGuest"), addGuest)];
    /** @type {Column<Api.Host>[]} */
    const columns = [
      { title: t("host"), main: true, sort: (host) => host.name, cell: (host) => h("a", { class: "name", href: address("host", { host: host.name }) }, host.name) },
      { title: t("state"), sort: (host) => host.state, cell: state },
      { title: t("hosts.cluster"), sort: (host) => host.realm, cell: (host) => (host.realm === host.name ? "" : host.realm) },
      { title: t("hosts.hypervisor"), cell: (host) => host.hypervisor },
      { title: t("vms"), number: true, sort: (host) => host.vms, cell: vmsOf },
      { title: t("jobs"), number: true, sort: (host) => host.jobs, cell: jobCounts },
      { title: t("hosts.limits"), text: true, cell: limits },
      { title: t("hosts.lastHeard"), cell: heard },
    ];
    const options = {
      label: t("hosts"),
      key: (host) => host.name,
      search: all.length > 8 && ((host) => `${host.name} ${host.realm}`),
      selection: selectionIn(parameters, "selected"),
      actions: may("admin") && ((chosen) => action(t("hosts.setLimits"), () => editLimits(chosen))),
    };
    return [pageTitle(t("hosts"), add), all.length ? table(columns, all, options) : empty(t("hosts.none"), t("hosts.noneText")), tokenList(tokens)];
  },
});

/** By host, the answer to the last request to drain it. */
const drains = new Map();

/** Begins or continues the drain. Only its beginning has a `plan`. */
async function drain(/** @type {Api.Host} */ host, ...plan) {
  drains.set(host.name, { ...(await ask("POST", `${path(host)}/retire`, {}, ...plan)), at: Date.now() });
  frame.reload();
}

/** The workloads that lose their backups with the host. */
function describeDeparture(/** @type {{ vms?: string[] }} */ { vms }) {
  if (vms.length === 0) return h("p", null, t("hosts.noWorkloads"));
  return [h("p", null, badge("warn", t("hosts.workloadsStay", { n: vms.length }))), h("p", { class: "tree", tabindex: 0 }, vms.join(", "))];
}

function beginDrain(/** @type {Api.Host} */ host) {
  return planDialog({
    title: t("hosts.drainTitle", { name: host.name }),
    text: t("hosts.drainText"),
    yes: t("hosts.drain"),
    read: () => ({}),
    preview: () => ask("POST", `${path(host)}/retire`, { dry_run: true }),
    describe: describeDeparture,
    send: (_, plan) => drain(host, plan),
  });
}

function drainStatus(/** @type {Api.Host} */ host) {
  const last = isDraining(host) && drains.get(host.name);
  if (!last) return null;
  const summary = h("p", { role: "status" }, last.clean ? badge("good", t("hosts.clean", { name: host.name })) : badge("busy", t("hosts.waits", { n: last.waits.length })), " ", h("span", { class: "quiet" }, when(last.at)));
  return [summary, last.waits.slice(0, MAX_WAITS).map((what) => problem({ what })), last.waits.length > MAX_WAITS && h("p", null, t("andMore", { n: last.waits.length - MAX_WAITS }))];
}

async function remove(/** @type {Api.Host} */ host) {
  const force = h("input", { type: "checkbox", name: "force" });
  const removed = await planDialog({
    title: t("hosts.removeTitle", { name: host.name }),
    text: t("hosts.removeText"),
    content: option(force, t("hosts.gone"), t("hosts.goneText")),
    name: host.name,
    kind: "danger",
    yes: t("hosts.remove"),
    read: () => ({ force: force.checked }),
    preview: (wanted) => ask("DELETE", path(host), { ...wanted, dry_run: true }),
    describe: describeDeparture,
    send: (wanted, plan) => ask("DELETE", path(host), wanted, plan),
  });
  if (removed) location.hash = address("hosts");
}

/** The name of the VM that a guest runs in. */
async function linkedName(/** @type {Api.Host} */ { vm }) {
  const details = vm ? await ask("GET", `/vms/${encodeURIComponent(vm)}`).catch(() => null) : null;
  return details?.vm?.name ?? vm;
}

function guestCard(/** @type {Api.Host} */ host, linked) {
  const edit = async () => {
    const opened = await askToEdit(path(host));
    const fields = [await guestVmField(await linkedName(opened.host)), quantity("quota", t("hosts.quota"), opened.host.quota, { unit: "GiB", placeholder: t("hosts.unlimited") })];
    const submit = () => ask("POST", `${path(host)}/limit`, request(fields, false), opened);
    if (await dialog({ title: t("hosts.editGuest"), content: fields.map((one) => one.element), yes: t("save"), submit })) frame.reload();
  };
  const shown = [
    [t("vm"), host.vm ? vmName(host.vm, linked) : t("none")],
    [t("hosts.dailyQuota"), host.quota ? bytes(host.quota) : t("hosts.unlimited")],
  ];
  return card(t("hosts.guest"), facts(shown), h("p", { class: "buttons" }, action(t("hosts.editGuest"), edit)));
}

function maintenance(/** @type {Api.Host} */ host, linked) {
  const keep = () => ask("POST", `${path(host)}/retire`, { cancel: true }).then(() => frame.reload());
  const draining = isDraining(host) ? [action(t("hosts.check"), () => drain(host)), action(t("hosts.keep"), keep)] : action(t("hosts.drain"), () => beginDrain(host));
  const buttons = (...all) => h("p", { class: "buttons" }, all);
  return h(
    "div",
    { class: "cards" },
    host.name.startsWith(GUEST_PREFIX) && guestCard(host, linked),
    card(t("hosts.limits"), h("p", null, limits(host)), buttons(action(t("hosts.setLimits"), () => editLimits([host])))),
    card(t("hosts.takeOut"), h("p", null, t("hosts.takeOutText")), buttons(draining, action(t("hosts.remove"), () => remove(host)))),
    card(t("hosts.replace"), h("p", null, t("hosts.replaceText")), buttons(action(t("hosts.replace"), () => replaceHost(host)))),
  );
}

export const host = definePage("host", {
  topics: hosts.topics,
  async load({ host: name }) {
    const [{ hosts: all }, { alarms }] = await Promise.all([ask("GET", "/hosts"), ask("GET", "/alarms")]);
    const found = all.find((one) => one.name === name);
    if (!found) throw new Failure(404, { message: t("hosts.unknown", { name }) });
    return { host: found, linked: await linkedName(found), alarms: alarms.filter((alarm) => alarm.object === `host/${name}`) };
  },
  render: ({ host: shown, linked, alarms }) => [
    pageTitle(shown.name),
    alarms.map(({ what, next, remedies }) => problem({ level: "bad", what, next, remedies })),
    facts([
      [t("state"), state(shown)],
      shown.realm !== shown.name && [t("hosts.cluster"), shown.realm],
      [t("hosts.hypervisor"), shown.hypervisor],
      [t("hosts.agent"), shown.version],
      [t("vms"), vmsOf(shown)],
      [t("jobs"), h("a", { href: address("jobs", { host: shown.name }) }, jobCounts(shown))],
      [t("hosts.lastHeard"), heard(shown)],
      !may("admin") && [t("hosts.limits"), limits(shown)],
    ]),
    may("admin") && maintenance(shown, linked),
    drainStatus(shown),
  ],
});
