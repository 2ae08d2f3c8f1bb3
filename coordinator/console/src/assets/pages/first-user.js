// The page of the one-time link that creates the first user.

import { ask } from "../api.js";
import { fill, h } from "../dom.js";
import { failure, field } from "../parts.js";
import { definePage, frame } from "../routes.js";
import { t } from "../texts.js";
import "../texts/setup.js";
import { passwordInput } from "./login.js";

/** Goes on to the guide. The link stays in no history. */
function leave(session) {
  history.replaceState(null, "", "/#/setup");
  frame.begin(session);
}

function form(link) {
  const name = h("input", { name: "name", autocomplete: "username", required: true, maxlength: 100, autofocus: true });
  const compare = () => again.setCustomValidity(again.value === password.value ? "" : t("setup.passwordsDiffer"));
  const password = passwordInput("new-password", { name: "password", minlength: 10, oninput: compare });
  const again = passwordInput("new-password", { name: "again", oninput: compare });
  const create = h("button", { type: "submit", class: "primary" }, t("setup.createAdministrator"));
  const refused = h("div");
  const submit = async (event) => {
    event.preventDefault();
    create.disabled = true;
    try {
      leave((await ask("POST", "/setup/user", { link, name: name.value.trim(), password: password.value })).session);
    } catch (error) {
      fill(refused, failure(error));
      create.disabled = false;
    }
  };
  return h("form", { onsubmit: submit }, field(t("name"), name), field(t("setup.password"), password), field(t("setup.passwordAgain"), again), refused, create);
}

export const firstUser = definePage("firstUser", {
  load: () => ask("GET", "/session").catch(() => ({})),
  render: ({ has_users: used, session }, { link }) => [
    h("h1", null, t("setup.welcome")),
    h("p", null, t(used ? "setup.linkUsed" : "setup.firstUser")),
    used ? h("button", { type: "button", class: "primary", onclick: () => leave(session) }, t(session ? "setup" : "logIn")) : form(link),
  ],
});
