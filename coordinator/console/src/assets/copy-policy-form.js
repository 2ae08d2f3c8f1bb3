// The form for a copy policy, and its removal.

import { ask, askToEdit } from "./api.js";
import { acceptsLoss } from "./copy-loss.js";
import { SCHEDULES, scheduleText } from "./copy-schedules.js";
import { confirm, dialog } from "./dialog.js";
import { fill, h } from "./dom.js";
import { pair } from "./fieldsets.js";
import { choice, latest, request, text } from "./form.js";
import { bytes } from "./format.js";
import { badge, folded, say } from "./parts.js";
import { quantity } from "./quantity.js";
import { PRESETS, retentionPicker } from "./retention-picker.js";
import { openTarget, warningsOf } from "./target-forms.js";
import { t, word } from "./texts.js";
import "./texts/target-forms.js";

const policyPath = (name) => /** @type {const} */ (`/copy-policies/${encodeURIComponent(name)}`);

/** A policy of a target that pulls has only its retention, and one for a fabric that pulls has none. */
async function policyFields(/** @type {Api.Target} */ target, /** @type {Api.CopyPolicy} */ policy = null) {
  const groups = (await ask("GET", "/groups")).groups.map(({ name }) => [name, name]);
  if (policy?.group === "") groups.unshift(["", t("targets.groupDeleted")]);
  const uncopied = groups.find(([name]) => !target.policies.some((one) => one.group === name));
  const group = choice(policy ? "settings.group" : "group", t("group"), policy?.group ?? uncopied?.[0], groups);

  const now = policy?.schedule.join("; ") ?? "";
  const offered = [...new Set([...Object.keys(SCHEDULES), now])].map((rule) => [rule, scheduleText([rule])]);
  const rules = choice("settings.schedule", t("targets.when"), now, offered);
  const read = () => rules.read().split("; ").filter(Boolean);
  const schedule = { ...rules, first: JSON.stringify(read()), read };
  const selections = ["all", "latest"].map((one) => [one, word("targets.select", one)]);
  const select = choice("settings.select", t("targets.which"), policy?.select, selections);
  const source = target.pull_from.length === 0 ? [group, schedule, select] : [];

  const keep = target.kind !== "reader" && {
    ...retentionPicker(policy?.keep ?? PRESETS.standard),
    path: "settings.keep",
  };
  const wait = (name, label, unit, usual) =>
    quantity(`settings.${name}`, label, policy?.[name], { unit, placeholder: policy ? 0 : usual });
  const waits = [
    wait("alarm_after_ms", t("targets.alarmAfter"), "h", 24),
    wait("hold_for_ms", t("targets.holdFor"), "d", 14),
  ];

  const hint = policy && h("small", { class: "quiet" }, t("targets.keepChangeHint"));
  const content = [
    source.length > 0 && [group.element, pair(schedule, select)],
    keep && h("fieldset", null, h("legend", null, t("targets.keep")), keep.element, hint),
    folded(t("advanced"), pair(...waits)),
  ];

  return { fields: [...source, keep, ...waits].filter(Boolean), content };
}

export async function addPolicy(/** @type {Api.Target} */ target) {
  const { fields, content } = await policyFields(target);
  let number = target.policies.length + 1;
  const isTaken = (name) => target.policies.some((one) => one.name === name);
  while (isTaken(`${target.name} ${number}`)) number += 1;
  const name = text("name", t("name"), `${target.name} ${number}`, { required: true });

  const wanted = () => ({ ...request([name, ...fields], true), target: target.name });
  const preview = (body) => ask("POST", "/copy-policies", { ...body, dry_run: true });
  const estimate = h("p", { class: "quiet", role: "status" });
  const describe = (/** @type {Api.CopyPolicyChange} */ { first_copy: first, daily }) => [
    t("targets.estimate", { bytes: bytes(first?.sent_bytes) }),
    daily?.sent_bytes > 0 && ` ${t("targets.estimateDaily", { bytes: bytes(daily.sent_bytes) })}`,
  ];
  const estimateAgain = latest(
    () => preview(wanted()).then(describe, () => null),
    (words) => fill(estimate, words),
  );
  estimateAgain();

  const form = h("fieldset", { class: "bare", onchange: () => estimateAgain() }, name.element, content, estimate);
  const submit = async () => {
    const body = wanted();
    await estimateAgain.flush();
    return ask("POST", "/copy-policies", body, await preview(body));
  };
  return dialog({ title: t("targets.addPolicy"), content: form, wide: true, yes: t("save"), submit });
}

export async function editPolicy(/** @type {Api.CopyPolicy} */ { name, target: targetName }) {
  const { fields, content, save } = await openTarget(targetName, (target) => {
    const policy = target.policies.find((one) => one.name === name);
    if (!policy) throw new Error(t("targets.policyGone", { name }));
    return policyFields(target, policy);
  });

  const submit = async () => {
    const { settings = {} } = request(fields, false);
    const preview = await ask("POST", `${policyPath(name)}/preview`, settings);
    const warnings = warningsOf(preview);
    if (preview.newly_expiring > 0)
      warnings.push(h("p", null, badge("warn", t("targets.willExpire", { n: preview.newly_expiring }))));
    if (!(await acceptsLoss(warnings))) throw new Error(t("targets.notSaved"));

    return save((opened) => ask("PATCH", policyPath(name), { ...settings, reduce_protection: true }, opened, preview));
  };
  const saved = await dialog({ title: name, content, wide: true, yes: t("save"), submit });
  if (saved?.newly_expiring > 0) say(t("targets.expiring", { n: saved.newly_expiring }));
}

export async function removePolicy(/** @type {Api.CopyPolicy} */ { name }) {
  const preview = await askToEdit(`${policyPath(name)}/removal`);
  return confirm({
    title: t("targets.removeTitle", { name }),
    text: t("targets.removePolicyText"),
    content: warningsOf(preview),
    name,
    yes: t("targets.remove"),
    submit: () => ask("DELETE", policyPath(name), undefined, preview),
  });
}
