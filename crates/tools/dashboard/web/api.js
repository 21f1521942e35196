// Requests to the dashboard's server.

import { adjust, failure, note, redraw, route } from "./dom.js";

/** @typedef {{data?: any, error?: string, due: number, used: number}} Remote */
/** @typedef {import("./dom.js").Child} Child */

export const FAST_MS = 1500;
export const SLOW_MS = 4000;
const RECONNECT_MS = 3000;
const UNUSED_MS_MAX = 10_000;
/** A slow request is repeated only after this many times its duration. */
const REST_FACTOR = 5;
/** @type {Map<string, Remote>} */
const remotes = new Map();
/** @type {Map<string, {key: string, stop: AbortController, wanted: boolean}>} */
const streams = new Map();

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

/** @type {(response: Remote, show: (data: any) => Child | Child[]) => Child | Child[]} */
export const loaded = ({ data, error }, show) => (data === undefined ? failure(error) || note("Loading…") : show(data));

/** @type {(what: string, subject: {resource: string, namespace: string, name: string}) => string} */
export const about = (what, { resource, namespace, name }) => `/${what}?${new URLSearchParams({ resource, namespace, name })}`;

/** @type {(path: string, body: unknown) => Promise<Response>} */
export const post = (path, body) => request(path, { method: "POST", body });

/**
 * Keeps a stream open for as long as each redraw asks for it with the same key.
 * @param {string} slot
 * @param {string} key
 * @param {(signal: AbortSignal) => unknown} start
 */
export function keep(slot, key, start) {
  const old = streams.get(slot);
  if (old?.key === key) {
    old.wanted = true;
    return;
  }
  old?.stop.abort();
  const stop = new AbortController();
  streams.set(slot, { key, stop, wanted: true });
  start(stop.signal);
}

/**
 * Closes the streams that no view has asked for since the last call.
 * @param {string[]} [spared] Slots that stay open regardless.
 */
export function closeUnwanted(spared = []) {
  for (const [slot, stream] of streams) {
    if (!stream.wanted && !spared.includes(slot) && streams.delete(slot)) stream.stop.abort();
    stream.wanted = false;
  }
}

/**
 * Passes on each line of a response, and repeats the request whenever it ends, until `signal` says to stop.
 * @param {string} path
 * @param {unknown} body
 * @param {AbortSignal} signal
 * @param {{line: (line: any) => void, error: (message: string) => void}} on The message is empty once a request succeeds.
 */
export async function readLines(path, body, signal, on) {
  while (!signal.aborted) {
    try {
      const response = await request(path, { method: "POST", body, signal });
      on.error("");
      for await (const line of jsonLines(response)) if (!signal.aborted) on.line(line);
    } catch (error) {
      if (!signal.aborted) on.error(messageOf(error));
    }
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
  }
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
