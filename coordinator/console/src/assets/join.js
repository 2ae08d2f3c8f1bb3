// Adding hosts and storage nodes: the line to paste on the machine, and its arrival.

import { ask } from "./api.js";
import { confirm, dialog } from "./dialog.js";
import { fill, h } from "./dom.js";
import { number, text } from "./form.js";
import { action, badge, copyable, may, offers, when } from "./parts.js";
import { frame } from "./routes.js";
import { table } from "./table.js";
/** @import { Column } from "./table.js" */
import { t } from "./texts.js";
import "./texts/join.js";

const POLL_INTERVAL = 2000;
/** Admits nothing that a shell would interpret. */
const REALM = "\\w[\\w.\\-]*";

/** By the role in the token: what to paste where, and the machines that are connected, each with a few words. */
const ROLES = {
  node: {
    lines: (token, realm) => [[t("join.onHost"), `outrider node install --join ${token}${realm ? ` --realm ${realm}` : ""}`]],
    connected: async () => (await ask("GET", "/hosts")).hosts.filter((host) => host.state.startsWith("up")).map((host) => [host.name, t("join.hostThere", { name: host.name, n: host.vms })]),
  },
  storage: {
    lines: (token) => [
      [t("join.onLinux"), `outrider fabric join ${token} --dir /etc/outrider/storage && systemctl enable --now outrider-storage`],
      [t("join.onWindows"), `outrider fabric join ${token} --dir joined; outrider service install storage --from joined; Remove-Item -Recurse joined`],
    ],
    connected: async () => (await ask("GET", "/storage")).storage.filter((node) => node.online).map((node) => [node.name, t("join.nodeThere", { name: node.name })]),
  },
};

export const addHosts = () => add("node", t("join.addHost"), t("join.hostText"));
export const addStorageNodes = () => add("storage", t("join.addNode"), t("join.nodeText"));

async function add(role, title, introduction) {
  const uses = number("uses", t("join.uses"), 1, { min: 1, max: 1000, required: true });
  const realm = text("realm", t("join.realm"), "", { pattern: REALM, hint: t("join.realmHint") });
  const created = await dialog({ title, text: introduction, content: [uses.element, role === "node" && realm.element], yes: t("join.createLine"), submit: () => ask("POST", "/join-tokens", { role, uses: uses.read() }) });
  if (created) await watch(title, created, realm.read());
}

/** The name in its certificate makes a host a guest. */
export const GUEST_PREFIX = "guest:";

/** The VM that a guest runs in, with the known names to pick from. */
export async function guestVmField(value) {
  const { vms } = await ask("GET", "/vms?limit=1000");
  const vm = text("vm", t("join.guestVm"), value);
  vm.input.setAttribute("list", "guest-vms");
  vm.element.append(h("datalist", { id: "guest-vms" }, vms.filter((one) => offers(one, "standby")).map((one) => h("option", { value: one.name }))));
  return vm;
}

export async function addGuest(inVm = "") {
  const [title, name] = [t("join.addGuest"), text("name", t("name"), inVm, { pattern: REALM, required: true })];
  const vm = await guestVmField(inVm);
  const submit = () => ask("POST", "/join-tokens", { role: "node", name: GUEST_PREFIX + name.read(), vm: vm.read() });
  const created = await dialog({ title, text: t("join.guestText"), content: [name.element, vm.element], yes: t("join.createLine"), submit });
  if (created) await watch(title, created);
}

/** Lets another machine take the name of this host. */
export async function replaceHost(/** @type {Api.Host} */ { name, realm, hypervisor }) {
  const title = t("join.replace", { name });
  const created = await confirm({ title, text: t("join.replaceText", { name }), name, yes: t("join.createLine"), submit: () => ask("POST", "/join-tokens", { role: "node", name, replace: true }) });
  // Hyper-V hosts find their cluster by themselves.
  if (created) await watch(title, created, realm !== name && hypervisor !== "hyperv" && new RegExp(`^${REALM}$`).test(realm) && realm);
}

/** Shows the line to paste, and each machine that joins with it, until the dialog is closed. */
async function watch(title, /** @type {Api.CreatedJoinToken} */ { join, token }, realm = "") {
  const { lines, connected } = ROLES[token.role];
  const arrivals = h("div", { role: "status" });
  const show = (used, there) => {
    const arrival = ({ name }) => h("p", null, there.has(name) ? badge("good", there.get(name)) : badge("busy", t("join.starting", { name })));
    const fresh = h("div", null, used.map(arrival), used.length < token.uses && h("p", null, badge("busy", t("join.waiting", { n: token.uses - used.length }))));
    // A screen reader announces each change.
    if (fresh.textContent !== arrivals.textContent) fill(arrivals, fresh);
  };
  const look = async () => {
    const [{ tokens }, there] = await Promise.all([ask("GET", "/join-tokens"), connected()]);
    show(tokens.find((one) => one.id === token.id)?.used ?? [], new Map(there));
  };
  show([], new Map());
  const timer = setInterval(() => look().catch(() => {}), POLL_INTERVAL);
  const paste = lines(join, realm).map(([where, line]) => h("div", null, where, copyable(line)));
  await dialog({ title, wide: true, content: [paste, h("p", { class: "quiet" }, t("join.secret"), " ", when(token.expires_unix_ms), "."), arrivals] });
  clearInterval(timer);
  frame.reload();
}

/** The tokens with which machines of this role can still join. Only administrators see them. */
export async function openTokens(role) {
  return may("admin") ? (await ask("GET", "/join-tokens")).tokens.filter((token) => token.role === role && token.state === "open") : [];
}

export function tokenList(/** @type {Api.JoinToken[]} */ tokens) {
  const revoke = (token) => action(t("join.revoke"), () => ask("DELETE", `/join-tokens/${encodeURIComponent(token.id)}`).then(frame.reload), { done: t("join.revoked") });
  /** @type {Column<Api.JoinToken>[]} */
  const columns = [
    { title: t("join.token"), main: true, cell: (token) => [h("code", null, token.id), " ", token.name] },
    { title: t("join.used"), cell: (token) => `${token.used.length} / ${token.uses}` },
    { title: t("join.createdBy"), cell: (token) => token.created_by },
    { title: t("join.expires"), cell: (token) => when(token.expires_unix_ms) },
    { title: "", cell: revoke },
  ];
  return tokens.length > 0 && [h("h2", null, t("join.tokens")), table(columns, tokens, { label: t("join.tokens"), key: (token) => token.id })];
}
