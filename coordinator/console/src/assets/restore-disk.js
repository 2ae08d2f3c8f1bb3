// The form that restores one disk onto a host, and attaches it to a VM.

import { ask } from "./api.js";
import { fill, h } from "./dom.js";
import { livePlan } from "./live-plan.js";
import { failure, field, option } from "./parts.js";
import { diskName } from "./point-parts.js";
import { TYPING_PAUSE_MS, hasFeature, hostSelect, input, planCard, starter, usualHost } from "./restore-form.js";
/** @import { RestoreParameters, RestoreSubject } from "./restore-form.js" */
import { missingPoint, pointLine } from "./restore-plan.js";
import { infectedChoice } from "./restore-risks.js";
import { remember } from "./routes.js";
import { t } from "./texts.js";
import "./texts/restore.js";

export function diskForm(/** @type {RestoreSubject} */ subject, /** @type {RestoreParameters} */ parameters) {
  const { vm, name, point, points, lost, hosts } = subject;
  const source = vm?.host || points[0].hosts.at(-1);
  const mayAttach = hosts.some((one) => hasFeature(hosts, lost ? one.name : source, "disk_attachment"));
  const disk = diskChoice(subject, parameters);

  const place = parameters.place || (mayAttach && !lost ? "attach" : "file");
  const attach = input("radio", "use", "attach-to", { value: "attach", checked: place === "attach" });
  const file = input("radio", "use", null, { value: "file", checked: place !== "attach" });
  const target = input("text", "attach_to", null, { required: true, value: parameters.name || (lost ? "" : name) });
  const host = hostSelect(hosts, parameters.host || usualHost(subject));
  const folder = input("text", "folder", "to", { placeholder: vm?.folders?.[0] });
  const decrypt = input("checkbox", "decrypt");
  const infected = infectedChoice(point);

  // Its own VM is named by its id, because another one may have the name.
  const targetVm = () => (!lost && target.value === name ? vm.vm : target.value);
  const read = () => ({
    point: point.value,
    disk: disk.value,
    folder: folder.value.trim(),
    decrypt: decrypt.checked,
    accept_infected: infected.box.checked,
    ...(attach.checked ? { attach_to: targetVm() } : { to_host: host.value }),
  });

  const plan = h("div", { "aria-live": "polite" });
  const refused = h("div", { class: "refused" });
  const button = h("button", { type: "submit", class: "primary" }, t("restore.startDisk"));
  const live = livePlan({
    read,
    async preview(request) {
      if (!request.point) throw missingPoint(point);
      if (!request.disk) throw new Error(t("restore.chooseDisk"));
      if (attach.checked ? !target.value : !request.folder) return null;
      return ask("POST", "/restores/disk/plan", request);
    },
    show({ answer, error }) {
      const hint = h("p", { class: "quiet" }, t(attach.checked ? "restore.nameVm" : "restore.nameFolder"));
      fill(plan, error ? failure(error) : answer ? planned(answer.plan) : hint);
      if (error?.status !== undefined) plan.append(live.checkAgain());
      infected.label.hidden = !infected.box.checked && error?.option !== infected.box.name;
      button.disabled = !answer;
    },
  });

  const targetField = field(t("vm"), target);
  const hostField = field(t("host"), host);
  const update = (pause) => {
    targetField.hidden = target.disabled = folder.required = file.checked;
    hostField.hidden = attach.checked;
    button.disabled = true;
    fill(refused);

    const ownName = target.value === name ? "" : target.value;
    remember(parameters, { place: attach.checked ? "attach" : "file", host: host.value, name: ownName });
    live.replan(pause);
  };
  const changed = (event) => update(event.target.type === "text" ? TYPING_PAUSE_MS : 0);
  const submit = starter(refused, () =>
    live.confirm((request, answer) => ask("POST", "/restores/disk", request, answer)),
  );

  const uses = [
    (mayAttach || attach.checked) && option(attach, t("restore.attach"), t("restore.attachHint")),
    option(file, t("restore.fileOnly"), t("restore.fileOnlyHint")),
  ];
  const panel = h(
    "div",
    { class: "panel" },
    field(t("pointToUse"), point),
    field(t("restore.disk"), disk),
    h("div", { class: "choices", role: "radiogroup", "aria-label": t("where") }, uses),
    targetField,
    hostField,
    field(t("restore.folder"), folder),
    // Only libvirt encrypts disks.
    hosts.some((one) => one.hypervisor === "libvirt") && option(decrypt, t("accept.decrypt")),
  );

  update(0);
  return h(
    "form",
    { class: "two-sides", onsubmit: submit, oninput: changed },
    panel,
    planCard(plan, infected.label, refused, h("p", null, button)),
  );
}

/** Its value is the disk's number in the chosen point, or "" if that lacks the disk. */
function diskChoice(/** @type {RestoreSubject} */ { point, points }, /** @type {RestoreParameters} */ parameters) {
  const select = h("select", { name: "disk", required: true });
  const disks = () => points.find((one) => one.point_id === point.value)?.disks ?? [];
  let chosen = (parameters.disk || parameters.slot) && { disk_id: parameters.disk, slot: parameters.slot };

  const choose = (/** @type {Api.Disk} */ disk) => {
    chosen = disk;
    remember(parameters, { disk: disk?.disk_id, slot: disk?.slot });
  };
  const list = () => {
    if (!chosen) choose(disks()[0]);
    const found = chosen && sameDisk(disks(), chosen);
    const missing = h("option", { value: "", selected: true, disabled: true }, point.value && t("restore.diskMissing"));
    const entry = (disk, index) => h("option", { value: index + 1, selected: disk === found }, diskName(disk, index));
    fill(select, !found && missing, disks().map(entry));
  };

  select.addEventListener("input", () => choose(disks()[Number(select.value) - 1]));
  point.addEventListener("input", list);
  list();
  return select;
}

/** A disk keeps its id in another slot. Copies of one file share an id, and then the slot decides. */
function sameDisk(/** @type {Api.Disk[]} */ disks, { disk_id: id, slot }) {
  const withId = disks.filter((disk) => disk.disk_id === id);
  return withId.find((disk) => disk.slot === slot) ?? (id && withId.length === 1 ? withId[0] : undefined);
}

function planned(/** @type {Api.DiskRestorePlan} */ { point, disk, host, folder, attach_to: vm }) {
  const lines = [
    t("restore.diskPlan", { disk: diskName(point.disks[disk - 1], disk - 1), folder, host }),
    pointLine(point),
    vm && t("restore.diskAttached", { vm }),
    t("restore.diskNote"),
  ];
  return h(
    "ul",
    null,
    lines.filter(Boolean).map((text) => h("li", null, text)),
  );
}
