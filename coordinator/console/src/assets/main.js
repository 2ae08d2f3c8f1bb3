// The frame around the pages: who is logged in, which page is shown, and live changes.

import { ask, follow, refreshing, setCsrfToken, watchers } from "./api.js";
import { h, morph } from "./dom.js";
import { relative } from "./format.js";
import { alarms } from "./pages/alarms.js";
import { files } from "./pages/files.js";
import { groupForm } from "./pages/group-form.js";
import { group, groups } from "./pages/groups.js";
import { job, jobs } from "./pages/jobs.js";
import { account, comeBack, login } from "./pages/login.js";
import { overview } from "./pages/overview.js";
import { audit, people } from "./pages/people.js";
import { report } from "./pages/report.js";
import { restore } from "./pages/restore.js";
import { storage } from "./pages/storage.js";
import { vm, vms } from "./pages/vms.js";
import { failure, may, me, tick } from "./parts.js";
import { language, t } from "./texts.js";

// A page: load(parameters, query) gives data, render(data, ...) gives elements; topics are the changes that concern it.
const PAGES = [
  { path: "", title: "overview", page: overview, nav: "viewer" },
  { path: "vms", title: "vms", page: vms, nav: "viewer" },
  { path: "vms/:vm", title: "vms", page: vm },
  { path: "jobs", title: "jobs", page: jobs, nav: "viewer" },
  { path: "jobs/:job", title: "jobs", page: job },
  { path: "groups", title: "groups", page: groups, nav: "viewer" },
  { path: "groups/new", title: "newGroup", page: groupForm },
  { path: "groups/:group", title: "groups", page: group },
  { path: "groups/:group/edit", title: "groups", page: groupForm },
  { path: "storage", title: "storage", page: storage, nav: "viewer" },
  { path: "alarms", title: "alarms", page: alarms, nav: "viewer" },
  { path: "report", title: "report", page: report, nav: "viewer" },
  { path: "audit", title: "audit", page: audit, nav: "auditor" },
  { path: "people", title: "people", page: people, nav: "admin" },
  { path: "password", title: "account", page: account },
  { path: "restore/:vm", title: "restore", page: restore },
  { path: "files/:vm", title: "files", page: files },
];
/** Between two loads of a page that changes all the time. */
const PAUSE = 3000;

const app = document.getElementById("app");
let current = null;
let stopEvents = null;
let due = null;
let loadedAt = 0;
/** The name of the identity provider, if users can log in by one. */
let provider = null;

function place() {
  const [path, search] = location.hash.replace(/^#\/?/, "").split("?");
  const parts = path.split("/").filter(Boolean).map(decodeURIComponent);
  for (const entry of PAGES) {
    const wanted = entry.path.split("/").filter(Boolean);
    if (wanted.length !== parts.length) continue;
    const parameters = {};
    const fits = wanted.every((part, n) => (part.startsWith(":") ? (parameters[part.slice(1)] = parts[n]) : part === parts[n]));
    if (fits) return { entry, parameters, query: new URLSearchParams(search) };
  }
  return { entry: PAGES[0], parameters: {}, query: new URLSearchParams() };
}

function frame() {
  const links = PAGES.filter(({ nav }) => nav && may(nav)).map(({ path, title }) =>
    h("a", { href: `#/${path}`, "data-path": path }, t(title), ["alarms", "jobs"].includes(title) && h("span", { id: `count-${title}`, class: "count" })),
  );
  app.replaceChildren(
    h("a", { class: "skip", href: "#content", onclick: skip }, t("skip")),
    h(
      "header",
      null,
      h("a", { class: "brand", href: "#/" }, "Outrider"),
      h("nav", { "aria-label": "Outrider" }, links),
      h(
        "span",
        { class: "me" },
        h("a", { href: "#/password", title: `${t("account")} (${me.role})` }, me.name),
        h("button", { type: "button", class: "flat", onclick: logOut }, t("logOut")),
      ),
    ),
    h("div", { id: "state", role: "status" }),
    h("div", { id: "said", role: "status" }),
    h("main", { id: "content", tabindex: "-1" }, h("p", { class: "quiet" }, t("loading"))),
  );
}

function skip(event) {
  event.preventDefault();
  document.getElementById("content").focus();
}

async function logOut() {
  await ask("DELETE", "/session").catch(() => {});
  begin(null);
}

/** Shows the page that the address names. */
async function go() {
  // A reload that the previous page asked for would reset the forms of this one.
  clearTimeout(due);
  due = null;
  const { entry, parameters, query } = place();
  const moved = current?.hash !== location.hash;
  // A change of the filters keeps the form, so that typing in it is not interrupted.
  const filtering = current?.entry === entry && document.activeElement.closest("form.filters");
  current = { hash: location.hash, entry, parameters, query, data: null };
  for (const link of document.querySelectorAll("nav a")) {
    const open = link.dataset.path === entry.path.split("/")[0];
    if (open) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
    if (open) link.scrollIntoView({ block: "nearest", inline: "center" });
  }
  document.title = `${t(entry.title)} - Outrider`;
  if (moved) {
    for (const dialog of document.querySelectorAll("dialog")) dialog.dispatchEvent(new Event("cancel"));
    document.getElementById("said").replaceChildren();
    scrollTo(0, 0);
  }
  await load(!filtering);
}

async function load(anew = false) {
  const shown = current;
  loadedAt = Date.now();
  let content;
  try {
    shown.data = await shown.entry.page.load(shown.parameters, shown.query);
    if (shown !== current) return;
    content = shown.entry.page.render(shown.data, shown.parameters, shown.query);
  } catch (error) {
    if (shown !== current || error.status === 401) return;
    // A page that was shown stays: old data with a notice is worth more than a notice alone.
    if (shown.data && !anew) return;
    content = [h("h1", null, t(shown.entry.title)), failure(error), h("p", null, h("button", { type: "button", onclick: () => load(true) }, t("tryAgain")))];
  }
  draw(content, anew);
}

function draw(content, anew) {
  const main = document.getElementById("content");
  if (!main) return;
  const fresh = h("main", { id: "content", tabindex: "-1" }, content);
  if (anew) main.replaceWith(fresh);
  else morph(main, fresh);
}

/** Loads the page again soon, and not too often. */
function again() {
  if (due || document.hidden) return;
  const wait = Math.max(200, loadedAt + PAUSE - Date.now());
  due = setTimeout(() => {
    due = null;
    if (current) refreshing(load);
  }, wait);
}

function changed(topics) {
  const wanted = current?.entry.page.topics;
  if (wanted && (topics.includes("everything") || topics.some((topic) => wanted.includes(topic)))) again();
  if (topics.includes("everything") || topics.includes("alarms")) refreshing(countAlarms);
  if (topics.includes("everything") || topics.includes("failures")) countFailures();
}

function jobChanged(news) {
  const page = current?.entry.page;
  if (!page?.job || !current.data) return;
  if (page.job(current.data, news)) draw(page.render(current.data, current.parameters, current.query), false);
}

async function countAlarms() {
  const { alarms } = await ask("GET", "/alarms").catch(() => ({ alarms: [] }));
  showCount("alarms", alarms.length, t("alarms"));
}

/** Failed runs that this person has not looked at. */
async function countFailures() {
  const { failures } = await ask("GET", "/failures").catch(() => ({ failures: 0 }));
  showCount("jobs", failures, t("newFailures"));
}

function showCount(name, count, title) {
  const place = document.getElementById(`count-${name}`);
  if (!place) return;
  place.replaceChildren(count ? String(count) : "");
  place.title = title;
}

const states = { stale: null, connected: true };

function showState() {
  const text = !states.connected ? t("unreachable") : states.stale ? t("stale", { time: relative(states.stale) }) : null;
  document.getElementById("state")?.replaceChildren(...(text ? [h("p", { class: "notice warn" }, text)] : []));
}

/** Begins anew with this session, or without one. */
function begin(session, error) {
  stopEvents?.();
  stopEvents = null;
  current = null;
  setCsrfToken(session);
  if (!session) {
    app.replaceChildren(login(begin, provider, error));
    app.querySelector("input")?.focus();
    return;
  }
  Object.assign(me, { name: session.name, role: session.role });
  frame();
  stopEvents = follow({
    changed,
    job: jobChanged,
    connected: (connected) => {
      // The stream also ends with the session.
      if (!connected) ask("GET", "/session").then((found) => found.session || watchers.loggedOut(), () => {});
      states.connected = connected;
      showState();
    },
  });
  go();
}

watchers.stale = (since) => {
  if (states.stale === since) return;
  states.stale = since;
  showState();
};
watchers.looked = countFailures;
watchers.loggedOut = () => {
  if (current) begin(null);
};

document.documentElement.lang = language;
addEventListener("hashchange", () => current && go());
document.addEventListener("visibilitychange", () => !document.hidden && changed(["everything"]));
addEventListener("keydown", (event) => {
  const typing = event.target.closest?.("input, select, textarea, dialog");
  if (event.key !== "/" || typing || !current) return;
  event.preventDefault();
  const search = document.querySelector("input[type=search]");
  if (search) search.focus();
  else location.hash = "#/vms";
});
setInterval(() => {
  tick();
  showState();
}, 15000);

/** What the identity provider sent with the browser stays in no history. */
const sent = new URLSearchParams(location.search);
if (location.search) history.replaceState(null, "", `/${location.hash}`);

ask("GET", "/session").then(
  (found) => {
    provider = found.provider;
    if (found.session || !sent.has("state")) begin(found.session);
    else comeBack(sent).then(begin, (error) => begin(null, error));
  },
  (error) => app.replaceChildren(h("main", { class: "login" }, failure(error))),
);
