// The rules that are stored for scans.

import { ask } from "../api.js";
import { confirm, dialog } from "../dialog.js";
import { h } from "../dom.js";
import { text } from "../form.js";
import { bytes } from "../format.js";
import { manualLink } from "../manual.js";
import { action, empty, may, pageTitle, when } from "../parts.js";
import { address, definePage } from "../routes.js";
import { ruleFiles } from "../rule-files.js";
import { scanTabs } from "../scan-tabs.js";
import { table } from "../table.js";
/** @import { Column } from "../table.js" */
import { t } from "../texts.js";
import "../texts/scans.js";
import { report } from "../vm-actions.js";

const rulesPath = (name) => /** @type {const} */ (`/scan-rules/${encodeURIComponent(name)}`);

export const rules = definePage("rules", {
  topics: ["groups"],
  load: () => ask("GET", "/scan-rules"),
  render({ rules: sets }) {
    const groupLinks = (set) =>
      set.groups.map((group) => h("a", { class: "next", href: address("group", { group }) }, group));
    const buttons = (set) => [
      action(t("rules.replace"), () => replace(set)),
      set.groups.length === 0 && action(t("remove"), () => remove(set)),
    ];
    /** @type {Column<Api.StoredRules>[]} */
    const columns = [
      { title: t("name"), main: true, sort: (set) => set.name, cell: (set) => h("span", { class: "name" }, set.name) },
      { title: t("rules.content"), text: true, cell: content },
      { title: t("rules.groups"), cell: (set) => (set.groups.length > 0 ? groupLinks(set) : t("none")) },
      {
        title: t("rules.storedAt"),
        sort: (set) => set.stored_unix_ms,
        cell: (set) => [when(set.stored_unix_ms), h("small", { class: "quiet next" }, set.stored_by)],
      },
      { title: "", cell: (set) => may("admin") && h("span", { class: "buttons" }, buttons(set)) },
    ];

    return [
      pageTitle(t("rules"), may("admin") && action(t("rules.add"), add, { kind: "primary" })),
      scanTabs("rules"),
      sets.length > 0
        ? table(columns, sets, { label: t("rules"), key: (set) => set.name })
        : empty(t("rules.none"), t("rules.noneNext"), h("p", null, manualLink("guides/scan", t("rules.sources")))),
    ];
  },
});

function content(/** @type {Api.StoredRules} */ set) {
  const counts = [
    set.yara_rules > 0 && t("rules.yara", { n: set.yara_rules }),
    set.hashes > 0 && t("rules.hashes", { n: set.hashes }),
    set.names > 0 && t("rules.names", { n: set.names }),
  ];
  const size = t("scan.files", { n: set.files, bytes: bytes(set.size_bytes) });
  return [counts.filter(Boolean).join(", "), h("small", { class: "quiet next" }, size)];
}

async function add() {
  const name = text("name", t("name"), "", { required: true, maxlength: 100 });
  const files = ruleFiles();
  const submit = async () => {
    // The call would replace them.
    const { rules: stored } = await ask("GET", "/scan-rules");
    if (stored.some((set) => set.name === name.read())) throw new Error(t("rules.taken", { name: name.read() }));
    return ask("POST", rulesPath(name.read()), { files: await files.read() });
  };

  const content = [name.element, files.elements];
  return report(
    await dialog({ title: t("rules.add"), content, yes: t("save"), isBlocked: files.isEmpty, submit }),
    t("rules.stored"),
  );
}

async function replace(/** @type {Api.StoredRules} */ { name }) {
  const files = ruleFiles();
  const submit = async () => ask("POST", rulesPath(name), { files: await files.read() });

  const question = { title: t("rules.replaceTitle", { name }), text: t("rules.replaceNote"), yes: t("rules.replace") };
  return report(
    await dialog({ ...question, content: files.elements, isBlocked: files.isEmpty, submit }),
    t("rules.stored"),
  );
}

async function remove(/** @type {Api.StoredRules} */ { name }) {
  const question = { title: t("rules.removeTitle", { name }), text: t("rules.removeNote"), yes: t("remove"), name };
  return report(await confirm({ ...question, submit: () => ask("DELETE", rulesPath(name)) }), t("remedy.done"));
}
