// Calls to the coordinator, and its events. The API is documented in docs/reference/api.md.

import { contact, deadline, noteAnswer } from "./contact.js";
import { t } from "./texts.js";
import "./texts/common.js";

/** A stream that is silent for this long is opened again. The leader sends an event each second. */
const REOPEN_AFTER = 6000;
const RETRY_PAUSE = 2000;
/** Any coordinator answers these from its own state, so their answers do not show that there is a leader. */
const ANSWERED_BY_ANY = new Set(["/session", "/alarms", "/status", "/coordinators"]);

let csrfToken = "";
let reading = {};

/** A call that was refused or got no answer; `message` and `hint` are for the person. */
export class Failure extends Error {
  constructor(status, /** @type {Partial<Api.ErrorDetails>} */ { message, hint = "", code = "", remedies = [], option = "", harm = "" }) {
    super(message);
    Object.assign(this, { status, hint, code, remedies, option, harm });
  }
}

/** Called when the session has ended, and when a person has looked at failed runs. */
export const watchers = { loggedOut: () => {}, looked: () => {} };

/** Keeps the session's CSRF token, which every change must carry. */
export function setCsrfToken(session) {
  csrfToken = session?.proof ?? "";
}

/** Runs `load` after an event. The calls that it starts at once may share their answers with other open pages. */
export function refreshing(load) {
  reading = { "x-outrider-refresh": "1" };
  try {
    return load();
  } finally {
    reading = {};
  }
}

/**
 * Makes a call and gives its JSON.
 * @template {string} Method
 * @template {string} Path
 * @param {Method} method
 * @param {Path} path
 * @param {Api.Call<`${Method} ${Path}`>["request"]} [body]
 * @returns {Promise<Api.OneOf<Api.Call<`${Method} ${Path}`>["answer"]>>}
 */
export async function ask(method, path, body) {
  const headers = method === "GET" ? reading : { "content-type": "application/json", "x-outrider-proof": csrfToken };
  const content = method === "GET" ? undefined : JSON.stringify(body ?? {});
  const onlyReads = method === "GET" || (method === "POST" && /\/(plan|preview)$/.test(path)) || Object(body).dry_run;
  const abort = new AbortController();
  const exchange = async () => {
    const response = await fetch(`/api/v1${path}`, { method, headers, body: content, cache: "no-store", signal: abort.signal });
    // An answer that breaks off is no answer.
    return { answer: response, json: parse(await response.text()) };
  };
  const { answer, json } = await deadline(exchange(), method === "GET").catch(() => {
    // A change is left to finish: closing its request could stop it halfway.
    if (onlyReads) abort.abort();
    throw new Failure(0, { message: t(onlyReads ? "noAnswer" : "outcomeUnknown") });
  });

  const staleSince = Number(answer.headers.get("x-outrider-stale-since"));
  noteAnswer({ staleSince, isFromLeader: method === "GET" && answer.ok && !ANSWERED_BY_ANY.has(path) });
  if (answer.ok) return json;
  if (answer.status === 401 && path !== "/session") watchers.loggedOut();
  throw new Failure(answer.status, json.error ?? { message: `${answer.status} ${answer.statusText}` });
}

/** Some answers are empty, and the errors of a proxy are not JSON. */
function parse(text) {
  try {
    return JSON.parse(text);
  } catch {
    return {};
  }
}

/** The query of these values, without empty ones. @returns {"" | `?${string}`} */
export function query(values) {
  const filled = Object.entries(values).filter(([, value]) => value !== "" && value !== undefined && value !== 0);
  return filled.length ? `?${new URLSearchParams(filled)}` : "";
}

/** The stream of events also ends with the session. An answer shows, too, that the coordinator still runs. */
async function checkSession() {
  const found = await ask("GET", "/session").catch(() => null);
  if (found && !found.session) watchers.loggedOut();
}

/** Follows the coordinator's events, across changes of the leader and streams that hang. Gives what ends it. */
export function follow({ changed, job }) {
  let source;
  let timer;
  const reopenIn = (delay) => {
    clearTimeout(timer);
    timer = setTimeout(() => {
      checkSession();
      open();
    }, delay);
  };
  const listen = (name, handle) =>
    source.addEventListener(name, (event) => {
      reopenIn(REOPEN_AFTER);
      contact.answeredAt = Date.now();
      contact.isBroken = false;
      handle(JSON.parse(event.data));
    });
  const retry = () => {
    source.close();
    reopenIn(RETRY_PAUSE);
  };

  const open = () => {
    source?.close();
    source = new EventSource("/api/v1/events");
    reopenIn(REOPEN_AFTER);
    listen("changed", ({ topics }) => changed(topics));
    listen("job", job);
    listen("moved", retry);
    listen("current", () => {
      if (contact.staleSince) changed(["everything"]);
      contact.confirmedAt = Date.now();
    });
    source.onerror = () => {
      contact.isBroken = true;
      checkSession();
      retry();
    };
  };

  Object.assign(contact, { isFollowing: true, isBroken: false, confirmedAt: Date.now() });
  open();
  return () => {
    contact.isFollowing = false;
    clearTimeout(timer);
    source.close();
  };
}
