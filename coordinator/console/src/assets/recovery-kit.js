// Handing out the recovery kit, and the confirmation that it is stored.

import { ask } from "./api.js";
import { dialog } from "./dialog.js";
import { h } from "./dom.js";
import { CODE_NEEDED, codeInput, passwordInput } from "./pages/login.js";
import { field, option } from "./parts.js";
import { t } from "./texts.js";
import "./texts/setup.js";

/** Asks for the user's password, and shows the kit. */
export async function saveKit() {
  const password = passwordInput("current-password", { name: "password" });
  const code = codeInput();
  const second = Object.assign(field(t("code"), code), { hidden: true });
  const submit = () =>
    ask("POST", "/setup/recovery-kit", { password: password.value, code: code.value }).catch((error) => {
      if (error.code === CODE_NEEDED) second.hidden = false;
      throw error;
    });
  const kit = await dialog({ title: t("setup.kit"), text: t("setup.kitPassword"), content: [field(t("password"), password), second], yes: t("setup.showKit"), submit });
  if (!kit) return;
  const file = URL.createObjectURL(new Blob([kit.text], { type: "text/plain" }));
  const download = h("a", { class: "button", href: file, download: "outrider-recovery-kit.txt" }, t("download"));
  const buttons = h("p", { class: "buttons" }, download, h("button", { type: "button", onclick: () => print() }, t("print")));
  await confirmKit([buttons, h("pre", { class: "kit" }, kit.text)]);
  URL.revokeObjectURL(file);
}

/** Takes the user's word that the kit is stored. `sheet` shows the kit. */
export function confirmKit(sheet = null) {
  const stored = option(h("input", { type: "checkbox", name: "stored", required: true }), t("setup.kitStored"), sheet && t("setup.kitOnce"));
  return dialog({ title: t("setup.kit"), content: [sheet, stored], wide: Boolean(sheet), yes: t("setup.confirm"), submit: () => ask("POST", "/setup/recovery-kit/confirmation") });
}
