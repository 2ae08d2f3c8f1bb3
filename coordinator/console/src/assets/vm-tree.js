// A tree of clusters, hosts and their VMs, to tick VMs in. The VMs of a host are fetched when they are needed.

import { ask, query as toQuery } from "./api.js";
import { fill, h } from "./dom.js";
import { compareNames } from "./format.js";
import { badge, failure, option } from "./parts.js";
import { t } from "./texts.js";
import "./texts/selection.js";
import "./texts/vm-tree.js";

/** With no more VMs than this, all hosts are unfolded at first. */
const MAX_UNFOLDED_VMS = 100;
const PAGE_SIZE = 1000;
const MAX_MATCHES = 100;
const TYPING_PAUSE_MS = 300;

async function loadAll(filters) {
  const all = [];
  for (let total = 1; all.length < total; ) {
    const page = await ask("GET", `/vms${toQuery({ ...filters, limit: PAGE_SIZE, offset: all.length })}`);
    all.push(...page.vms);
    total = page.vms.length > 0 ? page.total : 0;
  }
  return all;
}

/**
 * `ticked` is the set of VM ids, which the tree changes; each change is an `input` event. `remark(vm)` stands beside a name.
 * With `lost`, it lists only VMs, and those that no host has any more are a branch of their own.
 */
export function vmTree(/** @type {Api.Host[]} */ hosts, ticked, { remark, lost = false }) {
  /** Each check box, with the function that gives the VMs that it stands for, as far as they are fetched. */
  const boxes = new Map();
  const kind = lost ? "vm" : "";
  const trouble = h("div");
  const count = h("span", { class: "quiet", "aria-live": "polite" });
  const update = () => {
    for (const [box, known] of boxes) {
      const { vms, complete } = known();
      const some = vms.filter((vm) => ticked.has(vm.vm)).length;
      box.checked = complete && some > 0 && some === vms.length;
      box.indeterminate = some > 0 && !box.checked;
    }
    count.textContent = t("selected", { n: ticked.size });
  };
  const attempt = (work) => work().then(() => fill(trouble), (error) => fill(trouble, failure(error))).finally(update);
  const checkBox = (known, load) => {
    const tick = (event) => {
      event.stopPropagation();
      const { checked } = event.target;
      attempt(async () => {
        for (const vm of await load()) checked ? ticked.add(vm.vm) : ticked.delete(vm.vm);
        element.dispatchEvent(new Event("input", { bubbles: true }));
      });
    };
    const box = h("input", { type: "checkbox", oninput: tick });
    boxes.set(box, known);
    return box;
  };
  const leaf = (vm) => h("li", null, option(checkBox(() => ({ vms: [vm], complete: true }), async () => [vm]), [vm.name, " ", h("small", { class: "quiet" }, remark(vm))]));

  const branch = (title, total, fetch, unfolded) => {
    let vms = null;
    let loading = null;
    const list = h("ul", { hidden: true });
    const known = () => ({ vms: vms ?? [], complete: vms !== null });
    const load = async () => {
      loading ??= fetch().then((found) => fill(list, (vms = found).length > 0 ? found.map(leaf) : h("li", { class: "quiet" }, t("none"))));
      await loading.catch((error) => {
        loading = null;
        throw error;
      });
      return vms;
    };
    const unfold = (open) => {
      list.hidden = !open;
      toggle.setAttribute("aria-expanded", open);
      if (open) attempt(load);
    };
    const toggle = h("button", { type: "button", class: "twisty", "aria-label": t("tree.unfold", { name: title }), onclick: () => unfold(list.hidden) });
    unfold(unfolded);
    return { known, load, element: h("li", null, h("div", null, toggle, option(checkBox(known, load), [title, " ", h("small", { class: "quiet" }, total)])), list) };
  };

  const small = hosts.reduce((sum, host) => sum + host.vms, 0) <= MAX_UNFOLDED_VMS;
  const hostBranch = (host) => branch(host.name, [!lost && t("vmCount", { n: host.vms }), !host.state.startsWith("up") && [" ", badge("bad", t("tree.hostLost"))]], async () => (await loadAll({ kind, host: host.name })).filter((vm) => vm.state !== "gone"), small);
  const cluster = (realm) => {
    const members = hosts.filter((host) => host.realm === realm).sort((a, b) => compareNames(a.name, b.name));
    const branches = members.map(hostBranch);
    if (members.length === 1 && members[0].name === realm) return branches[0].element;
    const known = () => ({ vms: branches.flatMap((one) => one.known().vms), complete: branches.every((one) => one.known().complete) });
    const load = async () => (await Promise.all(branches.map((one) => one.load()))).flat();
    return h("li", null, option(checkBox(known, load), h("strong", null, realm)), h("ul", null, branches.map((one) => one.element)));
  };
  const tree = h("ul", null, lost && branch(t("tree.lost"), null, () => loadAll({ kind, condition: "gone" }), true).element, [...new Set(hosts.map((host) => host.realm))].sort(compareNames).map(cluster));

  const matches = h("ul", { hidden: true });
  const find = async () => {
    const search = box.value.trim();
    const { vms, total } = search ? await ask("GET", `/vms${toQuery({ kind, search, limit: MAX_MATCHES })}`) : { vms: [], total: 0 };
    if (search !== box.value.trim()) return;
    fill(matches, vms.length > 0 ? vms.map(leaf) : h("li", { class: "quiet" }, t("noRows")), total > vms.length && h("li", { class: "quiet" }, t("andMore", { n: total - vms.length })));
    [tree.hidden, matches.hidden] = [Boolean(search), !search];
  };
  let typing;
  const typed = (event) => {
    event.stopPropagation();
    clearTimeout(typing);
    typing = setTimeout(() => attempt(find), TYPING_PAUSE_MS);
  };
  const box = h("input", { type: "search", name: "tree-search", placeholder: t("search"), "aria-label": t("search"), oninput: typed, onkeydown: (event) => event.key !== "Enter" });
  const element = h("div", null, h("div", { class: "spread" }, box, count), h("div", { class: "tree" }, tree, matches), trouble);
  update();
  return Object.assign(element, { update });
}
