// The mail addresses and webhooks that alarms are sent to.

import { ask } from "../api.js";
import { h } from "../dom.js";
import { action, badge, empty, pageTitle, problem, when } from "../parts.js";
import { FORMATS, addReceiver, editReceiver, removeReceiver } from "../receiver-form.js";
import { definePage, frame } from "../routes.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t, word } from "../texts.js";

function test(text, receiver) {
  const result = ({ name, error }) => h("span", { class: "next" }, error ? badge("bad", `${name}: ${error}`) : badge("good", t("receiver.sent", { name })));
  const send = () => ask("POST", "/alerts/test", receiver && { receiver }).finally(() => frame.reload());
  return action(text, send, { done: (answer) => answer.receivers.map(result) });
}

const state = (/** @type {{ condition?: string }} */ { condition }) => badge(condition === "ready" ? "plain" : "bad", word("receiver.state", condition));
const alarmsOf = (only) => (only.length ? h("code", null, only.join(", ")) : t("receiver.allAlarms"));

function sends(/** @type {Api.DeliverySettings} */ { only, report, restores, test_restores: tests, monthly_report: monthly }) {
  return [alarmsOf(only), [report && t("receiver.report"), restores && t("receiver.sendsRestores"), tests && t("receiver.sendsTests"), monthly && t("receiver.sendsMonthly")].filter(Boolean).map((what) => ` · ${what}`)];
}

function destination(/** @type {Api.StoredAlertReceiver} */ { settings: { mail, webhook }, webhook_host: host }) {
  return [mail ? mail.to.join(", ") : host, h("small", { class: "quiet next" }, mail ? mail.server : FORMATS[webhook])];
}

function storedTable(/** @type {Api.StoredAlertReceiver[]} */ stored, change) {
  const actions = (one) => [test(t("receiver.test"), one.name), change(t("edit"), () => editReceiver(one.name)), change(t("receiver.remove"), () => removeReceiver(one.name))];
  /** @type {Column<Api.StoredAlertReceiver>[]} */
  const columns = [
    { title: t("name"), main: true, cell: (one) => h("span", { class: "name" }, one.name) },
    { title: t("state"), cell: state },
    { title: t("receiver.destination"), text: true, cell: destination },
    { title: t("receiver.sends"), text: true, cell: (one) => sends(one.settings.delivery) },
    { title: t("receiver.changed"), cell: (one) => [when(one.changed_unix_ms), h("small", { class: "quiet next" }, one.changed_by)] },
    { title: "", cell: (one) => h("span", { class: "buttons" }, actions(one)) },
  ];
  return table(columns, stored, { label: t("notifications"), key: (one) => one.name });
}

function fileTable(/** @type {Api.AlertReceiver[]} */ receivers) {
  /** @type {Column<Api.AlertReceiver>[]} */
  const columns = [
    { title: t("receiver.destination"), main: true, cell: (one) => one.name },
    { title: t("state"), cell: state },
    { title: t("receiver.sends"), text: true, cell: (one) => alarmsOf(one.only) },
  ];
  return [h("h2", null, t("receiver.inFile")), h("p", { class: "quiet" }, t("receiver.inFileText")), table(columns, receivers, { label: t("receiver.inFile"), key: (one) => one.name })];
}

export const notifications = definePage("notifications", {
  topics: ["receivers", "alarms"],
  load: () => ask("GET", "/alerts"),
  render({ receivers, stored = [] }) {
    const change = (text, run, kind = "") => action(text, () => run().then(() => frame.reload()), { kind });
    const inFile = receivers.filter((one) => !one.stored_as);
    return [
      pageTitle(
        t("notifications"),
        h("span", null, receivers.length > 0 && test(t("receiver.testAll"))),
        change(t("receiver.addWebhook"), () => addReceiver("webhook")),
        change(t("receiver.addMail"), () => addReceiver("mail"), "primary"),
      ),
      receivers.length === 0 && empty(t("receiver.none"), t("receiver.noneText")),
      receivers.map(({ failure }) => failure && problem({ level: "bad", what: failure })),
      stored.length > 0 && storedTable(stored, change),
      inFile.length > 0 && fileTable(inFile),
    ];
  },
});
