// Restores of several VMs at once. The plan shows for each where it goes, and what is in its way.

import { ask } from "../api.js";
import { confirm, dialog } from "../dialog.js";
import { fill, h } from "../dom.js";
import { groupPath } from "../group-path.js";
import { day, relative } from "../format.js";
import { livePlan } from "../live-plan.js";
import { action, badge, failure, field, folded, option, pageTitle, prose, say } from "../parts.js";
import { defaultPoint, loadPoints, pointSelect } from "../point-choice.js";
import { TYPING_PAUSE_MS, hostNames, input, placementChoices, planCard } from "../restore-form.js";
import { planOfMany, rowSummary } from "../restore-plan.js";
import { discardChoice, pointDoubt, riskChoices } from "../restore-risks.js";
import { address, currentRoute, definePage, remember } from "../routes.js";
import { t, word } from "../texts.js";
import "../texts/restore.js";
import { vmTree } from "../vm-tree.js";

const MAX_LISTED = 100;
const MAX_NAMED = 8;
const PLACES = ["lost", "copy", "replace"];

/** @typedef {(typeof import("../parameters.js").PARAMETERS)["restoreMany"]} ManyParameters */

export const restoreMany = definePage("restoreMany", {
  async load({ group: wanted, vm: chosen }) {
    const group = wanted && (await ask("GET", await groupPath(wanted))).group;
    return { ...(await ask("GET", "/hosts")), first: group ? group.workloads : chosen };
  },
  render({ hosts, first }, parameters) {
    const title = pageTitle(t("restoreMany"));
    return [title, form(choices(hosts, first, parameters))];
  },
});

/** The controls, the request that they make, and their part of the address. */
function choices(/** @type {Api.Host[]} */ hosts, first, /** @type {ManyParameters} */ parameters) {
  const ticked = new Set(first);
  /** Ids of points by VM, as they were chosen or shown. The address has them as `VM@POINT`. */
  const points = new Map(parameters.point.map((pair) => [pair.slice(0, pair.lastIndexOf("@")), pair.split("@").at(-1)]));
  const tree = vmTree(hosts.filter((host) => host.hypervisor !== "none"), ticked, { lost: true, remark });

  const firstPlace = PLACES.includes(parameters.place) ? parameters.place : "lost";
  const places = PLACES.map((value) => input("radio", "place", value === "replace" && "overwrite", { value, checked: value === firstPlace }));
  const place = () => places.find((radio) => radio.checked).value;
  const usualNames = t("copyOf", { vm: "*" });
  const names = input("text", "name", null, { required: true, value: parameters.name || usualNames });
  const namesField = field(t("restore.copyNames"), [names, h("small", { class: "quiet" }, t("restore.copyNamesHint"))]);

  const before = input("datetime-local", "before", null, { step: 1, value: localTime(parameters.before) });
  const beforeMs = () => Math.max(0, new Date(before.value).getTime() || 0);
  const beforeChange = goBackChoice("before_change", parameters.before_change);
  const lastClean = goBackChoice("last_clean", parameters.last_clean);
  // The last clean point also lies before an unusual change.
  lastClean.box.addEventListener("input", () => (beforeChange.box.checked &&= !lastClean.box.checked));
  beforeChange.box.addEventListener("input", () => (lastClean.box.checked &&= !beforeChange.box.checked));
  // These choose the points anew.
  for (const control of [...places, before, beforeChange.box, lastClean.box]) control.addEventListener("input", () => points.clear());

  const start = input("checkbox", "start", "power-on", { checked: parameters.start });
  const hostBox = (value) => input("checkbox", "host", null, { value, checked: parameters.host.includes(value) });
  const hostBoxes = hostNames(hosts, parameters.host).map(hostBox);
  const chosenHosts = () => hostBoxes.filter((box) => box.checked).map((box) => box.value);
  const placement = placementChoices();
  const discard = discardChoice();
  const risks = riskChoices();

  const read = () => ({
    vms: [...ticked].map((vm) => ({ vm, point_id: points.get(vm) ?? "" })),
    hosts: chosenHosts(),
    before_unix_ms: beforeMs(),
    before_change: beforeChange.box.checked,
    last_clean: lastClean.box.checked,
    options: {
      power_on: start.checked,
      ...placement.read(place() === "copy"),
      ...(place() === "copy" && { name: names.value }),
      ...(place() === "replace" && { overwrite: true, discard: discard.box.checked }),
      ...risks.accepted(),
    },
  });
  const update = () => {
    for (const vm of points.keys()) if (!ticked.has(vm)) points.delete(vm);
    namesField.hidden = names.disabled = place() !== "copy";
    discard.label.hidden = place() !== "replace";
    tree.update();

    remember(parameters, {
      group: "",
      vm: [...ticked],
      point: [...points].map((pair) => pair.join("@")),
      place: place(),
      name: names.value === usualNames ? "" : names.value,
      host: chosenHosts(),
      start: start.checked,
      before: beforeMs(),
      before_change: beforeChange.decision(),
      last_clean: lastClean.decision(),
    });
  };
  /** Ticks the box that the plan asks for. Gives whether that is a change. */
  const goBack = (/** @type {Api.PlannedRestore[]} */ rows) => {
    if (lastClean.box.checked) return false;

    const asking = (name) => rows.filter((row) => row.risk_options.includes(name)).length;
    // VMs that were never scanned have no last clean point. A replacement leaves them alone, but they would get no copy.
    const suitsAll = place() === "replace" || asking("last_clean") === rows.length;
    if (asking("last_clean") > 0 && suitsAll && lastClean.propose()) return true;
    return asking("before_change") > 0 && beforeChange.propose();
  };

  const hostList = h("div", { class: "chips" }, hostBoxes.map((box) => h("label", null, box, box.value)));
  const placeOptions = places.map((radio) => option(radio, word("many", radio.value), word("manyHint", radio.value)));
  const panel = h(
    "div",
    { class: "panel" },
    tree,
    h("div", { class: "choices", role: "radiogroup", "aria-label": t("where") }, placeOptions),
    namesField,
    field(t("restore.before", { zone: Intl.DateTimeFormat().resolvedOptions().timeZone }), before),
    option(lastClean.box, t("option.last-clean"), t("restore.lastClean")),
    option(beforeChange.box, t("restore.beforeChange")),
    option(start, t("restore.startAll")),
    folded(t("advanced"), h("fieldset", null, h("legend", null, t("restore.hosts")), hostList), placement.labels, discard.label),
  );
  return { panel, ticked, points, risks, place, read, update, goBack };
}

/** A box that the page ticks when the plan asks for it. A person's own decision stands; the address has it as "true" or "false". */
function goBackChoice(name, remembered) {
  const box = input("checkbox", name, null, { checked: remembered === "true" });
  let isDecided = remembered !== "";
  box.addEventListener("input", () => (isDecided = true));

  const propose = () => {
    if (isDecided) return false;
    box.click();
    return true;
  };
  return { box, propose, decision: () => (isDecided ? String(box.checked) : "") };
}

function form(/** @type {ReturnType<typeof choices>} */ { panel, ticked, points, risks, place, read, update, goBack }) {
  const plan = h("div", { "aria-live": "polite" });
  const refused = h("div", { class: "refused" });
  const button = h("button", { type: "submit" }, t("restore.startMany", { n: 0 }));

  const live = livePlan({
    read,
    preview: async (request) => (request.vms.length > 0 ? ask("POST", "/restores/bulk/plan", request) : null),
    show({ answer, error }) {
      // A plan may take minutes, and the address may be that of another page by now.
      if (!plan.isConnected || currentRoute().route.page !== "restoreMany") return;

      const rows = answer?.plan.restores ?? [];
      // Otherwise the plan would replace the healthy VMs, and leave the encrypted or infected ones.
      if (goBack(rows)) return;

      // A VM that exists gets new backups, perhaps of the damage. They must not take the place of these points.
      const due = rows.filter(isDue);
      if (place() !== "lost") for (const row of due) points.set(row.vm, row.point.point_id);
      update();

      const hint = h("p", { class: "quiet" }, t("restore.tickSome"));
      // A lost VM that is back could only be replaced.
      risks.offer(place() === "replace" ? rows : rows.filter((row) => row.state !== "there"));
      fill(plan, error ? failure(error) : answer ? planOfMany(answer.plan, rowButtons) : hint);
      if (error || rows.some((row) => row.state === "blocked")) plan.append(live.checkAgain());
      button.disabled = due.length === 0;
      button.className = place() === "replace" ? "danger" : "primary";
      button.textContent = t("restore.startMany", { n: due.length });
    },
  });
  const changed = () => {
    fill(refused);
    button.disabled = true;
    update();
    live.replan(TYPING_PAUSE_MS);
  };

  const rowButtons = (/** @type {Api.PlannedRestore} */ row) => {
    // The row of an unknown VM has what the request has named.
    const vm = row.vm || row.vm_name;
    const changePoint = async () => {
      const point = await choosePoint(row, points.get(vm));
      if (!point) return;
      points.set(vm, point);
      changed();
    };
    const untick = () => {
      ticked.delete(vm);
      changed();
    };
    const isOpen = row.vm && ["restore", "blocked", "left out"].includes(row.state);
    return [
      isOpen && action(t("pointToUse"), changePoint, { kind: "flat" }),
      row.vm && row.state === "blocked" && h("a", { href: address("restore", { vm, point: points.get(vm) }) }, t("restore.alone")),
      !isDue(row) && action(t("restore.untick"), untick, { kind: "flat" }),
    ];
  };

  const submit = async (event) => {
    event.preventDefault();
    const replaced = live.answer()?.plan.restores.filter((row) => isDue(row) && row.replaces) ?? [];
    if (replaced.length > 0 && !(await confirmReplacement(replaced))) return;

    try {
      // The request now names the points of the plan, too.
      const started = await live.confirm((_, answer) => ask("POST", "/restores/bulk", read(), answer));
      if (started.jobs.length > 0) return showJobs(started.plan);
      fill(plan, planOfMany(started.plan, rowButtons));
    } catch (error) {
      fill(refused, failure(error));
    }
  };

  changed();
  return h("form", { class: "two-sides", onsubmit: submit, oninput: changed }, panel, planCard(plan, risks.labels, refused, h("p", null, button)));
}

const isDue = (/** @type {Api.PlannedRestore} */ row) => row.state === "restore";

function confirmReplacement(/** @type {Api.PlannedRestore[]} */ rows) {
  const line = (row) => h("li", null, h("strong", null, row.replaces), " ", rowSummary(row));
  const others = rows.length > MAX_LISTED && h("li", null, t("andMore", { n: rows.length - MAX_LISTED }));

  return confirm({
    title: t("restore.replaceMany", { n: rows.length }),
    text: t("restore.replaceManyNote"),
    content: h("ul", null, rows.slice(0, MAX_LISTED).map(line), others),
    name: rows[0].replaces,
    yes: t("startRestore"),
  });
}

/** Gives the id of a point, or false. */
async function choosePoint(/** @type {Api.PlannedRestore} */ row, chosen) {
  const details = await loadPoints(row.vm);
  if (details.points.length === 0) throw new Error(t("noPoints"));

  const first = chosen ?? row.point?.point_id ?? defaultPoint(details);
  const point = pointSelect([...details.points, ...details.ways_back], first, details.lastClean);
  const content = [pointDoubt(details), field(t("pointToUse"), point)];
  return dialog({ title: row.vm_name, content, yes: t("restore.usePoint"), submit: () => point.value });
}

function showJobs(/** @type {Api.BulkRestorePlan} */ { restores }) {
  const blocked = restores.filter((row) => row.state === "blocked");
  const reason = (row) => `${row.vm_name} (${row.obstacles.join("; ")})`;
  const others = blocked.length > MAX_NAMED ? [t("andMore", { n: blocked.length - MAX_NAMED })] : [];
  const vms = [...blocked.slice(0, MAX_NAMED).map(reason), ...others].join(", ");

  // The next page clears all notices first.
  const notify = () => say(badge("warn", prose(t("restore.leftOut", { vms }))));
  if (blocked.length > 0) addEventListener("hashchange", notify, { once: true });
  location.hash = address("jobs");
}

/** As an input for a date and a time takes it. */
function localTime(at) {
  return at ? `${day(at)}T${new Date(at).toTimeString().slice(0, "hh:mm:ss".length)}` : "";
}

function remark(/** @type {Api.Vm} */ vm) {
  const age = vm.last_point_unix_ms ? relative(vm.last_point_unix_ms) : t("noPoints");
  const threats = [vm.condition === "infected" && t("condition.infected"), vm.unusual_change && t("condition.unusual-change")];
  return [age, threats.filter(Boolean).map((text) => [" ", badge("bad", text)])];
}
