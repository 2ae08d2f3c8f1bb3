// The dialogs that change the standby policy of a group.

import { ask, askToEdit } from "./api.js";
import { confirm, dialog } from "./dialog.js";
import { h } from "./dom.js";
import { check, choice, lines, part, request, text } from "./form.js";
import { groupPath } from "./group-path.js";
import { quantity } from "./quantity.js";
import { t } from "./texts.js";
import "./texts/standbys.js";

const DEFAULT_MAX_LAG_MS = 3_600_000;

function policyOf(/** @type {Api.StandbyList} */ { policies }, group) {
  return policies.find((one) => one.group === group)?.policy;
}

/** The hosts that can keep standbys, and those that the policy names although they cannot. */
function hostBoxes(/** @type {Api.Host[]} */ hosts, /** @type {string[]} */ chosen = []) {
  const able = hosts.filter(({ features }) => features.includes("standbys")).map(({ name }) => name);
  const boxes = [...new Set([...able, ...chosen])].map((name) => check(name, name, chosen.includes(name)));
  const element = h(
    "fieldset",
    null,
    h("legend", null, t("hosts")),
    boxes.map((box) => box.element),
  );
  return part("hosts", element, () => boxes.filter((box) => box.read()).map((box) => box.path));
}

/** Lines such as OLD=NEW. */
function pairs(path, label, value = {}) {
  const written = Object.entries(value).map((pair) => pair.join("="));
  const input = lines(path, label, written, { placeholder: t("standby.pair") });
  const split = (line) => [...line.split(/\s*=\s*(.*)/), ""];
  return part(path, input.element, () => Object.fromEntries(input.read().map(split)));
}

/** Without a group, adds a policy. */
export async function editPolicy(edited = "") {
  const [shown, { groups }, { hosts }] = await Promise.all([
    askToEdit("/standbys"),
    ask("GET", "/groups"),
    ask("GET", "/hosts"),
  ]);
  const names = edited ? [edited] : groups.map(({ name }) => name).filter((name) => !policyOf(shown, name));
  if (names.length === 0) return dialog({ title: t("standby.add"), text: t("standby.noGroup") });

  /** @type {Partial<Api.StandbyPolicy>} */
  const policy = policyOf(shown, edited) ?? {};
  const group = choice(
    "group",
    t("group"),
    names[0],
    names.map((name) => [name, name]),
  );
  const fields = [
    hostBoxes(hosts, policy.hosts),
    pairs("switches", t("standby.switches"), policy.switches),
    pairs("volumes", t("standby.volumes"), policy.volumes),
    lines("start_order", t("standby.startOrder"), policy.start_order),
    quantity("max_lag_ms", t("standby.maxLag"), policy.max_lag_ms ?? DEFAULT_MAX_LAG_MS, { unit: "min" }),
    quantity("test_every_ms", t("standby.testEvery"), policy.test_every_ms, { unit: "h" }),
    text("test_network", t("standby.testNetwork"), policy.test_network),
  ];

  // The call replaces the whole policy, so the changed fields are laid over the present one.
  const submit = async () => {
    const present = policyOf(await ask("GET", "/standbys"), group.read()) ?? policy;
    const changed = { ...present, ...request(fields, false) };
    return ask("POST", `${await groupPath(group.read())}/standby`, changed, shown);
  };
  const content = [group, ...fields].map((one) => one.element);
  return dialog({ title: edited || t("standby.add"), content, yes: t("standby.save"), submit });
}

export async function removePolicy(group) {
  const shown = await askToEdit("/standbys");
  const submit = async () => ask("DELETE", `${await groupPath(group)}/standby`, undefined, shown);
  return confirm({ title: group, text: t("standby.disableText"), yes: t("standby.disable"), submit });
}
