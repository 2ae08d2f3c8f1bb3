// The forms for off-site targets and their copy policies.

import { ask } from "./api.js";
import { acceptsLoss, previewLoss } from "./copy-loss.js";
import { confirm, dialog } from "./dialog.js";
import { fill, h } from "./dom.js";
import { alternatives, certificate, pair, secret } from "./fieldsets.js";
import { choice, lines, number, request, text } from "./form.js";
import { bytes } from "./format.js";
import { folded, say } from "./parts.js";
import { quantity, requireAccepted } from "./quantity.js";
import { PRESETS, retentionPicker } from "./retention-picker.js";
import { t, word } from "./texts.js";
import "./texts/targets.js";

const KINDS = ["s3", "azure", "folder", "disks", "reader"];
const IDENTITIES = { s3: ["web-identity", "instance-role"], azure: ["workload-identity"] };
const SCHEDULES = { "": "targets.afterBackup", "daily at 01:00": "targets.nightly", "sat at 06:00": "targets.weekly", "monthly on last sun at 06:00": "targets.monthly" };

export const targetPath = (name) => /** @type {const} */ (`/targets/${encodeURIComponent(name)}`);
const required = (path, label, placeholder = "", hint = null) => text(path, label, "", { required: true, placeholder, hint });
const days = (path, label, value, options = {}) => quantity(path, label, value, { unit: "d", ...options });

function credentials(kind, stored) {
  const [id, key] = kind === "s3" ? [t("targets.keyId"), t("targets.secretKey")] : [t("targets.account"), t("targets.accountKey")];
  const name = text("settings.credentials.key_id", id, "", { required: !stored, placeholder: stored ? t("secretKept") : "" });
  const password = secret("settings.credentials.secret", key, stored, { required: true });
  const identity = choice("settings.credentials.identity", t("targets.identity"), "", [["", stored ? t("targets.identityKept") : key], ...IDENTITIES[kind].map((one) => [one, one])]);
  const onlyWithKey = (one) => {
    const element = h("fieldset", { class: "bare" }, one.element);
    identity.element.addEventListener("change", () => (element.hidden = element.disabled = identity.read() !== ""));
    return { ...one, element, read: () => (identity.read() ? "" : one.read()) };
  };
  return [identity, kind === "s3" ? onlyWithKey(name) : name, onlyWithKey(password)];
}

const immutability = (value) => days("settings.immutable_for_ms", t("targets.immutableDays"), value, { hint: t("targets.immutableHint") });

function rareFields(/** @type {Partial<Api.Target>} */ target = {}) {
  return [
    lines("settings.bandwidth", t("targets.bandwidth"), target.bandwidth, { placeholder: "mon-fri 08:00-18:00=5 MiB/s\n400 Mbit/s" }),
    text("settings.zone", t("targets.zone"), target.zone ?? Intl.DateTimeFormat().resolvedOptions().timeZone),
    days("settings.verify_every_ms", t("targets.verifyDays"), target.verify_every_ms, { placeholder: target.name ? "" : 7 }),
    number("settings.verify_percent", t("targets.verifyPercent"), target.verify_percent, { min: 1, max: 100, placeholder: 2 }),
    days("settings.min_billed_age_ms", t("targets.billedDays"), target.min_billed_age_ms),
    text("settings.proxy", t("targets.proxy"), "", { type: "url", placeholder: "http://proxy.example.com:3128" }),
    certificate("settings.ca_pem"),
  ];
}

/** The address of a target, from the parts that the form asks for. */
function address(kind, { endpoint = "", bucket, region, folder, reader }, settings) {
  const [, plain, host] = endpoint.match(/^(http:\/\/)?(?:https:\/\/)?(.*?)\/*$/);
  const server = host || `${settings.credentials?.key_id}.blob.core.windows.net`;
  const cloud = `${kind}${plain ? "+http" : ""}://${server}/${bucket}${region ? `?region=${encodeURIComponent(region)}` : ""}`;
  return { folder, disks: `disks:${folder}`, reader: `reader:${reader}` }[kind] ?? cloud;
}

export function probeResult(/** @type {Api.TargetProbe} */ { node, locks_enforced: locks }) {
  return t(locks ? "targets.worksLocked" : "targets.works", { node });
}

/** Gives the new target, or false. */
export async function addTarget() {
  const nodes = (await ask("GET", "/storage")).storage.map(({ name }) => [name, name]);
  const node = () => choice("settings.node", t("targets.node"), null, nodes);
  const name = required("name", t("name"));
  const kind = choice("kind", t("targets.kind"), "s3", KINDS.map((one) => [one, word("targets.kind", one)]));
  const place = alternatives(kind, {
    s3: [required("place.endpoint", t("targets.endpoint"), "s3.eu-central-1.amazonaws.com"), required("place.bucket", t("targets.bucket"), "backups/outrider"), text("place.region", t("targets.region")), ...credentials("s3"), immutability()],
    azure: [...credentials("azure"), required("place.bucket", t("targets.container")), text("place.endpoint", t("targets.azureEndpoint")), immutability()],
    folder: [node(), required("place.folder", t("targets.folder"), "/mnt/nas/outrider")],
    disks: [node(), required("place.folder", t("targets.mountFolder"), "/media"), required("settings.add_disk", t("targets.diskFolder"), "/media/disk1"), text("settings.disk_label", t("targets.diskLabel"))],
    reader: [node(), required("place.reader", t("targets.readerName"))],
  });
  const rare = rareFields();
  const submit = async () => {
    await requireAccepted(place.active());
    const { place: parts, settings = {}, ...body } = request([name, ...place.active(), ...rare], true);
    return ask("POST", "/targets", { ...body, url: address(kind.read(), parts, settings), settings });
  };
  const content = [name.element, place.element, folded(t("targets.more"), rare.map((one) => one.element))];
  return dialog({ title: t("targets.add"), text: t("targets.addText"), content, yes: t("targets.testAndAdd"), submit });
}

export async function editTarget(/** @type {Api.Target} */ target) {
  const main = target.has_credentials ? [...credentials(target.kind, true), immutability(target.immutable_for_ms)] : [];
  const rare = rareFields(target);
  const submit = async () => {
    await requireAccepted(main);
    return ask("PATCH", targetPath(target.name), request([...main, ...rare], false).settings);
  };
  const others = rare.map((one) => one.element);
  const changed = await dialog({ title: target.name, content: main.length ? [main.map((one) => one.element), folded(t("targets.more"), others)] : others, yes: t("save"), submit });
  if (changed?.probe) say(probeResult(changed.probe));
}

export function addDisk(/** @type {Api.Target} */ target) {
  const folder = required("add_disk", t("targets.diskFolder"), "/media/disk2");
  const label = text("disk_label", t("targets.diskLabel"));
  return dialog({ title: t("targets.addDisk"), content: [folder.element, label.element], yes: t("targets.addDisk"), submit: () => ask("PATCH", targetPath(target.name), { add_disk: folder.read(), disk_label: label.read() }) });
}

export function scheduleText(rules) {
  const known = SCHEDULES[rules.join("; ")];
  return known ? t(known) : rules.join("; ");
}

/** Adds a copy policy to a target, or changes `policy`. */
export async function editPolicy(/** @type {Api.Target} */ target, /** @type {Api.CopyPolicy} */ policy = null) {
  const groups = (await ask("GET", "/groups")).groups.map(({ name }) => [name, name]);
  if (policy?.group === "") groups.unshift(["", t("targets.groupDeleted")]);
  const group = target.pull_from.length === 0 && choice(policy ? "settings.group" : "group", t("group"), policy?.group, groups);
  const name = !policy && text("name", t("name"), `${target.name} ${target.policies.length + 1}`, { required: true });
  const now = policy?.schedule.join("; ") ?? "";
  const rules = choice("settings.schedule", t("targets.when"), now, [...new Set([...Object.keys(SCHEDULES), now])].map((rule) => [rule, scheduleText([rule])]));
  const schedule = { ...rules, first: JSON.stringify(policy?.schedule ?? []), read: () => rules.read().split("; ").filter(Boolean) };
  const select = choice("settings.select", t("targets.which"), policy?.select, ["all", "latest"].map((one) => [one, word("targets.select", one)]));
  const keep = { ...retentionPicker(policy?.keep ?? PRESETS.standard), path: "settings.keep" };
  const waits = [quantity("settings.alarm_after_ms", t("targets.alarmAfter"), policy?.alarm_after_ms, { unit: "h", placeholder: 24 }), days("settings.hold_for_ms", t("targets.holdFor"), policy?.hold_for_ms, { placeholder: 14 })];
  const fields = [name, group, schedule, select, keep, ...waits].filter(Boolean);

  const estimate = h("p", { class: "quiet", role: "status" });
  const add = (more) => ask("POST", "/copy-policies", { ...request(fields, true), target: target.name, ...more });
  const preview = () =>
    add({ dry_run: true }).then(
      ({ first_copy: first, daily }) => fill(estimate, t("targets.estimate", { bytes: bytes(first?.sent_bytes) }), " ", daily?.sent_bytes > 0 && t("targets.estimateDaily", { bytes: bytes(daily.sent_bytes) })),
      () => fill(estimate),
    );
  const change = async () => {
    const { settings } = request(fields, false);
    const warnings = settings?.group ? await previewLoss({ move_policy: policy.name, group: settings.group }) : [];
    return (await acceptsLoss(warnings)) && ask("PATCH", `/copy-policies/${encodeURIComponent(policy.name)}`, { ...settings, reduce_protection: warnings.length > 0 });
  };
  const retention = h("fieldset", null, h("legend", null, t("targets.keep")), keep.element, policy && h("small", { class: "quiet" }, t("targets.keepChangeHint")));
  const content = h("fieldset", { class: "bare", onchange: !policy && preview }, pair(...[name, group].filter(Boolean)), pair(schedule, select), retention, folded(t("advanced"), pair(...waits)), estimate);
  if (!policy) preview();
  const saved = await dialog({ title: policy?.name ?? t("targets.addPolicy"), content, wide: true, yes: t("save"), submit: policy ? change : add });
  if (saved?.expiring > 0) say(t("targets.expiring", { n: saved.expiring }));
}

export async function removePolicy({ name }) {
  const content = await previewLoss({ remove_policy: name });
  return confirm({ title: t("targets.removeTitle", { name }), text: t("targets.removePolicyText"), content, name, yes: t("targets.remove"), submit: () => ask("DELETE", `/copy-policies/${encodeURIComponent(name)}`) });
}
