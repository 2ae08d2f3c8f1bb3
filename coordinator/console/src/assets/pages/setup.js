// The first-run guide. Each step reads from the fabric whether it is done.

import { ask } from "../api.js";
import { dialog } from "../dialog.js";
import { addPolicy } from "../copy-policy-form.js";
import { h } from "../dom.js";
import { addHosts } from "../join.js";
import { action, badge, copyable, filesLink, me, offers, pageTitle, prose, restoreLink, vmName, vmProblem, when } from "../parts.js";
import { addReceiver } from "../receiver-form.js";
import { confirmKit, saveKit } from "../recovery-kit.js";
import { PRESETS } from "../retention-picker.js";
import { definePage, frame } from "../routes.js";
import { stepList } from "../steps.js";
import { addTarget } from "../target-forms.js";
import { t } from "../texts.js";
import "../texts/setup.js";
import { testRestore } from "../vm-actions.js";

/** @typedef {Api.SetupStatus & { overview: Api.Overview, alerts: Api.AlertReceivers }} SetupData */

/** The group that one click creates. `setup.protectAllText` describes it. */
const FIRST_GROUP = { name: "All VMs", name_patterns: ["*"], order: 1000, keep: PRESETS.standard };
const FIRST_RULE = "daily at 22:00";

const link = (href, text, kind = "") => h("a", { class: `button ${kind}`, href }, text);
const buttons = (...all) => h("p", { class: "buttons" }, all);
const note = (text) => h("p", null, prose(text));
const step = (text, run, kind = "") => action(text, () => run().finally(frame.reload), { kind });

function kit(/** @type {SetupData} */ { recovery_kit: { file, confirmed_by: by, confirmed_unix_ms: at } }, main) {
  if (by) return { done: true, aside: [t("setup.kitConfirmed", { name: by }), " ", when(at)], content: file && h("p", { class: "quiet" }, t("setup.kitDelete"), " ", h("code", null, file)) };
  const elsewhere = [note(t("setup.kitElsewhere")), buttons(step(t("setup.kitHave"), () => confirmKit(), main))];
  return { content: [note(t("setup.kitWhy")), file ? buttons(step(t("setup.kit"), saveKit, main)) : elsewhere] };
}

function hosts(/** @type {SetupData} */ { hosts: count, vms, qemu_sockets: sockets }, main) {
  const monitor = sockets && [note(t("setup.qemu")), copyable(`-name NAME -uuid UUID -qmp unix:${sockets}/NAME.qmp,server=on,wait=off`)];
  return {
    done: vms > 0,
    aside: count > 0 && t("setup.found", { hosts: count, vms }),
    content: [vms === 0 && [note(t("setup.hostsWhy")), monitor], buttons(step(t("join.addHost"), addHosts, main), count > 0 && link("#/hosts", t("hosts")))],
  };
}

async function protectAll() {
  const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  const submit = () => ask("POST", "/groups", { ...FIRST_GROUP, schedule: { rules: [FIRST_RULE], zone } });
  if (await dialog({ title: t("setup.protectAll"), text: t("setup.protectAllText", { zone }), yes: t("setup.protectNow"), submit })) await backUpGroups();
}

async function backUpGroups() {
  for (const { name } of (await ask("GET", "/groups")).groups) await ask("POST", "/backups", { group: name });
}

function protect(/** @type {SetupData} */ { vms, groups, points, overview, groups_without_retention: unbounded }, main) {
  if (groups === 0) {
    const choices = buttons(step(t("setup.protectAll"), protectAll, main), link("#/groups/new", t("setup.chooseVms")));
    return { content: [note(t("setup.protectWhy")), vms > 0 && choices, h("p", null, h("a", { href: "#/settings" }, t("setup.takeOver")))] };
  }
  const running = overview.jobs_running + overview.jobs_pending > 0;
  const troubled = overview.vms.filter((vm) => !running || vm.condition === "failing").slice(0, 3);
  const trouble = (vm) => h("li", null, vmName(vm.vm, vm.name), vmProblem(vm));
  return {
    done: points > 0,
    aside: t("setup.protected", { n: overview.counts.protected, vms: overview.recovery?.vms ?? vms }),
    content: [
      overview.jobs_running > 0 && h("p", null, badge("busy", t("setup.running", { n: overview.jobs_running }))),
      unbounded.map((name) => h("p", null, h("a", { href: `#/groups/${encodeURIComponent(name)}/edit` }, badge("warn", t("setup.keepsAll", { name }))))),
      troubled.length > 0 && h("ul", { class: "rows" }, troubled.map(trouble)),
      buttons(points === 0 && !running && step(t("backUp"), backUpGroups, main), link("#/jobs", t("jobs")), link("#/groups", t("groups"))),
    ],
  };
}

async function addCopies() {
  const { targets } = await ask("GET", "/targets");
  const target = targets.find((one) => one.pull_from.length === 0) ?? (await addTarget()).target;
  return target && addPolicy(target);
}

function copies(/** @type {SetupData} */ { groups, vms, overview, copy_policies: policies, copied_vms: copied }, main) {
  if (policies === 0) return { content: [note(t("setup.copyWhy")), groups > 0 && buttons(step(t("setup.addCopies"), addCopies, main))] };
  return { done: copied > 0, aside: t("setup.copied", { n: copied, vms: overview.recovery?.vms ?? vms }), content: buttons(link("#/targets", t("targets"), main)) };
}

function alerts(/** @type {SetupData} */ { receivers, alerts: all }, main) {
  if (all.receivers.some(({ condition }) => condition !== "ready")) {
    return { content: [h("p", null, badge("bad", t("setup.alertsFail"))), buttons(link("#/notifications", t("notifications"), main))] };
  }
  if (receivers > 0) return { done: true, aside: t("setup.receivers", { n: receivers }), content: buttons(link("#/notifications", t("notifications"))) };
  return { content: [note(t("setup.alertsWhy")), buttons(step(t("receiver.addMail"), () => addReceiver("mail"), main), step(t("receiver.addWebhook"), () => addReceiver("webhook")))] };
}

function restore(/** @type {SetupData} */ { restore_tested: done, overview }, main) {
  const vm = [...overview.protected, ...overview.vms].find((one) => one.points > 0);
  const offer = vm && buttons(vmName(vm.vm, vm.name), action(t("setup.testNow"), () => testRestore({ vms: [{ vm: vm.vm }] }, { mayBoot: offers(vm, "boot_test") }), { kind: main }), offers(vm, "restore_files") && filesLink(vm.vm), offers(vm, "restore_vm") && restoreLink(vm.vm));
  return { done, content: [!done && note(t("setup.restoreWhy")), offer] };
}

/** @type {[title: string, describe: (data: any, buttonKind: string) => { done?: boolean }][]} */
const STEPS = [
  ["setup.administrator", () => ({ done: true, aside: me.name })],
  ["setup.kit", kit],
  ["setup.hosts", hosts],
  ["setup.protect", protect],
  ["setup.alerts", alerts],
  ["setup.restore", restore],
  ["setup.copy", copies],
];

export const setup = definePage("setup", {
  topics: ["hosts", "vms", "groups", "jobs", "points", "receivers", "targets", "alarms"],
  async load() {
    const [status, overview, receivers] = await Promise.all([ask("GET", "/setup"), ask("GET", "/overview"), ask("GET", "/alerts")]);
    return { ...status, overview, alerts: receivers };
  },
  render(data) {
    let current = null;
    const steps = STEPS.map(([title, describe]) => {
      const { done, ...rest } = describe(data, "");
      if (done || current) return { title: t(title), state: done ? "done" : "todo", ...rest };
      current = title;
      return { title: t(title), state: "current", ...describe(data, "primary") };
    });
    const done = steps.filter(({ state }) => state === "done").length;
    const summary = current ? h("p", { class: "quiet" }, t("setup.progress", { done, n: steps.length })) : h("p", null, badge("good", t("setup.complete")), " ", t("setup.afterwards"));
    return h("div", { class: "guide" }, pageTitle(t("setup")), summary, stepList(steps));
  },
});
