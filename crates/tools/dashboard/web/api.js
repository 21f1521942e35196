// Requests to the dashboard's server.

import { adjust, failure, note, redraw, route } from "./dom.js";

/** @typedef {{data?: any, error?: string, isDeleted?: boolean, due: number, used: number, took: number}} Remote */
/** @typedef {import("./dom.js").Child} Child */

export const FAST_MS = 1500;
export const SLOW_MS = 4000;
const RECONNECT_MS = 3000;
const PROBE_EVERY_MS = 2000;
const PROBE_MS_MAX = 8000;
const UNUSED_MS_MAX = 10_000;
/** A slow request is repeated only after this many times its duration. */
const REST_FACTOR = 5;
/** @type {Map<string, Remote>} */
const remotes = new Map();
/** @type {Map<string, {key: string, stop: AbortController, wanted: boolean}>} */
const streams = new Map();

/** Whether the cluster responds. A frozen one fails no request and ends no watch, so only a probe can tell. */
export const contact = {
  /** Why it does not. Everything on the page is then old. */
  error: "",
  /** When it last did. */
  seen: Date.now(),
  recoveries: 0,
  due: 0,
  /** @type {Promise<boolean> | undefined} */
  probe: undefined,
};

/** Asks the cluster now, unless a probe is under way. Returns whether it has responded. */
export function probe() {
  const signal = AbortSignal.timeout(PROBE_MS_MAX);
  const reason = (/** @type {unknown} */ error) => (signal.aborted ? `the cluster has not responded for ${PROBE_MS_MAX / 1000} s` : messageOf(error));
  // Every user may read discovery.
  contact.probe ??= request("/cluster/apis/apps", { signal }).then((response) => response.text()).then(() => "", reason).then((error) => {
    if (contact.error && !error) contact.recoveries += 1;
    Object.assign(contact, { error, seen: error ? contact.seen : Date.now(), due: Date.now() + PROBE_EVERY_MS, probe: undefined });
    return !error;
  });
  return contact.probe;
}

/** Exchanges the link's token for the session secret. Local storage belongs to one port, unlike a cookie. */
export async function signIn() {
  const { token } = route();
  if (!token) return;
  adjust({ token: "" });
  const response = await fetch("/session", { method: "POST", headers: { authorization: `Bearer ${token}` } });
  if (response.ok) localStorage.setItem("session", await response.text());
}

/**
 * Fails with the server's message, and the status as its `cause`, unless the response is a success.
 * @param {string} path
 * @param {{method?: string, body?: unknown, signal?: AbortSignal}} [options]
 */
export async function request(path, { method, body, signal } = {}) {
  const headers = { authorization: `Bearer ${localStorage.getItem("session")}` };
  const response = await fetch(path, { method, headers, signal, body: JSON.stringify(body) }).catch(() => {
    throw new Error("`coracle dashboard` does not answer. Is it still running?");
  });
  if (!response.ok) throw new Error(await response.text(), { cause: response.status });
  return response;
}

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/**
 * Returns the latest response for a path, and repeats the request for as long as a view asks for it. The data stays through an outage.
 * @param {string} path
 * @param {number} everyMs
 * @param {"json" | "text"} [format]
 * @returns {Remote}
 */
export function remote(path, everyMs, format = "json") {
  const now = Date.now();
  const entry = remotes.get(path) ?? { due: 0, used: now, took: 0 };
  remotes.set(path, entry);
  entry.used = now;
  if (entry.due <= now) void load(entry, path, everyMs, format);
  return entry;
}

/** @type {(entry: Remote, path: string, everyMs: number, format: "json" | "text") => Promise<void>} */
async function load(entry, path, everyMs, format) {
  const started = Date.now();
  entry.due = Infinity;
  try {
    const data = await (await request(path))[format]();
    const took = Date.now() - started;
    // One slow response is an outage. Two in a row are a slow request.
    const restMs = Math.max(everyMs, REST_FACTOR * Math.min(took, entry.took));
    Object.assign(entry, { data, error: undefined, isDeleted: false, took, due: Date.now() + restMs });
  } catch (error) {
    const status = error instanceof Error && error.cause;
    if (status === 403 || status === 404 || (await probe())) {
      const isDeleted = status === 404 && (entry.isDeleted || entry.data !== undefined);
      Object.assign(entry, { data: undefined, error: messageOf(error), isDeleted });
    }
    // An error may also be that of a cluster that is still starting.
    entry.due = Date.now() + (contact.error ? FAST_MS : Math.min(everyMs, SLOW_MS));
  }
  redraw();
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

/** Probes the cluster if that is due, and drops the responses that no view needs. Must follow the views, which mark theirs. */
export function maintain() {
  if (contact.due <= Date.now()) void probe();
  for (const [path, { used }] of remotes) if (Date.now() - used > UNUSED_MS_MAX) remotes.delete(path);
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
