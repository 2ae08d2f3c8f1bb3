// The forms for off-site targets.

import { ask, askToEdit } from "./api.js";
import { lossWarnings } from "./copy-loss.js";
import { confirm, dialog } from "./dialog.js";
import { h } from "./dom.js";
import { alternatives, certificate, secret } from "./fieldsets.js";
import { check, choice, lines, number, rebase, request, text } from "./form.js";
import { badge, folded, say } from "./parts.js";
import { quantity, requireAccepted } from "./quantity.js";
import { t, word } from "./texts.js";
import "./texts/target-forms.js";
import "./texts/targets.js";

const KINDS = ["s3", "azure", "folder", "disks", "reader"];
const IDENTITIES = { s3: ["web-identity", "instance-role"], azure: ["workload-identity"] };

export const targetPath = (name) => /** @type {const} */ (`/targets/${encodeURIComponent(name)}`);
const elements = (fields) => fields.map((one) => one.element);
const required = (path, label, placeholder = "", hint = null) => text(path, label, "", { required: true, placeholder, hint });
const days = (path, label, value, options = {}) => quantity(path, label, value, { unit: "d", ...options });

function credentials(kind, stored) {
  const [id, key] = kind === "s3" ? [t("targets.keyId"), t("targets.secretKey")] : [t("targets.account"), t("targets.accountKey")];
  const name = text("settings.credentials.key_id", id, "", { required: !stored, placeholder: stored ? t("secretKept") : "" });
  const password = secret("settings.credentials.secret", key, stored, { required: true, "data-option": "credentials" });
  const identity = choice("settings.credentials.identity", t("targets.identity"), "", [["", stored ? t("targets.identityKept") : key], ...IDENTITIES[kind].map((one) => [one, one])]);
  const onlyWithKey = (one) => {
    const element = h("fieldset", { class: "bare" }, one.element);
    identity.element.addEventListener("change", () => (element.hidden = element.disabled = identity.read() !== ""));
    return { ...one, element, read: () => (identity.read() ? "" : one.read()) };
  };
  return [identity, kind === "s3" ? onlyWithKey(name) : name, onlyWithKey(password)];
}

const immutability = (value) => days("settings.immutable_for_ms", t("targets.immutableDays"), value, { hint: t("targets.immutableHint") });

const allowLocal = () => check("settings.allow_local", t("targets.allowLocal"));
const zone = (/** @type {Partial<Api.Target>} */ target) => text("settings.zone", t("targets.zone"), target.zone ?? Intl.DateTimeFormat().resolvedOptions().timeZone, { placeholder: "UTC" });
const storageNodes = async () => (await ask("GET", "/storage")).storage.map(({ name }) => name);

/** The stored node is offered even if it has been removed, so that opening the form chooses no other one. */
function nodeChoice(nodes, stored, mayBeAny) {
  const options = nodes.map((name) => [name, name]);
  if (stored && !nodes.includes(stored)) options.unshift([stored, t("targets.nodeGone", { name: stored })]);
  if (mayBeAny || stored === "") options.unshift(["", t("targets.anyNode")]);
  return choice("settings.node", t("targets.node"), stored, options);
}

function rareFields(/** @type {Partial<Api.Target>} */ target = {}) {
  return [
    lines("settings.bandwidth", t("targets.bandwidth"), target.bandwidth_words, { placeholder: "mon-fri 08:00-18:00=5 MiB/s\n400 Mbit/s" }),
    zone(target),
    days("settings.verify_every_ms", t("targets.verifyDays"), target.verify_every_ms, { placeholder: target.name ? "" : 7 }),
    number("settings.verify_percent", t("targets.verifyPercent"), target.verify_percent, { min: 1, max: 100, placeholder: 2, required: Boolean(target.name) }),
    days("settings.min_billed_age_ms", t("targets.billedDays"), target.min_billed_age_ms),
  ];
}

function connectionFields(/** @type {Partial<Api.Target>} */ target = {}) {
  return [
    text("settings.proxy", t("targets.proxy"), target.proxy, { inputmode: "url", placeholder: "http://proxy.example.com:3128" }),
    certificate("settings.ca_pem", target.ca_pem),
  ];
}

function pullFields(/** @type {Partial<Api.Target>} */ target = {}) {
  return [
    lines("settings.pull_from", t("targets.pullFrom"), target.pull_from, { placeholder: "HOST:PORT" }),
    text("settings.pull_identity", t("targets.pullIdentity"), target.pull_identity),
  ];
}

/** The address of a target, from the parts that the form asks for. */
function address(kind, { endpoint = "", bucket, region, folder, reader }, settings) {
  const [, plain, host] = endpoint.match(/^(http:\/\/)?(?:https:\/\/)?(.*?)\/*$/);
  const server = host || `${settings.credentials?.key_id}.blob.core.windows.net`;
  const cloud = `${kind}${plain ? "+http" : ""}://${server}/${bucket}${region ? `?region=${encodeURIComponent(region)}` : ""}`;
  return { folder, disks: `disks:${folder}`, reader: `reader:${reader}` }[kind] ?? cloud;
}

/** What the preview of a change warns of. */
export function warningsOf(/** @type {{ copy_loss?: Api.CopyLoss, needs_approval?: boolean }} */ preview) {
  const approval = preview.needs_approval ? [h("p", null, badge("warn", t("targets.needsApproval")))] : [];
  return [...lossWarnings(preview.copy_loss), ...approval];
}

export function probeResult(/** @type {Api.TargetProbe} */ { node, locks_enforced: locks }) {
  return t(locks ? "targets.worksLocked" : "targets.works", { node });
}

/** Gives the new target, or false. */
export async function addTarget() {
  const nodes = await storageNodes();
  const node = (mayBeAny = false) => nodeChoice(nodes, null, mayBeAny);
  const name = required("name", t("name"));
  const kind = choice("kind", t("targets.kind"), "s3", KINDS.map((one) => [one, word("targets.kind", one)]));
  const place = alternatives(kind, {
    s3: [required("place.endpoint", t("targets.endpoint"), "s3.eu-central-1.amazonaws.com"), required("place.bucket", t("targets.bucket"), "backups/outrider"), text("place.region", t("targets.region")), ...credentials("s3"), immutability(), node(true)],
    azure: [...credentials("azure"), required("place.bucket", t("targets.container")), text("place.endpoint", t("targets.azureEndpoint")), immutability(), node(true)],
    folder: [node(), required("place.folder", t("targets.folder"), "/mnt/nas/outrider")],
    disks: [node(), required("place.folder", t("targets.mountFolder"), "/media"), required("settings.add_disk", t("targets.diskFolder"), "/media/disk1"), text("settings.disk_label", t("targets.diskLabel"))],
    reader: [required("place.reader", t("targets.readerName"))],
  });
  const rare = [...rareFields(), ...connectionFields(), allowLocal(), ...pullFields()];
  const submit = async () => {
    await requireAccepted(place.active());
    const { place: parts, settings = {}, ...body } = request([name, ...place.active(), ...rare], true);
    return ask("POST", "/targets", { ...body, url: address(kind.read(), parts, settings), settings });
  };
  const content = [name.element, place.element, folded(t("targets.more"), elements(rare))];
  return dialog({ title: t("targets.add"), text: t("targets.addText"), content, yes: t("targets.testAndAdd"), submit });
}

/**
 * Gets a target, and the form that `formOf` makes of it. `save` runs a call that confirms that target.
 * After a refusal for differences, the fields that were not touched show the new values, which the next call confirms.
 * @template {{ fields: any[] }} Form
 * @param {string} name
 * @param {(target: Api.Target) => Promise<Form>} formOf
 */
export async function openTarget(name, formOf) {
  let opened = await askToEdit(targetPath(name));
  const form = await formOf(opened);

  const reopen = async () => {
    opened = await askToEdit(targetPath(name));
    const { fields: stored } = await formOf(opened);
    for (const one of form.fields) {
      const now = stored.find(({ path }) => path === one.path);
      // The rules of a limit or a schedule make sense only together, so a changed list is not merged.
      const isOwnList = Array.isArray(one.read()) && JSON.stringify(one.read()) !== one.first;
      if (now && !isOwnList) rebase([one], [now]);
    }
  };
  const save = async (send) => {
    try {
      return await send(opened);
    } catch (error) {
      if (error.isOutdated) await reopen();
      throw error;
    }
  };
  return { ...form, save };
}

async function targetForm(/** @type {Api.Target} */ target) {
  if (target.kind === "reader") {
    const fields = [zone(target)];
    return { fields, source: [], content: elements(fields) };
  }

  const isBucket = target.has_credentials;
  const node = nodeChoice(await storageNodes(), target.required_node, isBucket && target.pull_from.length === 0);
  const main = [node, ...(isBucket ? [...credentials(target.kind, true), immutability(target.immutable_for_ms)] : [])];
  const place = text("settings.address", t("targets.address"), target.url, { required: true, hint: t("targets.addressHint") });
  const connection = isBucket || target.proxy || target.ca_pem ? connectionFields(target) : [];
  const source = target.pull_from.length > 0 ? pullFields(target) : [];
  const rare = [...rareFields(target), ...connection, place, ...(isBucket ? [] : [allowLocal()]), ...source];

  return { fields: [...main, ...rare], source, content: [elements(main), folded(t("targets.more"), elements(rare))] };
}

export async function editTarget(name) {
  const { fields, source, content, save } = await openTarget(name, targetForm);
  const submit = async () => {
    await requireAccepted(fields);
    const { settings = {} } = request(fields, false);
    // The coordinator takes these two only together.
    if (settings.pull_from || "pull_identity" in settings) Object.assign(settings, request(source, true).settings);
    return save((opened) => ask("PATCH", targetPath(name), settings, opened));
  };

  const changed = await dialog({ title: name, content, yes: t("save"), submit });
  if (changed?.probe) say(probeResult(changed.probe));
}

export async function removeTarget(name) {
  const preview = await askToEdit(`${targetPath(name)}/removal`);
  return confirm({
    title: t("targets.removeTitle", { name }),
    text: t("targets.removeText"),
    content: warningsOf(preview),
    name,
    yes: t("targets.remove"),
    submit: () => ask("DELETE", targetPath(name), undefined, preview),
  });
}

export function addDisk(/** @type {Api.Target} */ target) {
  const fields = [required("settings.add_disk", t("targets.diskFolder"), "/media/disk2"), text("settings.disk_label", t("targets.diskLabel")), allowLocal()];
  const submit = () => ask("PATCH", targetPath(target.name), request(fields, true).settings);
  return dialog({ title: t("targets.addDisk"), content: elements(fields), yes: t("targets.addDisk"), submit });
}

export async function forgetDisk(name, /** @type {Api.TargetRepository} */ disk) {
  const changes = { forget_disk: disk.identity };
  const preview = await ask("POST", `${targetPath(name)}/preview`, changes);
  return confirm({
    title: t("targets.removeTitle", { name: disk.label }),
    text: t("targets.removeDiskText"),
    content: warningsOf(preview),
    name: disk.label,
    yes: t("targets.remove"),
    submit: () => ask("PATCH", targetPath(name), changes, preview),
  });
}
