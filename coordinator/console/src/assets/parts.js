// What several pages are made of.

import { ask } from "./api.js";
import { h } from "./dom.js";
import { bytes, duration, exact, moment, relative } from "./format.js";
import { t, word } from "./texts.js";

/** Each role includes those before it. */
export const LADDER = ["viewer", "auditor", "operator", "restore-operator", "admin"];

/** Who is logged in. */
export const me = { name: "", role: "viewer" };

/** Whether the role of the current user includes this one. */
export function may(role) {
  return LADDER.indexOf(me.role) >= LADDER.indexOf(role);
}

// One colour means one thing, and a sign says the same without colour.
const SEVERITY = { ok: "good", info: "plain", warning: "warn", critical: "bad" };
const SIGNS = { bad: "✕", warn: "!", good: "✓", busy: "→", plain: "·" };

/** The colour of a virtual machine, or of all. The coordinator decides; one of an older release does not say. */
export function severity({ condition, condition_severity: level }) {
  return SEVERITY[level] ?? (condition === "protected" ? "good" : "warn");
}

/** A sentence of the coordinator, with commands between backquotes. */
export function prose(text) {
  return text.split("`").map((part, n) => (n % 2 ? h("code", null, part) : part));
}

/** A word with its sign and colour. */
export function badge(level, text) {
  return h("span", { class: `badge ${level}` }, h("span", { class: "sign", "aria-hidden": "true" }, SIGNS[level]), text);
}

export function condition(vm) {
  return badge(severity(vm), word("condition", vm.condition));
}

/** A time that stays relative while the page is open. */
export function when(at) {
  if (!at) return h("span", { class: "quiet" }, t("never"));
  return h("time", { "data-at": at, datetime: new Date(at).toISOString(), title: exact(at) }, relative(at));
}

export function tick() {
  for (const time of document.querySelectorAll("time[data-at]")) time.textContent = relative(Number(time.dataset.at));
}

function copier(text) {
  return async (event) => {
    const button = event.currentTarget;
    await navigator.clipboard.writeText(text);
    button.dataset.copied = t("copied");
    setTimeout(() => delete button.dataset.copied, 1500);
  };
}

/** A short id that a click copies whole. */
export function id(text) {
  return h("button", { type: "button", class: "id", title: `${t("copyId")}: ${text}`, onclick: copier(text) }, text.split("/").pop().slice(0, 8));
}

export function vmPage(vm) {
  return `#/vms/${encodeURIComponent(vm)}`;
}

export function vmName(vm, name) {
  return h("a", { href: vmPage(vm), class: "name" }, name);
}

/** A recovery point in a list to choose from. */
export function pointOption(point, chosen) {
  const parts = [moment(point.taken_unix_ms), relative(point.taken_unix_ms), point.damage && t("damaged"), point.suspicion && t("suspect")];
  return h("option", { value: point.point_id, selected: point.point_id === chosen }, parts.filter(Boolean).join(" · "));
}

/** Beside each VM that has something to restore. */
export function restoreLink(vm, point) {
  if (!may("restore-operator")) return null;
  const query = point ? `?point=${encodeURIComponent(point)}` : "";
  return h("a", { class: "button", href: `#/restore/${encodeURIComponent(vm)}${query}` }, t("restore"));
}

/** Beside each recovery point: the files in it. */
export function filesLink(vm, point) {
  if (!may("restore-operator")) return null;
  const query = point ? `?point=${encodeURIComponent(point)}` : "";
  return h("a", { class: "button", href: `#/files/${encodeURIComponent(vm)}${query}` }, t("files"));
}

/** A button that makes a call, and says what came of it, unless `run` gives false. */
export function action(text, run, { kind = "", done } = {}) {
  const click = async (event) => {
    const button = event.currentTarget;
    button.disabled = true;
    try {
      const answer = await run();
      if (done && answer !== false) say(typeof done === "function" ? done(answer) : done);
    } catch (failure) {
      say(failure);
    } finally {
      button.disabled = false;
    }
  };
  return h("button", { type: "button", class: kind, onclick: click }, text);
}

export function backUp(vm) {
  if (!may("operator")) return null;
  return action(t("backUp"), () => ask("POST", "/backups", { vm }), { done: t("backUpStarted") });
}

/** Shows a sentence or a failure until it is closed. */
export function say(what) {
  const box = document.getElementById("said");
  const close = h("button", { type: "button", class: "flat", onclick: () => box.replaceChildren() }, t("close"));
  const text = what instanceof Error ? failure(what) : h("p", null, what);
  box.replaceChildren(h("div", { class: what instanceof Error ? "notice bad" : "notice" }, text, close));
}

/** What is wrong, in one line. The whole of it, and what to do (`next`), fold out; `actions` are buttons beside it. */
export function problem({ level = null, what, next = "", actions = null, open = false }) {
  const line = h("summary", null, level ? badge(level, prose(what)) : prose(what));
  return h("div", { class: "problem" }, h("details", { open }, line, next && h("p", { class: "quiet" }, prose(next))), h("span", { class: "buttons" }, actions));
}

/** A call that failed. */
export function failure(error, { open = true } = {}) {
  const what = error.message === "unreachable" ? t("unreachable") : error.message;
  return h("div", { role: "alert" }, problem({ level: "bad", what, next: error.hint, open }));
}

/** The heading of a page, with its buttons. */
export function pageTitle(title, ...buttons) {
  return h("div", { class: "title" }, h("h1", null, title), h("span", { class: "buttons" }, buttons));
}

/** A framed part of a page. */
export function card(title, ...content) {
  return h("section", { class: "card" }, title && h("h2", null, title), content);
}

/** Pairs of a title and a value; false leaves one out. */
export function facts(pairs) {
  return h("dl", null, pairs.filter(Boolean).map(([title, value]) => h("div", null, h("dt", null, title), h("dd", null, value))));
}

/** A line to paste elsewhere, with a button that copies it. */
export function copyable(text) {
  return h("div", { class: "copyable" }, h("pre", null, text), h("button", { type: "button", onclick: copier(text) }, t("copy")));
}

/** A check box or radio button with its text, and a line that explains it. */
export function option(input, text, hint = null) {
  return h("label", { class: "option" }, input, h("span", null, text, hint && h("small", { class: "quiet next" }, hint)));
}

/** Options that are rarely needed. */
export function folded(title, ...content) {
  return h("details", { class: "folded" }, h("summary", null, title), h("div", { class: "more" }, content));
}

/** A page or a part without content: what that means and what to do first. */
export function empty(title, text, ...content) {
  return h("div", { class: "empty" }, h("h2", null, title), text && h("p", null, text), content);
}

/** The periods of which a group keeps recovery points, the shortest first. */
export const PERIODS = ["last", "hourly", "daily", "weekly", "monthly", "quarterly", "yearly", "cycles"];

/** A labelled input or select. */
export function field(label, input) {
  return h("label", { class: "field" }, h("span", null, label), input);
}

// Rates come from two looks at the same job.
const looks = new Map();
/** Number of rates that are kept for the chart of a job. */
const RATES = 120;

/** Bytes a second of a running job, from its last two looks; null while there is only one. */
function rate(job) {
  const now = Date.now();
  const read = job.stats?.read_bytes ?? 0;
  const last = looks.get(job.job_id);
  if (!last || read < last.read) {
    looks.set(job.job_id, { at: now, read, rate: null, rates: [] });
    return null;
  }
  if (now - last.at > 900 && read > last.read) {
    const fresh = ((read - last.read) * 1000) / (now - last.at);
    const smooth = last.rate === null ? fresh : last.rate * 0.6 + fresh * 0.4;
    looks.set(job.job_id, { at: now, read, rate: smooth, rates: [...last.rates, fresh].slice(-RATES) });
    return smooth;
  }
  return last.rate;
}

/** The latest rates of a running job, bytes a second, oldest first. */
export function ratesOf(job) {
  rate(job);
  return looks.get(job.job_id).rates;
}

export function isOpen(job) {
  return job.ended_unix_ms === 0;
}

/** How a job is doing, in a word. */
export function jobState(job) {
  if (isOpen(job)) return badge(job.state === "pending" ? "plain" : "busy", word("state", job.state));
  const good = job.state === "completed";
  const level = good ? "good" : job.state.startsWith("completed") ? "warn" : job.state === "cancelled" ? "plain" : "bad";
  return badge(level, word("state", job.state));
}

/** The progress of a running job with its rate and the time left; else why it waits or failed. */
export function jobProgress(job) {
  if (!isOpen(job)) looks.delete(job.job_id);
  if (!isOpen(job) || !job.total_bytes) return job.reason ? h("span", { class: "quiet" }, prose(job.reason)) : null;
  const read = Math.min(job.stats?.read_bytes ?? 0, job.total_bytes);
  const speed = rate(job);
  const left = speed ? duration(((job.total_bytes - read) / speed) * 1000) : null;
  const percent = Math.floor((read / job.total_bytes) * 100);
  return h(
    "span",
    { class: "progress" },
    h("progress", { max: 100, value: percent, "aria-label": t("progress") }),
    h("span", null, [`${percent} %`, speed && t("rate", { bytes: bytes(speed) }), left && t("left", { time: left })].filter(Boolean).join(" · ")),
  );
}
