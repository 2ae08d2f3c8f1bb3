// Calls to the coordinator, and its events. The API is documented in docs/reference/api.md.

import { t } from "./texts.js";
import "./texts/common.js";

let csrfToken = "";
let reading = {};

/** A call that was refused or got no answer; `message` and `hint` are for the person. */
export class Failure extends Error {
  constructor(status, { message, hint = "", code = "" }) {
    super(message);
    Object.assign(this, { status, hint, code });
  }
}

/** Called with each answer: since when its data may be old (milliseconds), or null; and when a person has looked at failed runs. */
export const watchers = { stale: (_since) => {}, loggedOut: () => {}, looked: () => {} };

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
  let answer;
  let json;
  try {
    answer = await fetch(`/api/v1${path}`, { method, headers, body: content, cache: "no-store" });
    // An answer that breaks off is no answer.
    json = parse(await answer.text());
  } catch {
    const onlyReads = method === "GET" || (method === "POST" && /\/(plan|preview)$/.test(path)) || Object(body).dry_run;
    throw new Failure(0, { message: t(onlyReads ? "noAnswer" : "outcomeUnknown") });
  }
  const since = answer.headers.get("x-outrider-stale-since");
  if (method === "GET") watchers.stale(since ? Number(since) : null);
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

/** Follows the coordinator's events, across changes of the leader. Gives what ends it. */
export function follow({ changed, job, connected }) {
  let source;
  let ended = false;
  let again;
  const open = () => {
    source = new EventSource("/api/v1/events");
    source.onopen = () => connected(true);
    source.addEventListener("changed", (event) => changed(JSON.parse(event.data).topics));
    source.addEventListener("job", (event) => job(JSON.parse(event.data)));
    const retry = () => {
      source.close();
      clearTimeout(again);
      if (!ended) again = setTimeout(open, 2000);
    };
    source.addEventListener("moved", retry);
    source.onerror = () => {
      connected(false);
      retry();
    };
  };
  open();
  return () => {
    ended = true;
    clearTimeout(again);
    source.close();
  };
}
