// What a restore would do on its host: to each file, to each disk that changes its kind, and without what the host lacks.

import { h } from "./dom.js";
import { badge } from "./parts.js";
import { t } from "./texts.js";
import "./texts/restore.js";

export function restoreEffects(/** @type {Api.RestoreEffects} */ effects) {
  if (!effects) return null;
  const actions = { delete: ["bad", t("restore.deletes")], replace: ["warn", t("restore.replaces")], keep: ["plain", t("restore.keeps")] };
  const row = ([level, label], name, detail) => h("li", null, h("div", null, badge(level, label), " ", h("code", null, name)), h("small", { class: "quiet" }, detail));
  const rows = [
    ...effects.missing.map((one) => row([one.prevents_start ? "bad" : "warn", t("restore.lacks")], `${one.kind} ${one.name}`, one.remedy)),
    ...effects.files.map((one) => row(actions[one.action] ?? ["warn", one.action], one.path, one.reason)),
    ...effects.conversions.map((one) => row(["warn", t("restore.converts")], one.disk, `${one.from} → ${one.to}`)),
  ];
  return rows.length > 0 && h("ul", { class: "rows effects", tabindex: 0 }, rows);
}
