// Users, API tokens, and who did what.

import { ask, query as toQuery } from "../api.js";
import { confirm, dialog } from "../dialog.js";
import { h } from "../dom.js";
import { searchBox } from "../filters.js";
import { instant } from "../format.js";
import { LADDER, action, actor, badge, changedValues, copyable, field, me, option, pageTitle, prose, say, when } from "../parts.js";
import { address, definePage, frame } from "../routes.js";
import { table } from "../table.js";
import { t, word } from "../texts.js";
import "../texts/people.js";

function roles(chosen, onchange) {
  return h("select", { "aria-label": t("role"), onchange }, LADDER.map((role) => h("option", { value: role, selected: role === chosen }, word("role", role))));
}

/** A form whose answer loads the page again. */
function form(title, fields, submit) {
  const send = async (event) => {
    event.preventDefault();
    const target = event.currentTarget;
    try {
      await submit();
      target.reset();
      frame.reload(true);
    } catch (error) {
      say(error);
    }
  };
  return h("form", { class: "inline", onsubmit: send }, fields, h("button", { type: "submit" }, title));
}

/** Removes a user or a token. What it has created ends with it, unless the person takes that over. */
async function remove(/** @type {`/users/${string}` | `/tokens/${string}`} */ path, title, text) {
  const keep = h("input", { type: "checkbox", name: "keep_tokens" });
  const submit = () => ask("DELETE", path, { keep_tokens: keep.checked });
  const ended = await confirm({ title, text, content: option(keep, t("people.keepTokens")), yes: t("remove"), submit });
  if (ended) report(ended);
}

/** Shows the page as it is now, and what has ended with somebody's access. */
async function report(/** @type {Api.AccessWithdrawal} */ withdrawal) {
  await frame.reload(true);
  const tokens = [...(withdrawal?.ended_tokens ?? []), ...(withdrawal?.ended_join_tokens ?? [])];
  const notices = [tokens.length > 0 && t("people.endedTokens", { tokens: tokens.join(", ") }), withdrawal?.not_durable && t("people.notDurable", { why: withdrawal.not_durable })];
  if (notices.some(Boolean)) say(notices.filter(Boolean).join(" "));
}

/** Asks first, because an arrow key is enough to change the list. */
async function changeRole(/** @type {Api.User} */ user, /** @type {HTMLSelectElement} */ list) {
  const role = list.value;
  const keep = h("input", { type: "checkbox", name: "keep_tokens" });
  const submit = () => ask("PATCH", userPath(user), { role, keep_tokens: keep.checked });
  const title = t("people.roleOf", { name: user.name, role: word("role", role) });
  const answer = await dialog({ title, content: user.role === "admin" && option(keep, t("people.keepTokens")), yes: t("save"), submit });
  if (answer) await report(answer.withdrawal);
  else list.value = user.role;
}

function userPath(user) {
  return /** @type {const} */ (`/users/${encodeURIComponent(user.name)}`);
}

/** For a lost phone. */
async function resetCode(/** @type {Api.User} */ user) {
  if (!(await confirm({ title: t("resetCodeOf", { name: user.name }), text: t("resetCodeNote"), yes: t("resetCode") }))) return;
  await ask("PATCH", userPath(user), { second_factor: false });
  frame.reload(true);
}

async function resetPassword(/** @type {Api.User} */ user) {
  const password = h("input", { name: "new-password", type: "password", required: true, minlength: 10, autocomplete: "new-password" });
  const submit = () => ask("PATCH", userPath(user), { password: password.value });
  return dialog({ title: t("people.passwordOf", { name: user.name }), text: t("people.passwordNote"), content: field(t("password"), password), yes: t("save"), submit });
}

/** Some groups, or null for all. Having none ticked never means all. */
function scopeChoice(/** @type {Api.Group[]} */ groups, /** @type {string[]} */ chosen) {
  const all = h("input", { type: "checkbox", name: "all_groups", checked: chosen.length === 0 });
  const boxes = groups.map((group) => h("input", { type: "checkbox", name: "group", value: group.group_id, checked: chosen.includes(group.name) }));
  for (const box of boxes) box.addEventListener("click", () => (all.checked = false));
  all.addEventListener("click", () => boxes.forEach((box) => (box.checked = false)));

  const read = () => {
    const ticked = boxes.filter((box) => box.checked).map((box) => box.value);
    if (ticked.length === 0 && !all.checked) throw new Error(t("people.chooseGroups"));
    return all.checked ? null : ticked;
  };
  const element = h("fieldset", null, h("legend", null, t("groups")), option(all, t("allGroups")), boxes.map((box, place) => option(box, groups[place].name)));
  return { element, read };
}

/** Asks to which groups the role of a user is scoped. */
async function confine(/** @type {Api.User} */ user, /** @type {Api.Group[]} */ groups) {
  const scope = scopeChoice(groups, user.groups);
  const submit = () => {
    const ticked = scope.read();
    return ask("PATCH", userPath(user), { groups: ticked, all_groups: ticked === null });
  };
  const answer = await dialog({ title: t("groupsOf", { name: user.name }), text: t("groupsNote"), content: scope.element, yes: t("save"), submit });
  if (answer) await report(answer.withdrawal);
}

function loginOf(/** @type {Api.User} */ user) {
  if (user.provider) return user.provider;
  return user.second_factor ? t("passwordAndCode") : t("passwordOnly");
}

export const people = definePage("people", {
  topics: ["people"],
  async load() {
    const parts = await Promise.all([ask("GET", "/users"), ask("GET", "/tokens"), ask("GET", "/groups")]);
    return Object.assign({}, ...parts);
  },
  render({ users, tokens, groups }) {
    const name = h("input", { name: "user", required: true, maxlength: 100, autocomplete: "off" });
    const password = h("input", { name: "password", type: "password", required: true, minlength: 10, autocomplete: "new-password" });
    const role = roles("viewer");
    const token = h("input", { required: true, maxlength: 100, autocomplete: "off" });
    const tokenRole = roles("viewer");
    const days = h("input", { type: "number", min: 1, max: 366, value: 90, required: true });
    const scope = scopeChoice(groups, []);
    const show = async () => {
      const made = await ask("POST", "/tokens", { name: token.value, role: tokenRole.value, valid_days: Number(days.value) });
      await dialog({ title: token.value, text: t("tokenOnce"), content: copyable(made.token) });
    };
    return [
      pageTitle(t("people")),
      h("h2", null, t("users")),
      table(
        [
          { title: t("name"), main: true, sort: (user) => user.name, cell: (user) => h("span", { class: "name" }, user.name) },
          { title: t("role"), cell: (user) => (user.provider ? word("role", user.role) : roles(user.role, (event) => changeRole(user, event.target))) },
          { title: t("groups"), text: true, cell: (user) => user.groups.join(", ") || t("allGroups") },
          { title: t("logsInBy"), cell: loginOf },
          { title: t("sessions"), number: true, cell: (user) => user.sessions },
          { title: t("created"), cell: (user) => when(user.created_unix_ms) },
          { title: t("by"), cell: (user) => user.created_by },
          {
            title: "",
            cell: (user) =>
              h(
                "span",
                { class: "buttons" },
                (user.groups.length > 0 || (user.role !== "admin" && groups.length > 0)) && action(t("groups"), () => confine(user, groups)),
                !user.provider && user.name !== me.name && action(t("people.resetPassword"), () => resetPassword(user), { done: t("people.passwordSet") }),
                user.second_factor && user.name !== me.name && action(t("resetCode"), () => resetCode(user)),
                user.name !== me.name && action(t("remove"), () => remove(userPath(user), t("removeUser", { name: user.name }), t("removeUserNote", { name: user.name }))),
              ),
          },
        ],
        users,
        { label: t("users"), key: (user) => user.name },
      ),
      form(t("addUser"), [field(t("name"), name), field(t("password"), password), field(t("role"), role), groups.length > 0 && scope.element], () =>
        ask("POST", "/users", { name: name.value, password: password.value, role: role.value, groups: scope.read() }),
      ),
      h("h2", null, t("tokens")),
      tokens.length === 0 && h("p", { class: "quiet" }, t("noTokens")),
      tokens.length > 0 &&
        table(
          [
            { title: t("name"), main: true, cell: (one) => h("span", { class: "name" }, one.name) },
            { title: t("role"), cell: (one) => one.role },
            { title: t("expires"), cell: (one) => when(one.expires_unix_ms) },
            { title: t("by"), cell: (one) => one.created_by },
            { title: "", cell: (one) => action(t("remove"), () => remove(`/tokens/${encodeURIComponent(one.name)}`, t("removeUser", { name: one.name }), t("removeTokenNote", { name: one.name }))) },
          ],
          tokens,
          { label: t("tokens"), key: (one) => one.name },
        ),
      form(t("addToken"), [field(t("name"), token), field(t("role"), tokenRole), field(t("validDays"), days)], show),
    ];
  },
});

export const audit = definePage("audit", {
  topics: ["people", "jobs", "groups"],
  load: (parameters) => ask("GET", `/audit${toQuery(parameters)}`),
  render({ entries, has_more: hasMore }, parameters) {
    const { search } = parameters;
    const last = entries.at(-1)?.number;
    return [
      pageTitle(t("audit"), h("a", { class: "button", href: "/api/v1/audit?format=csv", download: "" }, "CSV")),
      h("form", { class: "filters", role: "search", onsubmit: (event) => event.preventDefault() }, searchBox(parameters, t("searchAudit"))),
      entries.length === 0 && h("p", { class: "quiet" }, search ? t("noRows") : t("noEntries")),
      entries.length > 0 &&
        table(
          [
            { title: t("when"), sort: (entry) => entry.number, cell: (entry) => h("time", { datetime: new Date(entry.unix_ms).toISOString() }, instant(entry.unix_ms)) },
            { title: t("who"), main: true, sort: actor, cell: actor },
            { title: t("action"), sort: (entry) => entry.action, cell: (entry) => entry.action },
            { title: t("object"), text: true, cell: (entry) => [prose(entry.object), changedValues(entry), entry.refused && h("span", { class: "next" }, badge("warn", t("refusedBecause", { why: entry.refused })))] },
            { title: t("from"), cell: (entry) => entry.from },
          ],
          entries,
          { label: t("audit"), key: (entry) => entry.number },
        ),
      hasMore && h("p", null, h("a", { href: address("audit", { before: last, search }) }, t("older"))),
    ];
  },
});
