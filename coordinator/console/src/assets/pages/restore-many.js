// Restores of several VMs at once. The plan shows for each where it goes, and what is in its way.

import { ask } from "../api.js";
import { confirm } from "../dialog.js";
import { fill, h } from "../dom.js";
import { latest } from "../form.js";
import { bytes, moment, relative } from "../format.js";
import { badge, failure, field, folded, may, option, pageTitle, problem, runsVms, say } from "../parts.js";
import { definePage } from "../routes.js";
import { obstacles, restoreEffects, restoreOutline } from "../restore-effects.js";
import { discardChoice, riskChoices } from "../restore-risks.js";
import { t, word } from "../texts.js";
import "../texts/restore.js";
import { vmTree } from "../vm-tree.js";

const TYPING_PAUSE_MS = 300;
const MAX_LISTED = 100;
const MODES = ["lost", "copy", "replace"];

export const restoreMany = definePage("restoreMany", {
  async load({ group: wanted, vm: chosen }) {
    const group = wanted && (await ask("GET", `/groups/${encodeURIComponent(wanted)}`)).group;
    return { ...(await ask("GET", "/hosts")), first: group ? group.workloads : chosen };
  },
  render({ hosts, first }) {
    const title = pageTitle(t("restoreMany"));
    if (!may("restore-operator")) return [title, h("p", null, t("notAllowed"))];
    const ticked = new Set(first);
    const tree = vmTree(hosts.filter((host) => host.hypervisor !== "none"), ticked, { lost: true, remark });
    const modes = MODES.map((value) => h("input", { type: "radio", name: "place", value, checked: value === "lost" }));
    const mode = () => modes.find((radio) => radio.checked).value;
    const before = h("input", { type: "datetime-local", name: "before" });
    const beforeChange = h("input", { type: "checkbox", name: "before_change" });
    const start = h("input", { type: "checkbox", name: "start", "data-option": "power-on" });
    const copyNames = h("input", { name: "name", required: true, autocomplete: "off", value: t("copyOf", { vm: "*" }) });
    const namesField = field(t("restore.copyNames"), copyNames);
    const targets = hosts.filter(runsVms).map((host) => h("input", { type: "checkbox", name: "host", value: host.name }));
    const [folder, network] = ["folder", "switch"].map((name) => h("input", { name, autocomplete: "off", "data-option": name === "folder" && "to" }));
    const button = h("button", { type: "submit", disabled: true });
    const [plan, refused] = [h("div", { "aria-live": "polite" }), h("div", { class: "refused" })];
    const risks = riskChoices();
    const discard = discardChoice();

    const request = () => ({
      vms: [...ticked].map((vm) => ({ vm })),
      hosts: targets.filter((box) => box.checked).map((box) => box.value),
      before_unix_ms: before.value ? new Date(before.value).getTime() : 0,
      before_change: beforeChange.checked,
      options: {
        power_on: start.checked,
        folder: folder.value.trim(),
        switches: network.value.trim() ? { "*": network.value.trim() } : {},
        ...{ lost: {}, copy: { name: copyNames.value, disconnect: true }, replace: { overwrite: true, discard: discard.box.checked } }[mode()],
        ...risks.accepted(),
      },
    });
    let due = [];
    let blocked = [];
    let hasDecided = false;
    beforeChange.addEventListener("click", () => (hasDecided = true));
    const replan = latest(
      async () => (ticked.size > 0 ? ask("POST", "/restores/bulk/plan", request()).then((answer) => answer.plan, (error) => ({ error })) : { restores: [], volumes: [] }),
      (found) => {
        due = found.restores?.filter((one) => one.state === "restore") ?? [];
        blocked = found.restores?.filter((one) => one.state === "blocked") ?? [];

        // Otherwise the plan would replace the healthy VMs, and leave the encrypted ones.
        const hasChange = blocked.some((one) => one.risk_options.includes("before_change"));
        if (hasChange && !hasDecided && !beforeChange.checked) {
          beforeChange.checked = true;
          return changed();
        }

        risks.offer(found.restores?.flatMap((one) => one.risk_options));
        fill(plan, found.error ? failure(found.error) : planned(found));
        Object.assign(button, { disabled: due.length === 0, className: mode() === "replace" ? "danger" : "primary", textContent: t("restore.startMany", { n: due.length }) });
      },
    );
    const run = async () => {
      // A backup may have ended since the plan was shown.
      const vms = due.map(({ vm, point }) => ({ vm, point_id: point.point_id }));
      const { jobs, plan: done } = await ask("POST", "/restores/bulk", { ...request(), vms });
      const leftOut = [...blocked, ...done.restores.filter((one) => one.state === "blocked")];
      if (jobs.length === 0) return replan();
      // The next page clears all notices first.
      if (leftOut.length > 0) addEventListener("hashchange", () => say(badge("warn", t("restore.leftOut", { vms: leftOut.map((one) => one.vm_name).join(", ") }))), { once: true });
      location.hash = "#/jobs";
    };
    const submit = (event) => {
      event.preventDefault();
      const replaced = due.filter((one) => one.replaces).map((one) => one.replaces);
      if (replaced.length === 0) return run().catch((error) => fill(refused, failure(error)));
      const names = h("p", null, replaced.slice(0, MAX_LISTED).join(", "));
      return confirm({ title: t("restore.replaceMany", { n: replaced.length }), text: t("restore.replaceManyNote"), content: names, name: replaced[0], yes: t("startRestore"), submit: run });
    };
    const showNames = () => (namesField.hidden = copyNames.disabled = mode() !== "copy");
    const changed = () => {
      fill(refused);
      showNames();
      // What is started must be what the plan shows.
      button.disabled = true;
      replan(TYPING_PAUSE_MS);
    };
    const advanced = [h("fieldset", null, h("legend", null, t("restore.hosts")), h("div", { class: "chips" }, targets.map((box) => h("label", null, box, box.value)))), field(t("restore.folder"), folder), field(t("restore.switch"), network), discard.label];
    showNames();
    replan();
    return [
      title,
      h(
        "form",
        { class: "two-sides", onsubmit: submit, oninput: changed },
        h(
          "div",
          { class: "panel" },
          tree,
          h("div", { class: "choices", role: "radiogroup", "aria-label": t("where") }, modes.map((radio) => option(radio, word("many", radio.value), word("manyHint", radio.value)))),
          namesField,
          field(t("restore.before", { zone: Intl.DateTimeFormat().resolvedOptions().timeZone }), before),
          option(beforeChange, t("restore.beforeChange")),
          option(start, t("restore.startAll")),
          folded(t("advanced"), advanced),
        ),
        h("section", { class: "card plan" }, h("h2", null, t("plan")), plan, risks.labels, refused, h("p", null, button)),
      ),
    ];
  },
});

function remark(/** @type {Api.Vm} */ vm) {
  return [vm.last_point_unix_ms ? relative(vm.last_point_unix_ms) : t("noPoints"), vm.unusual_change && [" ", badge("bad", t("condition.unusual-change"))]];
}

function planned(/** @type {Api.BulkRestorePlan} */ { restores, volumes }) {
  if (restores.length === 0) return h("p", { class: "quiet" }, t("restore.tickSome"));
  const level = { restore: "busy", blocked: "bad" };
  const row = (one) =>
    h(
      "li",
      null,
      h("div", { class: "spread" }, h("strong", null, one.name || one.vm_name), one.unchecked ? badge("warn", t("restore.unchecked")) : badge(level[one.state] ?? "plain", word("planned", one.state))),
      one.state === "restore" && h("small", { class: "quiet" }, [moment(one.point.taken_unix_ms), one.host, bytes(one.disk_bytes)].join(" · ")),
      obstacles(one),
      ["restore", "left out"].includes(one.state) && one.remarks.length > 0 && problem({ what: one.remarks.join(" "), actions: null }),
      one.state === "restore" && one.outline && folded(t("plan"), restoreOutline(one.outline)),
      restoreEffects(one.effects),
    );
  const rank = (one) => ["restore", "unchecked", "blocked"].indexOf(one.unchecked ? "unchecked" : one.state);
  const blockedFirst = restores.toSorted((a, b) => rank(b) - rank(a));
  const room = (volume) => h("p", { class: "quiet" }, t("restore.volume", { path: volume.path, needed: bytes(volume.needed_bytes), free: bytes(volume.free_bytes) }));
  const unchecked = restores.filter((one) => one.unchecked).length;
  return [unchecked > 0 && problem({ level: "warn", what: t("restore.uncheckedVms", { count: unchecked, total: restores.length }) }), h("ul", { class: "rows", tabindex: 0 }, blockedFirst.slice(0, MAX_LISTED).map(row)), restores.length > MAX_LISTED && h("p", null, t("andMore", { n: restores.length - MAX_LISTED })), volumes.filter((volume) => volume.vms > 0).map(room)];
}
