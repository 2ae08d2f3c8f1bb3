// The form for a mail server or a webhook. Saving it also sends a test message.

import { Failure, ask, askToEdit } from "./api.js";
import { confirm, dialog } from "./dialog.js";
import { alternatives, certificate, pair, secret } from "./fieldsets.js";
import { check, choice, lines, request, text } from "./form.js";
import { duration } from "./format.js";
import { folded, say } from "./parts.js";
import { t } from "./texts.js";
import "./texts/notifications.js";

const MINUTE = 60000;
const REPORTS = { "daily at 08:00": "receiver.daily", "mon at 08:00": "receiver.weekly" };
const OPTIONAL_SECRETS = { signing_key: "receiver.signingKey", oauth_client_secret: "receiver.clientSecret", oauth_refresh_token: "receiver.refreshToken" };
export const FORMATS = { full: "Slack, Mattermost, Rocket.Chat, JSON", teams: "Microsoft Teams", text: "Google Chat", discord: "Discord" };

/** A field whose entries are separated by commas. */
function list(path, label, value = [], options = {}) {
  const one = text(path, label, value.join(", "), options);
  return { ...one, read: () => one.read().split(/[,;]/).map((entry) => entry.trim()).filter(Boolean) };
}

/** A choice of a duration. The stored one is offered, too. */
function time(path, label, value, minutes) {
  const offered = [...new Set([...minutes.map((n) => n * MINUTE), value])];
  return choice(path, label, String(value), offered.map((ms) => [String(ms), ms ? duration(ms) : t("receiver.atOnce")]));
}

function mailFields(/** @type {Api.ReceiverSettings} */ { mail }, has) {
  const old = mail ?? {};
  const server = text("settings.mail.server", t("receiver.server"), old.server, { required: true, placeholder: "smtp.example.com:587" });
  const encryption = choice("settings.mail.encryption", t("receiver.encryption"), old.encryption, [["starttls", "STARTTLS (587)"], ["tls", "TLS (465)"], ["none", t("receiver.unencrypted")]]);
  const from = text("settings.mail.from", t("receiver.from"), old.from, { required: true, inputmode: "email", placeholder: "outrider@example.com" });
  const to = list("settings.mail.to", t("receiver.to"), old.to, { required: true, inputmode: "email", placeholder: "ann@example.com, bob@example.com" });
  const method = old.oauth_token_url ? "oauth" : old.user ? "password" : "none";
  const login = alternatives(choice("login", t("receiver.login"), method, [["none", t("none")], ["password", t("password")], ["oauth", "OAuth 2.0 (Microsoft 365, Gmail)"]]), {
    password: [text("settings.mail.user", t("receiver.user"), old.user ?? "", { required: true }), secret("secrets.password", t("password"), has("password"), { required: true })],
    oauth: [
      text("settings.mail.oauth_token_url", t("receiver.tokenUrl"), old.oauth_token_url ?? "", { required: true, type: "url", placeholder: "https://login.microsoftonline.com/TENANT/oauth2/v2.0/token" }),
      text("settings.mail.oauth_client_id", t("receiver.clientId"), old.oauth_client_id ?? "", { required: true }),
      secret("secrets.oauth_client_secret", t("receiver.clientSecret"), has("oauth_client_secret")),
      secret("secrets.oauth_refresh_token", t("receiver.refreshToken"), has("oauth_refresh_token")),
      text("settings.mail.oauth_scope", t("receiver.scope"), old.oauth_scope ?? "", { placeholder: "https://outlook.office365.com/.default" }),
      text("settings.mail.user", t("receiver.mailbox"), old.user ?? ""),
    ],
  });
  const proxy = check("settings.mail.use_proxy", t("receiver.proxy"), old.use_proxy);
  return { main: [pair(server, encryption), pair(from, to), login.element], rare: proxy.element, fields: () => [server, encryption, from, to, proxy, ...login.active()] };
}

function webhookFields(/** @type {Api.ReceiverSettings} */ { webhook }, has) {
  const url = secret("secrets.url", "URL", has("url"), { type: "url", autocomplete: "off", required: true, placeholder: "https://" });
  const format = choice("settings.webhook", t("receiver.format"), webhook, Object.entries(FORMATS));
  const key = secret("secrets.signing_key", t("receiver.signingKey"), has("signing_key"));
  return { main: [url.element, format.element], rare: key.element, fields: () => [url, format, key] };
}

/** `stored`, with the values that differ between `before` and `after`. */
function withChanges(stored, before, after) {
  if (JSON.stringify(before) === JSON.stringify(after)) return stored;
  if (after?.constructor !== Object) return after;

  const keys = Object.keys({ ...before, ...after });
  return { ...stored, ...Object.fromEntries(keys.map((key) => [key, withChanges(stored?.[key], before?.[key], after[key])])) };
}

const storedIn = (/** @type {Api.AlertReceivers} */ all, name) => all.stored.find((one) => one.name === name);

/** The receiver of this name, and the answer that a change of it confirms. */
async function openReceiver(name) {
  const opened = await askToEdit("/alerts");
  const stored = storedIn(opened, name);
  if (!stored) throw new Error(t("receiver.gone", { name }));
  return { opened, stored };
}

export async function removeReceiver(name) {
  const { opened } = await openReceiver(name);
  const submit = () => ask("DELETE", `/alerts/receivers/${encodeURIComponent(name)}`, undefined, opened);
  return confirm({ title: t("receiver.removeTitle", { name }), text: t("receiver.removeText"), name, yes: t("receiver.remove"), submit });
}

/** Adds a receiver of the kind "mail" or "webhook". */
export async function addReceiver(kind) {
  const all = await ask("GET", "/alerts");
  let name = kind;
  for (let n = 2; storedIn(all, name); n += 1) name = `${kind} ${n}`;
  return receiverForm(kind, name);
}

export async function editReceiver(name) {
  const { opened, stored } = await openReceiver(name);
  return receiverForm(stored.settings.mail ? "mail" : "webhook", name, opened);
}

/** Without `opened`, the receiver is new. */
async function receiverForm(kind, proposed, /** @type {Api.AlertReceivers} */ opened = null) {
  const stored = opened && storedIn(opened, proposed);
  const settings = stored?.settings ?? { delivery: {} };
  const { delivery } = settings;
  const own = (kind === "mail" ? mailFields : webhookFields)(settings, (name) => stored?.secrets.includes(name));
  const name = text("name", t("name"), proposed, { required: true, maxlength: 100, readonly: Boolean(stored) });
  const rules = [...new Set(["", ...Object.keys(REPORTS), delivery.report ?? ""])];
  const report = choice("settings.delivery.report", t("receiver.report"), delivery.report ?? "", rules.map((rule) => [rule, REPORTS[rule] ? t(REPORTS[rule]) : rule || t("never")]));
  const events = [check("settings.delivery.restores", t("receiver.restores"), delivery.restores), check("settings.delivery.test_restores", t(kind === "mail" ? "receiver.testsWithScreenshot" : "receiver.tests"), delivery.test_restores), check("settings.delivery.monthly_report", t("receiver.monthly"), delivery.monthly_report)];
  const after = time("after", t("receiver.after"), delivery.after_ms ?? MINUTE, [0, 1, 5, 15]);
  const digest = time("digest", t("receiver.digest"), delivery.digest_ms ?? 0, [0, 15, 60]);
  const only = list("settings.delivery.only", t("receiver.only"), delivery.only, { placeholder: "backup-*, point-damaged" });
  const quiet = lines("settings.delivery.quiet", t("receiver.quiet"), delivery.quiet, { placeholder: "22:00-06:00" });
  const zone = text("settings.delivery.zone", t("receiver.zone"), stored ? (delivery.zone ?? "") : Intl.DateTimeFormat().resolvedOptions().timeZone, { placeholder: "UTC" });
  const ca = certificate("settings.ca_pem", settings.ca_pem ?? "");
  const optional = Object.keys(OPTIONAL_SECRETS).filter((one) => stored?.secrets.includes(one));
  const removals = optional.map((one) => check(one, t("receiver.removeSecret", { name: t(OPTIONAL_SECRETS[one]) })));

  const read = () => {
    const body = request([name, ...own.fields(), report, ...events, only, quiet, zone, ca], true);
    body.settings.delivery = { ...body.settings.delivery, after_ms: Number(after.read()), digest_ms: Number(digest.read()) };
    for (const one of removals.filter((removal) => removal.read())) body.secrets = { [one.path]: "", ...body.secrets };
    return body;
  };
  let basis = opened;
  let saved = read().settings;

  // The coordinator replaces all settings. So those that were not touched are sent as they are now, and `basis` guards them.
  const replace = async (body) => {
    const now = storedIn(await ask("GET", "/alerts"), body.name);
    if (!now) throw new Error(t("receiver.gone", { name: body.name }));
    try {
      await ask("POST", "/alerts/receivers", { ...body, settings: withChanges(now.settings, saved, body.settings), replace: true }, basis);
    } catch (error) {
      if (error.isOutdated && error.differences.length === 0) basis = await askToEdit("/alerts");
      throw error;
    }
  };
  const submit = async () => {
    const body = read();
    await (basis ? replace(body) : ask("POST", "/alerts/receivers", body));
    saved = body.settings;
    name.input.readOnly = true;
    basis = await askToEdit("/alerts");

    const { receivers } = await ask("POST", "/alerts/test", { receiver: body.name });
    const failed = receivers.find((one) => one.error);
    if (failed) throw new Failure(0, { message: t("receiver.savedNotSent"), hint: `${failed.name}: ${failed.error}` });
  };
  const rare = folded(t("receiver.more"), pair(after, digest), only.element, pair(quiet, zone), ca.element, own.rare, removals.map((one) => one.element));
  const title = stored?.name ?? t(kind === "mail" ? "receiver.addMail" : "receiver.addWebhook");
  if (await dialog({ title, content: [own.main, pair(name, report), events.map((one) => one.element), rare], yes: t("receiver.saveAndTest"), submit })) say(t("receiver.savedAndSent"));
}
