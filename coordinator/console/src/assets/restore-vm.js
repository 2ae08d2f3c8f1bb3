// The form that restores one VM, or runs it from its recovery point.

import { ask } from "./api.js";
import { fill, h } from "./dom.js";
import { bytes, duration } from "./format.js";
import { livePlan } from "./live-plan.js";
import { badge, failure, field, folded, option } from "./parts.js";
import {
  TYPING_PAUSE_MS,
  hasFeature,
  hostSelect,
  input,
  placementChoices,
  planCard,
  starter,
  usualHost,
} from "./restore-form.js";
/** @import { RestoreParameters, RestoreSubject } from "./restore-form.js" */
import { missingPoint, planOfOne } from "./restore-plan.js";
import { discardChoice, riskChoices } from "./restore-risks.js";
import { remember } from "./routes.js";
import { t } from "./texts.js";
import "./texts/restore.js";

const BOOT_CHECK_SECONDS = 300;

export function vmForm(/** @type {RestoreSubject} */ subject, /** @type {RestoreParameters} */ parameters) {
  const { vm, name, point, hosts } = subject;
  const instant = parameters.mode === "instant";
  // A machine comes back only as a new VM, and has no host to return to.
  const isVm = subject.points.some((one) => one.actions.includes("restore_in_place"));
  const lost = subject.lost && isVm;
  const host = isVm
    ? hostSelect(hosts, parameters.host, t("restore.anyHost"))
    : hostSelect(hosts, parameters.host || usualHost(subject));

  // If the VM was lost or has returned since the address was made, no place is chosen.
  const firstPlace = parameters.place || (lost ? "original" : "copy");
  const radio = (value, flag) => input("radio", "place", flag, { value, checked: value === firstPlace });
  const original = lost ? radio("original") : radio("replace", "overwrite");
  const copy = radio("copy");
  const place = () => [isVm && original, copy].find((one) => one.checked)?.value;

  const usualName = t("copyOf", { vm: isVm ? name : name.split(":").at(-1) });
  const newName = input("text", "name", null, { required: true, maxlength: 100, value: parameters.name || usualName });
  const typed = input("text", "confirm");
  const start = input("checkbox", "start", "power-on", { checked: parameters.start && !instant });
  const connect = input("checkbox", "connect");
  const keep = input("checkbox", "keep", "keep-replaced");
  const checkpoints = input("checkbox", "checkpoints", "with-checkpoints");
  const checkpoint = input("text", "checkpoint");
  const boot = input("checkbox", "boot", "boot-check");
  const discardState = input("checkbox", "discard-state", "discard-saved-state");
  const otherVm = input("text", "replace");
  const placement = placementChoices();
  const risks = riskChoices(point);
  const skip = discardChoice(keep);

  const inPlace = () => place() === "replace";
  const replaces = () => inPlace() || otherVm.value.trim() !== "";
  const replacedName = () => (copy.checked ? newName.value : name);
  // A VM is replaced where it is, unless its host is down.
  const staysOnItsHost = () => inPlace() && hosts.some((one) => one.name === vm.host && one.state.startsWith("up"));

  const read = () => ({
    point_id: point.value,
    to_host: staysOnItsHost() ? "" : host.value,
    instant,
    power_on: start.checked,
    with_checkpoints: checkpoints.checked,
    checkpoint: checkpoint.value.trim(),
    discard_saved_state: discardState.checked,
    boot_check_seconds: boot.checked ? BOOT_CHECK_SECONDS : 0,
    replace: otherVm.value.trim(),
    ...placement.read(copy.checked && !connect.checked),
    ...(copy.checked ? { name: newName.value, connect: connect.checked } : { overwrite: inPlace() }),
    ...(replaces() && { keep_replaced: keep.checked, discard: skip.box.checked }),
    ...risks.accepted(),
  });

  const plan = h("div", { "aria-live": "polite" });
  const refused = h("div", { class: "refused" });
  const button = h("button", { type: "submit" }, instant ? t("restore.startNow") : t("startRestore"));
  const hostField = field(t("host"), host);
  const forCopy = h(
    "div",
    { class: "more" },
    field(t("copyName"), newName),
    option(connect, t("connect"), t("restore.connectHint")),
  );
  const loss = h("p");
  const typedField = field("", typed);
  const forReplace = h("div", { class: "more" }, loss, typedField, option(keep, t("restore.keepReplaced")), skip.label);

  let plannedHost = vm?.host;
  const live = livePlan({
    read,
    async preview(request) {
      if (!request.point_id) throw missingPoint(point);
      if (!place()) throw new Error(t("restore.choosePlace"));
      return ask("POST", "/restores/plan", request);
    },
    show({ answer, error }) {
      plannedHost = answer?.plan.host ?? plannedHost;
      risks.offer(answer ? [answer.plan] : []);
      fill(plan, answer ? planned(answer.plan, instant) : failure(error));
      if (error?.status !== undefined || answer?.plan.obstacles.length > 0) plan.append(live.checkAgain());
      update();
    },
  });

  const update = () => {
    const hostName = staysOnItsHost() ? vm.host : host.value || plannedHost;
    const byFeature = { cluster_roles: [placement.role], checkpoint_trees: [checkpoints, checkpoint, discardState] };
    for (const [feature, controls] of Object.entries(byFeature)) {
      for (const control of controls) {
        // One that is in use stays, because it is part of the plan.
        const isUsed = control.type === "checkbox" ? control.checked : control.value;
        control.closest("label")?.toggleAttribute("hidden", !isUsed && !hasFeature(hosts, hostName, feature));
      }
    }

    forCopy.hidden = newName.disabled = !copy.checked;
    forReplace.hidden = !replaces();
    hostField.hidden = staysOnItsHost();
    fill(loss, badge("warn", t("restore.inPlaceNote", { vm: replacedName() })));
    typedField.firstChild.textContent = t("typeName", { name: replacedName() });

    const isConfirmed = !replaces() || typed.value.trim() === replacedName().trim();
    button.disabled = live.answer()?.plan.obstacles.length !== 0 || !isConfirmed;
    button.className = replaces() ? "danger" : "primary";
  };
  const keepChoices = () => {
    const ownName = newName.value === usualName ? "" : newName.value;
    remember(parameters, { place: place() ?? firstPlace, host: host.value, name: ownName, start: start.checked });
  };
  const changed = ({ target }) => {
    if (target !== typed) {
      fill(refused);
      keepChoices();
      live.replan(target.type === "text" ? TYPING_PAUSE_MS : 0);
    }
    update();
  };
  const submit = starter(refused, () => live.confirm((request, answer) => ask("POST", "/restores", request, answer)));

  const originalOption = lost
    ? option(original, t("restore.original"), t("restore.originalHint"))
    : isVm && option(original, t("inPlace"), t("restore.inPlaceHint", { host: vm.host }));
  const places = [originalOption, option(copy, t("restore.copy"), t("restore.copyHint"))];
  const advanced = [
    placement.labels,
    !instant && option(checkpoints, t("restore.withCheckpoints")),
    field(t("restore.checkpoint"), checkpoint),
    option(boot, t("restore.bootCheck")),
    option(discardState, t("restore.discardState")),
    isVm && field(t("restore.replaceOther"), otherVm),
  ];
  const panel = h(
    "div",
    { class: "panel" },
    field(t("pointToUse"), point),
    h("div", { class: "choices", role: "radiogroup", "aria-label": t("where") }, lost ? places : places.toReversed()),
    hostField,
    forCopy,
    forReplace,
    !instant && option(start, t("powerOn")),
    folded(t("advanced"), advanced),
  );

  keepChoices();
  update();
  live.replan();
  return h(
    "form",
    { class: "two-sides", onsubmit: submit, oninput: changed },
    panel,
    planCard(plan, risks.labels, refused, h("p", null, button)),
  );
}

function planned(/** @type {Api.RestorePlan} */ plan, instant) {
  const { name, host, replaces, expected_ms: time } = plan;
  const summary = replaces
    ? t("planReplaces", { name: replaces, host })
    : t("planFor", { name, host, bytes: bytes(plan.disk_bytes) });
  const notes = [
    instant && t("restore.planInstant"),
    time > 0 && t("planTime", { time: duration(time) }),
    t("planChecks"),
  ];

  return planOfOne(plan, [summary], notes);
}
