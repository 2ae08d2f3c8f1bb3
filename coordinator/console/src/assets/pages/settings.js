// Exports the settings, and applies a file of them after a preview.
import { ask } from "../api.js";
import { fill, h } from "../dom.js";
import { action, badge, card, copyable, failure, field, folded, may, option, pageTitle, problem, say } from "../parts.js";
import { askingAboutRisk } from "../risk.js";
import { definePage } from "../routes.js";
import { supportCard } from "../support.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t, word } from "../texts.js";
import "../texts/settings.js";

/** Windows PowerShell redirects output as UTF-16. The code page of an ANSI file cannot be told from its bytes. */
async function decode(file) {
  const bytes = new Uint8Array(await file.arrayBuffer());
  try {
    return new TextDecoder({ 0xff: "utf-16le", 0xfe: "utf-16be" }[bytes[0]] ?? "utf-8", { fatal: true }).decode(bytes);
  } catch (error) {
    throw new Error(t("settings.encoding", { file: file.name }), { cause: error });
  }
}

async function read(file) {
  const text = await decode(file);
  try {
    return JSON.parse(text);
  } catch (error) {
    throw new Error(t("settings.invalid", { file: file.name, why: error.message }), { cause: error });
  }
}

function details(/** @type {Api.AppliedObject} */ { action: what, changes, warnings, error }) {
  const list = changes.length > 0 && h("ul", { class: "plain" }, changes.map((line) => h("li", null, h("code", null, line))));
  return [error && problem({ level: "bad", what: error, actions: null }), warnings.map((text) => problem({ level: "warn", what: text, actions: null })), what === "create" ? folded(t("details"), list) : list];
}

function results(/** @type {Api.AppliedSettings} */ { dry_run: isPreview, objects }) {
  const result = (one) => (one.error ? badge("bad", t("settings.refused")) : badge(isPreview || one.action === "keep" ? "plain" : "good", word(isPreview ? "settings.will" : "settings.did", one.action)));
  /** @type {Column<Api.AppliedObject>[]} */
  const columns = [
    { title: t("name"), main: true, cell: (one) => h("span", { class: "name" }, one.name) },
    { title: t("kind"), cell: (one) => word("settings.kind", one.kind) },
    { title: t("state"), cell: result },
    { title: t("details"), text: true, cell: details },
  ];
  return table(columns, objects, { label: t("settings") });
}

/** Shows in `outcome` what the request would change, with the button that applies it. */
async function showPlan(outcome, fileName, request) {
  const plan = await ask("POST", "/settings", { ...request, dry_run: true });
  const send = () => askingAboutRisk((isAccepted) => ask("POST", "/settings", { ...request, reduce_protection: isAccepted }));
  const apply = action(t("settings.apply"), async () => fill(outcome, results(await send())), { kind: "primary" });

  const hasLongLock = request.long_lock || plan.objects.some((one) => one.option === "long_lock");
  const longLock = h("input", { type: "checkbox", name: "long_lock", checked: request.long_lock });
  longLock.addEventListener("change", () => showPlan(outcome, fileName, { ...request, long_lock: longLock.checked }).catch(say));

  const hasChanges = plan.objects.some((one) => one.action !== "keep" && !one.error);
  const heading = h("h3", null, fileName);
  fill(outcome, heading, hasLongLock && option(longLock, t("settings.longLock")), hasChanges && h("p", null, apply));
  // The errors name the box, which must be on the page by then.
  heading.after(results(plan));
}

export const settings = definePage("settings", {
  load: async () => ({}),
  render() {
    if (!may("admin")) return [pageTitle(t("settings")), h("p", null, t("notAllowed"))];
    const outcome = h("div", { "aria-live": "polite" });
    const preview = async ({ target: input }) => {
      const [file] = input.files;
      if (!file) return;
      fill(outcome, badge("busy", t("loading")));
      input.disabled = true;
      try {
        await showPlan(outcome, file.name, { settings: await read(file), long_lock: false });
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
