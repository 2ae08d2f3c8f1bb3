// Exports the settings, and applies a file of them after a preview.
import { ask } from "../api.js";
import { fill, h } from "../dom.js";
import { livePlan } from "../live-plan.js";
import { action, badge, card, copyable, failure, field, folded, option, pageTitle, problem } from "../parts.js";
import { askingAboutRisk } from "../risk.js";
import { definePage } from "../routes.js";
import { supportCard } from "../support.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { readText } from "../text-file.js";
import { t, word } from "../texts.js";
import "../texts/settings.js";

async function read(file) {
  const text = await readText(file);
  try {
    return JSON.parse(text);
  } catch (error) {
    throw new Error(t("settings.invalid", { file: file.name, why: error.message }), { cause: error });
  }
}

const awaitsApproval = (/** @type {Api.AppliedObject} */ { outcome }) => outcome.endsWith("awaits_approval");

function details(/** @type {Api.AppliedObject} */ object) {
  const { action: what, changes, warnings, approval, error } = object;
  const line = (level, text) => text && problem({ level, what: text, actions: null });
  const list = changes.length > 0 && h("ul", { class: "plain" }, changes.map((change) => h("li", null, h("code", null, change))));
  return [
    line(awaitsApproval(object) ? "warn" : "bad", error),
    !error && line("warn", approval),
    warnings.map((text) => line("warn", text)),
    what === "create" ? folded(t("details"), list) : list,
  ];
}

function result(/** @type {Api.AppliedObject} */ object, isPreview) {
  const { action: what, outcome } = object;
  const done = word(isPreview ? "settings.will" : "settings.did", what);
  if (outcome === "complete") return badge(isPreview || what === "keep" ? "plain" : "good", done);
  return badge(awaitsApproval(object) ? "warn" : "bad", t(`settings.outcome.${outcome}`, { done }));
}

function results(/** @type {Api.AppliedSettings} */ { dry_run: isPreview, objects, not_durable: notDurable }) {
  /** @type {Column<Api.AppliedObject>[]} */
  const columns = [
    { title: t("name"), main: true, cell: (one) => h("span", { class: "name" }, one.name) },
    { title: t("kind"), cell: (one) => word("settings.kind", one.kind) },
    { title: t("state"), cell: (one) => result(one, isPreview) },
    { title: t("details"), text: true, cell: details },
  ];
  return [
    table(columns, objects, { label: t("settings") }),
    notDurable && problem({ level: "warn", what: notDurable, actions: null }),
    !isPreview && objects.some(awaitsApproval) && h("p", null, h("a", { href: "#/alarms" }, t("settings.showRequests"))),
  ];
}

/** Shows in `outcome` what the settings of a file would change, with the button that applies exactly that. */
function showPlan(outcome, fileName, content) {
  const refusal = h("div");
  const planned = h("div", null, badge("busy", t("loading")));
  const choice = h("div");
  const buttons = h("p");
  const longLock = h("input", { type: "checkbox", name: "long_lock", onchange: () => plan.replan() });

  const send = (request, shown) => askingAboutRisk((isAccepted) => ask("POST", "/settings", { ...request, reduce_protection: isAccepted }, shown));
  const confirmPlan = async () => {
    fill(refusal);
    try {
      const applied = await plan.confirm(send);
      fill(view, h("h3", null, fileName), results(applied));
    } catch (error) {
      fill(refusal, failure(error));
      refusal.scrollIntoView({ block: "nearest" });
    }
  };
  const apply = action(t("settings.apply"), confirmPlan, { kind: "primary" });

  const plan = livePlan({
    read: () => ({ settings: content, long_lock: longLock.checked }),
    preview: (request) => ask("POST", "/settings", { ...request, dry_run: true }),
    show({ answer, error }) {
      const objects = answer?.objects ?? [];
      // The errors name the box, which must be on the page by then.
      if (!longLock.isConnected && objects.some((one) => one.option === "long_lock")) fill(choice, option(longLock, t("settings.longLock")));
      fill(planned, error ? failure(error) : results(answer));
      fill(buttons, objects.some((one) => one.action !== "keep" && one.outcome !== "refused") && apply);
    },
  });
  const view = h("div", null, h("h3", null, fileName), planned, choice, refusal, buttons);
  fill(outcome, view);
  plan.replan();
}

export const settings = definePage("settings", {
  load: async () => ({}),
  render() {
    const outcome = h("div", { "aria-live": "polite" });
    const preview = async ({ target: input }) => {
      const [file] = input.files;
      if (!file) return;
      input.disabled = true;
      try {
        showPlan(outcome, file.name, await read(file));
      } catch (error) {
        fill(outcome, failure(error));
      }
      // So that the same file can be chosen again after a correction.
      Object.assign(input, { disabled: false, value: "" });
    };
    return [
      pageTitle(t("settings"), h("a", { class: "button", href: "/api/v1/settings", download: "outrider-settings.json" }, t("settings.export"))),
      h("p", { class: "quiet" }, t("settings.what")),
      card(t("settings.fromFile"), field(t("settings.file"), h("input", { type: "file", name: "settings", accept: ".json", onchange: preview })), outcome),
      card(t("settings.fromTarget"), h("p", null, t("settings.targetNote")), copyable("outrider settings apply --from TARGET --kit recovery-kit.txt --dry-run")),
      supportCard(),
    ];
  },
});
