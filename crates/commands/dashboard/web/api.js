// Requests to the dashboard's server.

import { adjust, redraw, route } from "./dom.js";

/** @typedef {{data?: any, error?: string, due: number, used: number}} Remote */

const UNUSED_MS_MAX = 10_000;
/** A slow request is repeated only after this many times its duration. */
const REST_FACTOR = 5;
/** @type {Map<string, Remote>} */
const remotes = new Map();

/** Exchanges the link's token for the session secret. Local storage belongs to one port, unlike a cookie. */
export async function signIn() {
  const { token } = route();
  if (!token) return;
  adjust({ token: "" });
  const response = await fetch("/session", { method: "POST", headers: { authorization: `Bearer ${token}` } });
  if (response.ok) localStorage.setItem("session", await response.text());
}

/**
 * Fails with the server's message unless the response is a success.
 * @param {string} path
 * @param {{method?: string, body?: unknown, signal?: AbortSignal}} [options]
 */
export async function request(path, { method, body, signal } = {}) {
  const headers = { authorization: `Bearer ${localStorage.getItem("session")}` };
  const response = await fetch(path, { method, headers, signal, body: JSON.stringify(body) }).catch(() => {
    throw new Error("`coracle dashboard` does not answer. Is it still running?");
  });
  if (!response.ok) throw new Error(await response.text());
  return response;
}

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/**
 * Returns the latest response for a path, and repeats the request for as long as a view asks for it.
 * @param {string} path
 * @param {number} everyMs
 * @param {"json" | "text"} [format]
 * @returns {Remote}
 */
export function remote(path, everyMs, format = "json") {
  const now = Date.now();
  for (const [key, { used }] of remotes) if (now - used > UNUSED_MS_MAX && key !== path) remotes.delete(key);
  const entry = remotes.get(path) ?? { due: 0, used: now };
  remotes.set(path, entry);
  entry.used = now;
  if (entry.due <= now) {
    entry.due = Infinity;
    request(path)
      .then((response) => response[format]())
      .then((data) => ({ data, error: undefined }), (error) => ({ data: undefined, error: messageOf(error) }))
      .then((result) => {
        Object.assign(entry, result, { due: Date.now() + Math.max(everyMs, REST_FACTOR * (Date.now() - now)) });
        redraw();
      });
  }
  return entry;
}

/** Makes the views load their data again, after a change. */
export function refresh() {
  for (const entry of remotes.values()) if (entry.due !== Infinity) entry.due = 0;
  redraw();
}

/**
 * Yields each line of a response as JSON.
 * @param {Response} response
 * @returns {AsyncGenerator<any>}
 */
export async function* jsonLines(response) {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  while (reader) {
    const { value, done } = await reader.read();
    if (done) return;
    const lines = (rest + value).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) yield JSON.parse(line);
  }
}
