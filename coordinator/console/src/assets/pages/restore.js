// A restore: the newest good point is chosen, the plan comes before the first byte.

import { ask } from "../api.js";
import { fill, h } from "../dom.js";
import { bytes, duration } from "../format.js";
import { badge, failure, field, may, pointOption, prose, say } from "../parts.js";
import { t } from "../texts.js";

/** Points in a list that a person still reads; older ones are on the page of the virtual machine. */
const LISTED = 100;

export const restore = {
  async load({ vm }) {
    const [found, hosts] = await Promise.all([ask("GET", `/vms/${encodeURIComponent(vm)}`), ask("GET", "/hosts")]);
    return { ...found, ...hosts };
  },
  render({ vm, points, latest_point_id, hosts }, { vm: wanted }, query) {
    const name = vm?.name ?? points[0]?.vm_name ?? wanted;
    if (!may("restore-operator")) return [h("h1", null, t("restoreTitle", { vm: name })), h("p", null, t("notAllowed"))];
    if (points.length === 0) return [h("h1", null, t("restoreTitle", { vm: name })), h("p", null, t("noPoints"))];
    const first = query.get("point") ?? latest_point_id;
    const listed = points.filter((point, n) => n < LISTED || point.point_id === first);
    const gone = !vm || vm.condition === "gone";

    const point = h("select", { name: "point" }, listed.map((one) => pointOption(one, first)));
    const host = h("select", { name: "host" }, hosts.filter((one) => one.state.startsWith("up")).map((one) => h("option", { value: one.name, selected: one.name === vm?.host }, one.name)));
    const copy = h("input", { type: "radio", name: "place", value: "copy", checked: true });
    const replace = h("input", { type: "radio", name: "place", value: "replace" });
    const newName = h("input", { name: "name", required: true, maxlength: 100, value: gone ? name : t("copyOf", { vm: name }) });
    const typed = h("input", { name: "confirm", "aria-label": t("typeName", { name }), autocomplete: "off" });
    const start = h("input", { type: "checkbox", name: "start" });
    const connect = h("input", { type: "checkbox", name: "connect", checked: gone });
    const button = h("button", { type: "submit", class: "primary" }, t("startRestore"));
    const plan = h("section", { class: "plan", "aria-live": "polite" });
    const named = field(t("copyName"), newName);
    const confirmed = h("div", null, h("p", null, t("inPlaceNote", { vm: name })), typed);

    const request = () => ({
      point_id: point.value,
      to_host: host.value,
      power_on: start.checked,
      ...(replace.checked ? { overwrite: true, keep_guid: true } : { name: newName.value, disconnect: !connect.checked }),
    });
    let blocked = false;
    const look = () => {
      named.hidden = replace.checked;
      confirmed.hidden = !replace.checked;
      connect.parentElement.hidden = replace.checked;
      button.disabled = blocked || (replace.checked && typed.value !== name);
      button.className = replace.checked ? "danger" : "primary";
    };
    let asked = 0;
    const think = async () => {
      look();
      const number = (asked += 1);
      let content;
      try {
        const found = (await ask("POST", "/restores/plan", request())).plan;
        blocked = found.obstacles.length > 0;
        content = planned(found);
      } catch (error) {
        blocked = true;
        content = failure(error);
      }
      if (number !== asked) return;
      fill(plan, h("h2", null, t("plan")), content);
      look();
    };
    let waiting;
    const submit = async (event) => {
      event.preventDefault();
      button.disabled = true;
      try {
        const { job } = await ask("POST", "/restores", request());
        location.hash = `#/jobs/${job.job_id}`;
      } catch (error) {
        say(error);
        look();
      }
    };
    const changed = (event) => {
      look();
      if (event.target === typed) return;
      clearTimeout(waiting);
      waiting = setTimeout(think, event.type === "input" && event.target === newName ? 400 : 0);
    };
    const option = (input, text) => h("label", { class: "option" }, input, h("span", null, text));
    const form = h(
      "form",
      { class: "restore", onsubmit: submit, oninput: changed },
      h(
        "div",
        null,
        field(t("pointToUse"), point),
        h("fieldset", null, h("legend", null, t("where")), option(copy, t("asCopy")), !gone && option(replace, t("inPlace")), named, confirmed, field(t("host"), host)),
        option(start, t("powerOn")),
        option(connect, t("connect")),
      ),
      h("div", null, plan, button),
    );
    think();
    return [h("h1", null, t("restoreTitle", { vm: name })), form];
  },
};

function planned(plan) {
  const size = plan.disk_bytes;
  const lines = [
    plan.replaces ? t("planReplaces", { name: plan.replaces, host: plan.host }) : t("planFor", { name: plan.name, host: plan.host, bytes: bytes(size) }),
    plan.expected_ms > 0 && t("planTime", { time: duration(plan.expected_ms) }),
    !plan.folder && !plan.replaces && t("planFolder"),
    ...plan.remarks,
    t("planChecks"),
  ];
  return [
    plan.obstacles.length > 0 && [h("p", null, badge("bad", t("planWaits"))), h("ul", null, plan.obstacles.map((text) => h("li", null, prose(text))))],
    h("ul", null, lines.filter(Boolean).map((text) => h("li", null, prose(text)))),
  ];
}
