// All workloads.

import { ask, query as toQuery } from "../api.js";
import { addDatabase } from "../database.js";
import { h } from "../dom.js";
import { choice, filter, filterForm, pager, searchBox } from "../filters.js";
import { bytes } from "../format.js";
import { action, condition, firstSteps, kindTag, may, me, offers, pageTitle, recoverLink, vmName, when } from "../parts.js";
import { address, definePage } from "../routes.js";
import { selectionIn } from "../selection.js";
import { recoveryColumns } from "../recovery.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t, word } from "../texts.js";
import { addToGroup, backUpAll, pauseAll, testRestore } from "../vm-actions.js";

const ROWS = 100;
/** So many fit into a URL. */
const IDS_PER_CALL = 50;
const CONDITIONS = ["infected", "failing", "never-backed-up", "damaged", "unavailable", "test-failed", "late", "disks-only", "incomplete", "gone", "off", "paused", "no-group", "on-demand", "copy", "restored-copy", "protected"];

function actions(/** @type {Api.Vm[]} */ selected) {
  const [runnable, restorable, testable] = ["back_up", "restore_vm", "test_restore"].map((name) => selected.filter((vm) => offers(vm, name)));
  const mayBoot = testable.some((vm) => offers(vm, "boot_test"));
  const [paused, active] = [selected.filter((vm) => vm.paused_by), selected.filter((vm) => !vm.paused_by && vm.group_id)];
  return [
    runnable.length > 0 && action(t("backUp"), () => backUpAll(runnable)),
    may("restore-operator") && !me.scoped && [
      restorable.length > 0 && h("a", { class: "button", href: address("restoreMany", { vm: restorable.map(({ vm }) => vm) }) }, t("restoreMany")),
      testable.length > 0 && action(t("testRestore"), () => testRestore({ vms: testable.map(({ vm }) => ({ vm })) }, { mayBoot })),
    ],
    may("admin") && action(t("protect"), () => addToGroup(selected.map(({ vm }) => vm))),
    active.length > 0 && action(t("pause"), () => pauseAll(active, true)),
    paused.length > 0 && action(t("resume"), () => pauseAll(paused, false)),
  ];
}

/** The ticked VMs that the page does not list, if they still exist. */
async function unlistedVms(/** @type {string[]} */ selected, /** @type {Api.Vm[]} */ listed) {
  const ids = [...new Set(selected).difference(new Set(listed.map(({ vm }) => vm)))];
  const unlisted = [];
  while (ids.length > 0) {
    const { vms } = await ask("GET", `/vms${toQuery({ ids: ids.splice(0, IDS_PER_CALL).join() })}`);
    unlisted.push(...vms);
  }
  return unlisted;
}

export const vms = definePage("vms", {
  topics: ["vms", "points", "groups"],
  async load({ selected, ...parameters }) {
    const page = await ask("GET", `/vms${toQuery({ ...parameters, limit: ROWS })}`);
    return { ...page, unlisted: await unlistedVms(selected, page.vms) };
  },
  render({ vms: rows, total, filters, unlisted }, parameters) {
    const { selected, ...choices } = parameters;
    const selection = selectionIn(parameters, "selected", unlisted);
    const order = { by: parameters.sort || "name", descending: parameters.descending, change: (sort, descending) => filter(parameters, { sort, descending }) };
    /** @type {Column<Api.Vm>[]} */
    const columns = [
      { title: t("workload"), main: true, sort: "name", cell: (vm) => [vmName(vm.vm, vm.name), kindTag(vm)] },
      { title: t("condition"), sort: "condition", cell: condition },
      { title: t("newest"), sort: "newest", cell: (vm) => (vm.last_point_unix_ms ? when(vm.last_point_unix_ms) : t("none")) },
      { ...recoveryColumns()[1], minor: true },
      { title: t("points"), number: true, minor: true, cell: (vm) => vm.points },
      { title: t("size"), number: true, sort: "size", cell: (vm) => bytes(vm.size_bytes) },
      { title: t("host"), sort: "host", cell: (vm) => vm.host || t("none") },
      { title: t("group"), sort: "group", cell: (vm) => vm.group_name || t("none") },
      { title: "", cell: (vm) => recoverLink(vm) },
    ];
    return [
      pageTitle(t("vms"), may("admin") && [action(t("addMachine"), async () => (await import("../join.js")).addGuest()), action(t("addDatabase"), addDatabase)]),
      filterForm(
        parameters,
        filters,
        searchBox(parameters, t("search")),
        choice(parameters, "kind", t("anyKind"), ["vm", "machine", "stream", "database"], { text: (name) => word("workload", name) }),
        choice(parameters, "condition", t("anyCondition"), CONDITIONS, { text: (name) => word("condition", name) }),
      ),
      rows.length === 0 && (Object.values(choices).some(Boolean) ? h("p", null, t("noMatch")) : firstSteps()),
      rows.length + selected.length > 0 && table(columns, rows, { label: t("vms"), key: (vm) => vm.vm, name: (vm) => vm.name, order, selection, actions: may("operator") && actions }),
      pager(parameters, { pageSize: ROWS, count: rows.length, total }),
    ];
  },
});
