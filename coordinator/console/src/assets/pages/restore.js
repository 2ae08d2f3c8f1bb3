// Restores of one VM or one of its disks: the newest good point is chosen, and the plan comes before the first byte.

import { ask } from "../api.js";
import { fill, h } from "../dom.js";
import { latest } from "../form.js";
import { bytes, duration } from "../format.js";
import { jobPage } from "../job-parts.js";
import { badge, diskName, failure, field, folded, may, me, option, pageTitle, pointSelect, problem, prose, restoreTabs, runsVms, unusualChange } from "../parts.js";
import { definePage } from "../routes.js";
import { mayRollBack, rollbackButton } from "../remedies.js";
import { obstacles, restoreEffects, restoreOutline } from "../restore-effects.js";
import { discardChoice, pointDoubt, riskChoices } from "../restore-risks.js";
import { t } from "../texts.js";
import "../texts/restore.js";

const TYPING_PAUSE_MS = 300;
const BOOT_CHECK_SECONDS = 300;

/** @typedef {Api.VmDetails & Api.HostList & { name: string, point: HTMLSelectElement, lost: boolean }} RestoreSubject */

export const restore = definePage("restore", {
  async load({ vm }) {
    const [found, hosts] = await Promise.all([ask("GET", `/vms/${encodeURIComponent(vm)}`), ask("GET", "/hosts")]);
    // A way back comes last, so that it is never chosen by default.
    return { ...found, ...hosts, points: [...found.points, ...(found.ways_back ?? [])] };
  },
  render(data, { vm: wanted, mode, point: chosen }) {
    const name = data.vm?.name ?? data.points[0]?.vm_name ?? wanted;
    const title = pageTitle(t("restoreTitle", { vm: name }));
    if (!may("restore-operator")) return [title, h("p", null, t("notAllowed"))];
    if (data.points.length === 0) return [title, h("p", null, t("noPoints"))];
    // The hints about a lost stream lead here, too.
    if (!data.points[0].actions.includes("restore_disk")) location.replace(`#/vms/${encodeURIComponent(wanted)}`);
    if (!data.points.some((one) => one.actions.includes("restore_vm"))) mode = "disk";
    const change = data.vm?.unusual_change;
    const point = pointSelect(data.points, chosen || (data.safer_point_id ?? data.latest_point_id));
    const subject = { ...data, name, point, lost: !data.vm || data.vm.condition === "gone" };
    const kinds = h("div", null, restoreTabs(wanted, mode, chosen, data.points));
    point.addEventListener("input", () => fill(kinds, restoreTabs(wanted, mode, point.value, data.points)));
    const standby = data.vm?.standby_host && !me.scoped && h("p", null, data.vm.is_failed_over ? t("restore.failedOver") : t("restore.hasStandby", { host: data.vm.standby_host }), " ", h("a", { href: "#/standbys" }, t("standbys")));
    const rollback = mode === "" && mayRollBack(data.vm) && h("p", null, t("rollback.first"), " ", rollbackButton(wanted, () => point.value));
    return [title, standby, rollback, kinds, change && unusualChange(change), pointDoubt(data), mode === "disk" ? diskForm(subject) : vmForm(subject, mode === "instant")];
  },
});

function offers(/** @type {Api.Host[]} */ hosts, name, feature) {
  return hosts.some((host) => host.name === name && host.features.includes(feature));
}

/** The hypervisors that are up. Chosen is the one where the VM ran last, or else one of its cluster. */
function hostSelect(/** @type {RestoreSubject} */ { vm, points, hosts }) {
  const up = hosts.filter(runsVms);
  const last = vm?.host || points[0].hosts.at(-1);
  const chosen = up.find((host) => host.name === last) ?? up.find((host) => points[0].vm.startsWith(`${host.realm}/`));
  return h("select", { name: "host", required: true }, up.map((host) => h("option", { value: host.name, selected: host === chosen }, host.name)));
}

/** Starts the job and shows it, or why it is refused. */
function starter(button, refused, call) {
  return async (event) => {
    event.preventDefault();
    button.disabled = true;
    try {
      location.hash = jobPage((await call()).job);
    } catch (error) {
      fill(refused, failure(error));
      button.disabled = false;
    }
  };
}

/** The options by which messages name the controls of the form, where their names differ. */
const OPTIONS = { start: "power-on", role: "highly-available", checkpoints: "with-checkpoints", boot: "boot-check", "discard-state": "discard-saved-state", keep: "keep-replaced", folder: "to" };

function vmForm(/** @type {RestoreSubject} */ subject, instant) {
  const { vm, name, point, hosts } = subject;
  // A machine comes back only as a new VM.
  const isVm = subject.points.some((one) => one.actions.includes("restore_in_place"));
  const lost = subject.lost && isVm;
  const input = (type, key, attributes) => h("input", { type, name: key, autocomplete: "off", "data-option": OPTIONS[key], ...attributes });
  // The plan chooses the host of a VM, unless the operator does. A machine has none to return to.
  const host = isVm ? h("select", { name: "host" }, h("option", { value: "" }, t("restore.anyHost")), hosts.filter(runsVms).map((one) => h("option", { value: one.name }, one.name))) : hostSelect(subject);
  let plannedHost = vm?.host;
  const original = input("radio", "place", { value: lost ? "original" : "replace", checked: lost });
  const copy = input("radio", "place", { value: "copy", checked: !lost });
  const newName = input("text", "name", { required: true, maxlength: 100, value: t("copyOf", { vm: isVm ? name : name.split(":").at(-1) }) });
  const typed = input("text", "confirm");
  const [start, connect, role, checkpoints, boot, discard, keep] = ["start", "connect", "role", "checkpoints", "boot", "discard-state", "keep"].map((key) => input("checkbox", key));
  const [folder, network, checkpoint] = ["folder", "switch", "checkpoint"].map((key) => input("text", key));
  const button = h("button", { type: "submit" }, instant ? t("restore.startNow") : t("startRestore"));
  const [plan, refused] = [h("div", { "aria-live": "polite" }), h("div", { class: "refused" })];
  const risks = riskChoices();
  const skip = discardChoice(keep);
  const inPlace = () => original.checked && !lost;
  // A VM is replaced where it is, unless its host is down.
  const staysOnItsHost = () => inPlace() && hosts.some((one) => one.name === vm.host && one.state.startsWith("up"));

  const request = () => ({
    point_id: point.value,
    to_host: staysOnItsHost() ? "" : host.value,
    folder: folder.value.trim(),
    instant,
    power_on: start.checked,
    switches: network.value.trim() ? { "*": network.value.trim() } : {},
    with_checkpoints: checkpoints.checked,
    checkpoint: checkpoint.value.trim(),
    discard_saved_state: discard.checked,
    boot_check_seconds: boot.checked ? BOOT_CHECK_SECONDS : 0,
    ...(copy.checked ? { name: newName.value, disconnect: !connect.checked, connect: connect.checked, highly_available: role.checked } : { overwrite: inPlace(), keep_replaced: inPlace() && keep.checked, discard: inPlace() && skip.box.checked }),
    ...risks.accepted(),
  });
  const forCopy = h("div", { class: "more" }, field(t("copyName"), newName), option(connect, t("connect"), t("restore.connectHint")), option(role, t("restore.role")));
  const forReplace = h("div", { class: "more" }, h("p", null, badge("warn", t("restore.inPlaceNote", { vm: name }))), field(t("typeName", { name }), typed), option(keep, t("restore.keepReplaced")), skip.label);
  const hostField = field(t("host"), host);
  let blocked = true;
  const show = () => {
    for (const [feature, inputs] of Object.entries({ cluster_roles: [role], checkpoint_trees: [checkpoints, checkpoint, discard] })) {
      const hidden = !offers(hosts, staysOnItsHost() ? vm.host : host.value || plannedHost, feature);
      for (const one of inputs) {
        one.closest("label")?.toggleAttribute("hidden", hidden);
        if (hidden) Object.assign(one, { checked: false, value: "" });
      }
    }
    [forCopy.hidden, forReplace.hidden, hostField.hidden, newName.disabled] = [!copy.checked, !inPlace(), staysOnItsHost(), !copy.checked];
    button.disabled = blocked || (inPlace() && typed.value.trim() !== name.trim());
    button.className = inPlace() ? "danger" : "primary";
  };
  const replan = latest(
    () => ask("POST", "/restores/plan", request()).then((answer) => answer.plan, (error) => ({ error })),
    (found) => {
      blocked = Boolean(found.error) || found.obstacles.length > 0;
      plannedHost = found.host ?? plannedHost;
      risks.offer(found.risk_options);
      fill(plan, found.error ? failure(found.error) : planned(found, instant));
      show();
    },
  );
  const changed = (event) => {
    fill(refused);
    if (event.target !== typed) {
      // What is started must be what the plan shows.
      blocked = true;
      replan(event.target.type === "text" ? TYPING_PAUSE_MS : 0);
    }
    show();
  };
  const places = [isVm && option(original, lost ? t("restore.original") : t("inPlace"), lost ? t("restore.originalHint") : t("restore.inPlaceHint", { host: vm.host })), option(copy, t("restore.copy"), t("restore.copyHint"))];
  const advanced = [
    field(t("restore.folder"), folder),
    field(t("restore.switch"), network),
    !instant && option(checkpoints, t("restore.withCheckpoints")),
    field(t("restore.checkpoint"), checkpoint),
    option(boot, t("restore.bootCheck")),
    option(discard, t("restore.discardState")),
  ];
  show();
  replan();
  return h(
    "form",
    { class: "two-sides", onsubmit: starter(button, refused, () => ask("POST", "/restores", request())), oninput: changed },
    h(
      "div",
      { class: "panel" },
      field(t("pointToUse"), point),
      h("div", { class: "choices", role: "radiogroup", "aria-label": t("where") }, lost ? places : places.toReversed()),
      hostField,
      forCopy,
      forReplace,
      !instant && option(start, t("powerOn")),
      folded(t("advanced"), advanced),
    ),
    h("section", { class: "card plan" }, h("h2", null, t("plan")), plan, risks.labels, refused, h("p", null, button)),
  );
}

function planned(/** @type {Api.RestorePlan} */ plan, instant) {
  const lines = [
    plan.replaces ? t("planReplaces", { name: plan.replaces, host: plan.host }) : t("planFor", { name: plan.name, host: plan.host, bytes: bytes(plan.disk_bytes) }),
    instant && t("restore.planInstant"),
    plan.expected_ms > 0 && t("planTime", { time: duration(plan.expected_ms) }),
    ...plan.remarks.filter((remark) => !plan.warnings.includes(remark) && remark !== plan.unchecked),
    t("planChecks"),
  ];
  return [
    obstacles(plan),
    [plan.unchecked, ...plan.warnings].filter(Boolean).map((what) => problem({ level: "warn", what })),
    h("ul", null, lines.filter(Boolean).map((text) => h("li", null, prose(text)))),
    restoreOutline(plan.outline),
    restoreEffects(plan.effects),
  ];
}

function diskForm(/** @type {RestoreSubject} */ subject) {
  const { vm, name, point, points, lost, hosts } = subject;
  const source = vm?.host || points[0].hosts.at(-1);
  const mayAttach = hosts.some((one) => offers(hosts, lost ? one.name : source, "disk_attachment"));
  const disk = h("select", { name: "disk", required: true });
  const listDisks = () => fill(disk, points.find((one) => one.point_id === point.value).disks.map((one, n) => h("option", { value: n + 1 }, diskName(one, n))));
  const attach = h("input", { type: "radio", name: "use", value: "attach", checked: mayAttach && !lost });
  const file = h("input", { type: "radio", name: "use", value: "file", checked: !mayAttach || lost });
  const target = h("input", { name: "attach_to", required: true, autocomplete: "off", value: lost ? "" : name });
  const host = hostSelect(subject);
  const folder = h("input", { name: "folder", autocomplete: "off", placeholder: vm?.folders?.[0] });
  const decrypt = h("input", { type: "checkbox", name: "decrypt" });
  // Only libvirt encrypts disks.
  const decryptOption = hosts.some((one) => one.hypervisor === "libvirt") && option(decrypt, t("accept.decrypt"));
  const [targetField, hostField] = [field(t("vm"), target), field(t("host"), host)];
  const button = h("button", { type: "submit", class: "primary" }, t("restore.startDisk"));
  const refused = h("div", { class: "refused" });
  const show = () => {
    [targetField.hidden, target.disabled, hostField.hidden, folder.required] = [file.checked, file.checked, attach.checked, file.checked];
  };
  // Its own VM is named by its id, because another one may have the name.
  const destination = () => (attach.checked ? { attach_to: !lost && target.value === name ? vm.vm : target.value } : { to_host: host.value });
  const start = () => ask("POST", "/restores/disk", { point: point.value, disk: disk.value, folder: folder.value.trim(), decrypt: decrypt.checked, ...destination() });
  point.oninput = listDisks;
  listDisks();
  show();
  const uses = [mayAttach && option(attach, t("restore.attach"), t("restore.attachHint")), option(file, t("restore.fileOnly"), t("restore.fileOnlyHint"))];
  return h(
    "form",
    { class: "two-sides", onsubmit: starter(button, refused, start), oninput: show },
    h("div", { class: "panel" }, field(t("pointToUse"), point), field(t("restore.disk"), disk), h("div", { class: "choices", role: "radiogroup", "aria-label": t("where") }, uses), targetField, hostField, field(t("restore.folder"), folder), decryptOption),
    h("section", { class: "card plan" }, h("h2", null, t("plan")), h("p", null, t("restore.diskNote")), refused, h("p", null, button)),
  );
}
