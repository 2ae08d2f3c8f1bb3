// What an operator must act on, each with what to do.

import { ask } from "../api.js";
import { confirm, dialog } from "../dialog.js";
import { h } from "../dom.js";
import { text } from "../form.js";
import { moment } from "../format.js";
import { manualLink } from "../manual.js";
import { action, badge, may, me, pageTitle, problem, when } from "../parts.js";
import { remedyButtons } from "../remedies.js";
import { address, definePage, frame } from "../routes.js";
import { t } from "../texts.js";
import "../texts/alarms.js";

/** By the kind of an alarm's object, the list that has a page for it. */
const LISTS = new Map([["vm", "vms"], ["group", "groups"], ["host", "hosts"], ["storage", "storage"], ["target", "targets"]]);

function place(/** @type {Api.Alarm} */ { object }) {
  const [, kind, name] = object.match(/^([^/]*)\/(.+)$/s) ?? [];
  return LISTS.has(kind) && h("a", { href: `#/${LISTS.get(kind)}/${encodeURIComponent(name)}` }, kind === "vm" ? t("vm") : name);
}

const change = (/** @type {Api.Alarm} */ { code, object }, more) => ask("POST", "/alarms/acknowledge", { code, object, ...more });

async function acknowledge(/** @type {Api.Alarm[]} */ alarms) {
  const note = text("note", t("alarms.note"), "", { maxlength: 500 });
  const submit = async () => {
    // An alarm may have ended meanwhile.
    for (const alarm of alarms) await change(alarm, { note: note.read() }).catch((error) => error.status === 404 || Promise.reject(error));
  };
  await dialog({ title: t("alarms.acknowledgeTitle", { n: alarms.length }), text: t("alarms.acknowledgeText"), content: note.element, yes: t("alarms.acknowledge"), submit });
  frame.reload();
}

function approvalButtons(/** @type {Api.PendingApproval} */ { id, what, obstacle, is_own: isOwn }) {
  const approve = async () => {
    const { confirmAction } = await import("../confirmation.js");
    const submit = (shown) => ask("POST", `/approvals/${id}/approve`, {}, shown);
    return confirmAction(t("alarms.approve"), { action: "approve_request", request: id }, submit);
  };
  const end = t(isOwn ? "alarms.withdrawRequest" : "alarms.reject");
  const reject = () => confirm({ title: end, text: what, yes: end, submit: () => ask("POST", `/approvals/${id}/reject`) });

  const button = (title, run) => action(title, () => run().finally(frame.reload), { done: t("remedy.done") });
  return [!obstacle && button(t("alarms.approve"), approve), button(end, reject)];
}

/** An administrator has buttons in the place of the alarm's command. */
function approvalAdvice(/** @type {Api.PendingApproval} */ request) {
  const times = t("alarms.lapses", { asked: moment(request.asked_unix_ms), end: moment(request.expires_unix_ms) });
  const obstacle = request.is_own ? t("alarms.ownRequest") : request.obstacle;
  return obstacle ? `${times} ${obstacle}` : times;
}

function row(/** @type {Api.Alarm} */ alarm, /** @type {Api.PendingApproval[]} */ requests) {
  const { code, object, what, acknowledged } = alarm;
  const request = requests.find(({ id }) => object === `request/${id}`);
  const next = request ? approvalAdvice(request) : alarm.next;
  const remedies = request ? approvalButtons(request) : remedyButtons(alarm.remedies);
  const findings = code === "scan-finding" && h("a", { class: "button", href: address("findings", { vm: object.slice("vm/".length) }) }, t("findings"));
  const undo = () => action(t("alarms.undo"), () => change(alarm, { undo: true }).then(() => frame.reload()));
  const button = may("operator") && !me.scoped && (acknowledged ? undo() : action(t("alarms.acknowledge"), () => acknowledge([alarm])));
  return h(
    "li",
    { "data-key": `${code} ${object}` },
    problem({ level: acknowledged ? "warn" : "bad", what, next, actions: [findings, remedies, button] }),
    h("div", { class: "about" }, manualLink(`reference/alarms#${code}`, h("code", null, code)), place(alarm), acknowledged && [h("span", null, t("alarms.by", { name: acknowledged.by }), " ", when(acknowledged.unix_ms)), h("span", null, acknowledged.note)]),
  );
}

export const alarms = definePage("alarms", {
  topics: ["alarms", "vms", "hosts", "jobs", "receivers"],
  async load() {
    // Without a leader, only the alarms have an answer.
    const orNothing = (answer) => answer.catch(() => ({}));
    const further = may("admin") ? [ask("GET", "/alerts"), ask("GET", "/approvals")].map(orNothing) : [];
    return Object.assign(...(await Promise.all([ask("GET", "/alarms"), ...further])));
  },
  render({ alarms: all, receivers, requests = [] }) {
    const open = all.filter((alarm) => !alarm.acknowledged);
    const known = all.filter((alarm) => alarm.acknowledged);
    const list = (listed) => h("ul", { class: "rows" }, listed.map((alarm) => row(alarm, requests)));
    return [
      pageTitle(t("alarms"), open.length > 1 && may("operator") && !me.scoped && action(t("alarms.acknowledgeAll"), () => acknowledge(open))),
      receivers?.length === 0 && h("p", { class: "notice warn" }, t("alarms.unsent"), h("a", { href: "#/notifications" }, t("notifications"))),
      all.length === 0 && h("p", null, badge("good", t("noAlarms"))),
      all.length > 0 && (open.length ? list(open) : h("p", { class: "quiet" }, t("alarms.allAcknowledged"))),
      known.length > 0 && [h("h2", null, t("alarms.acknowledged")), list(known)],
    ];
  },
});
