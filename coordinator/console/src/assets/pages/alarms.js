// What a person must act on, each with what to do.

import { ask } from "../api.js";
import { h } from "../dom.js";
import { action, badge, may, prose } from "../parts.js";
import { table } from "../table.js";
import { t } from "../texts.js";

/** Who receives alerts, and a button that tests them. */
function receiverList(receivers) {
  const result = ({ name, error }) => h("span", { class: "next" }, error ? badge("bad", `${name}: ${error}`) : badge("good", t("testSent", { name })));
  const test = action(t("sendTest"), () => ask("POST", "/alerts/test"), { done: (answer) => answer.receivers.map(result) });
  const row = ({ name, only }) => h("li", null, name, " ", h("code", { class: "quiet" }, only.join(", ")));
  const content = receivers.length ? [h("ul", { class: "plain" }, receivers.map(row)), test] : h("p", null, badge("warn", prose(t("noReceivers"))));
  return h("section", null, h("h2", null, t("receivers")), content);
}

export const alarms = {
  topics: ["alarms", "vms", "hosts", "jobs"],
  // A leader of an older release does not list receivers.
  load: async () => Object.assign(...(await Promise.all([ask("GET", "/alarms"), may("admin") && ask("GET", "/alerts").catch(() => ({}))]))),
  render({ alarms: listed, receivers }) {
    return [
      h("h1", null, t("alarms")),
      listed.length === 0 && h("p", null, badge("good", t("noAlarms"))),
      listed.length > 0 &&
        table(
          [
            { title: t("what"), main: true, cell: (alarm) => badge("bad", alarm.what) },
            { title: t("todo"), text: true, cell: (alarm) => prose(alarm.next) },
            { title: t("kind"), cell: (alarm) => h("code", null, alarm.code) },
          ],
          listed,
          { label: t("alarms"), key: (alarm) => `${alarm.code} ${alarm.object}` },
        ),
      receivers && receiverList(receivers),
    ];
  },
};
