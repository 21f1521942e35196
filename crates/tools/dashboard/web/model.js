// Turns API objects into the rows that the views show. No IO.

/** @typedef {"good" | "busy" | "bad" | "idle"} Tone */
/** @typedef {{cpu: number, memory: number}} Amount Cores and bytes. */
/** @typedef {{status: string, tone: Tone} & Record<string, any>} Summary */
/** @typedef {Summary & {resource: string, uid: string, namespace: string, name: string, created: number, owner?: string}} Row */

/** @type {Record<string, number>} */
const SUFFIXES = {
  n: 1e-9, u: 1e-6, m: 1e-3, k: 1e3, M: 1e6, G: 1e9, T: 1e12, P: 1e15, E: 1e18,
  Ki: 2 ** 10, Mi: 2 ** 20, Gi: 2 ** 30, Ti: 2 ** 40, Pi: 2 ** 50, Ei: 2 ** 60,
};
const STARTING = ["Pending", "ContainerCreating", "PodInitializing"];
const METADATA = "metadata.{uid,name,namespace,creationTimestamp,deletionTimestamp,generation,ownerReferences.uid}";
const CONDITIONS = "status.conditions.{type,status,reason}";
const CONTAINER_STATUS = "{ready,restartCount,state.waiting.reason,state.terminated.reason,state.terminated.exitCode}";
/** A pod counts as waiting for this long after it was last ready or was created, and then as failing. */
const WAITING_MS_MAX = 120_000;
const WORKLOAD = ["spec.{replicas,paused,updateStrategy,template.spec.containers.image}", "status"];

export const WORKLOADS = ["deployments.apps", "statefulsets.apps", "daemonsets.apps", "jobs.batch", "cronjobs.batch"];

/**
 * The resources that are always watched, with the fields that their summaries read.
 * @type {Record<string, {fields: string[], summarize: (object: any) => Summary}>}
 */
export const KINDS = {
  nodes: { fields: ["metadata.labels", "spec.unschedulable", "status.{allocatable,nodeInfo.bootID}", CONDITIONS], summarize: node },
  pods: {
    fields: [
      "spec.{nodeName,overhead,resources.requests,containers.name,containers.resources.requests}",
      "spec.initContainers.{name,restartPolicy,resources.requests}",
      "spec.volumes.{persistentVolumeClaim.claimName,configMap.name,secret.secretName}",
      "status.{phase,reason,conditions.lastTransitionTime}",
      "failingUntil",
      CONDITIONS,
      `status.containerStatuses.${CONTAINER_STATUS}`,
      `status.initContainerStatuses.${CONTAINER_STATUS}`,
    ],
    summarize: pod,
  },
  "deployments.apps": { fields: WORKLOAD, summarize: replicated },
  "statefulsets.apps": { fields: WORKLOAD, summarize: replicated },
  "daemonsets.apps": { fields: WORKLOAD, summarize: replicated },
  "replicasets.apps": { fields: WORKLOAD, summarize: replicated },
  "jobs.batch": { fields: ["spec.{completions,suspend,template.spec.containers.image}", "status"], summarize: job },
  "cronjobs.batch": { fields: ["spec.{schedule,suspend,jobTemplate.spec.template.spec.containers.image}"], summarize: cronJob },
  events: { fields: ["{type,reason,message,count,series,lastTimestamp,eventTime,involvedObject}"], summarize: event },
  namespaces: { fields: [], summarize: () => ({ status: "Active", tone: "good" }) },
};

/**
 * Returns the tree of the fields that the server is to send.
 * @param {string} resource
 */
export function fieldsOf(resource) {
  const tree = {};
  for (const pattern of [METADATA, ...(KINDS[resource]?.fields ?? [])]) {
    const [prefix, choices = ""] = pattern.split(/[{}]/);
    for (const choice of choices.split(",")) {
      const path = (prefix + choice).split(".");
      path.reduce((/** @type {any} */ at, name, index) => (at[name] ??= index === path.length - 1 || {}), tree);
    }
  }
  return tree;
}

/**
 * @param {string} resource
 * @param {any} object
 * @returns {Row}
 */
export function toRow(resource, object) {
  const { uid, name, namespace = "", creationTimestamp, deletionTimestamp, ownerReferences } = object.metadata;
  /** @type {Summary} */
  const summary = (!object.cells && KINDS[resource]?.summarize({ spec: {}, status: {}, ...object })) || { status: "", tone: "idle", cells: object.cells };
  if (deletionTimestamp) Object.assign(summary, { status: "Terminating", tone: "busy" });
  const identity = { resource, uid, name, namespace, created: Date.parse(creationTimestamp), owner: ownerReferences?.[0]?.uid };
  return Object.assign(identity, summary);
}

/** @type {(pod: Row, now: number) => Row} */
export function withTime(pod, now) {
  if (now < pod.failingUntil && ["Running", "NotReady"].includes(pod.status)) return { ...pod, status: "Restarting", tone: "bad" };
  const isWaiting = STARTING.includes(pod.status) || pod.status === "NotReady";
  return isWaiting && now - (pod.unready || pod.created) > WAITING_MS_MAX ? { ...pod, tone: "bad" } : pod;
}

/**
 * Whether a pod is too young to be expected to work, and has not failed yet.
 * @type {(pod: Row, now: number) => boolean}
 */
export const isStarting = (pod, now) => now - pod.created < WAITING_MS_MAX && pod.tone !== "bad" && pod.restarts === 0;

/**
 * A workload fails if one of its pods does. Pods that have ended do not count: they were replaced, or its status says so.
 * @type {(workload: Row, pods: Row[]) => Row}
 */
export function withPods(workload, pods) {
  const failing = workload.tone !== "bad" && pods.find((pod) => pod.tone === "bad" && !pod.finished);
  return failing ? { ...workload, status: failing.status, tone: "bad" } : workload;
}

/**
 * Returns one node of each machine. Nodes with the same boot ID share one, and each reports all of it.
 * @type {(nodes: Row[]) => Row[]}
 */
export const machines = (nodes) => [...new Map(nodes.toSorted((a, b) => Number(b.tone === "bad") - Number(a.tone === "bad")).map((one) => [one.machine || one.uid, one])).values()];

/** @type {(object: any, type: string, status?: string) => any} */
const condition = (object, type, status = "True") =>
  object.status.conditions?.find((/** @type {any} */ one) => one.type === type && one.status === status);

/** @type {(template: any) => string} */
const images = (template) => (template?.spec?.containers ?? []).map((/** @type {any} */ one) => one.image).join(", ");

/** @type {(object: any) => Summary} */
function node(object) {
  const pressure = ["MemoryPressure", "DiskPressure", "PIDPressure"].find((type) => condition(object, type));
  const status = condition(object, "Ready") ? (pressure ?? (object.spec.unschedulable ? "Cordoned" : "Ready")) : "NotReady";
  return {
    status,
    tone: status === "Ready" ? "good" : status === "Cordoned" ? "busy" : "bad",
    machine: object.status.nodeInfo?.bootID,
    zone: object.metadata.labels?.["topology.kubernetes.io/zone"] ?? "",
    allocatable: { ...amount(object.status.allocatable), pods: quantity(object.status.allocatable?.pods) },
  };
}

/** @type {(object: any) => Summary} */
function pod(object) {
  const { spec, status: state } = object;
  /** @type {any[]} */
  const all = [...(state.initContainerStatuses ?? []), ...(state.containerStatuses ?? [])];
  const reasons = all.map(({ state }) => state?.waiting?.reason ?? (state?.terminated?.exitCode && state.terminated.reason));
  const reason = state.reason ?? reasons.find((one) => one) ?? condition(object, "PodScheduled", "False")?.reason;
  const running = condition(object, "Ready") ? "Running" : "NotReady";
  const status = state.phase === "Succeeded" ? "Completed" : (reason ?? (state.phase === "Running" ? running : state.phase));
  const isBusy = STARTING.includes(status) || status === "NotReady" || status === "SchedulingGated";
  const isFinished = state.phase === "Succeeded" || state.phase === "Failed";
  const names = (/** @type {any[]} */ list = []) => list.map((one) => one.name);
  return {
    status,
    tone: status === "Running" ? "good" : status === "Completed" ? "idle" : isBusy ? "busy" : "bad",
    node: spec.nodeName ?? "",
    restarts: all.reduce((count, one) => count + (one.restartCount ?? 0), 0),
    failingUntil: Date.parse(object.failingUntil),
    unready: Date.parse(condition(object, "Ready", "False")?.lastTransitionTime),
    finished: isFinished,
    containers: [...names(spec.containers), ...names(spec.initContainers), ...names(spec.ephemeralContainers)],
    mounts: (spec.volumes ?? []).flatMap((/** @type {any} */ volume) => sourceOf(volume)?.join("/") ?? []),
    requested: isFinished ? amount() : requests(spec),
  };
}

/**
 * Returns the kind and name of the object that a volume comes from.
 * @type {(volume: any) => string[] | undefined}
 */
export const sourceOf = ({ persistentVolumeClaim, configMap, secret }) =>
  [["PersistentVolumeClaim", persistentVolumeClaim?.claimName], ["ConfigMap", configMap?.name], ["Secret", secret?.secretName]].find(([, name]) => name);

/**
 * Sidecars add to a pod's requests. Other init containers run alone, beside the sidecars before them.
 * @type {(spec: any) => Amount}
 */
function requests(spec) {
  const of = (/** @type {string} */ name) => {
    const own = (/** @type {any} */ holder) => quantity(holder.resources?.requests?.[name]);
    let [running, peak] = [0, 0];
    for (const container of spec.initContainers ?? []) {
      peak = Math.max(peak, running + own(container));
      if (container.restartPolicy === "Always") running += own(container);
    }
    for (const container of spec.containers ?? []) running += own(container);
    return (own(spec) || Math.max(running, peak)) + quantity(spec.overhead?.[name]);
  };
  return { cpu: of("cpu"), memory: of("memory") };
}

/** @type {(object: any) => Summary} */
function replicated(object) {
  const { spec, status: state, metadata } = object;
  const desired = spec.replicas ?? state.desiredNumberScheduled ?? 0;
  const total = state.replicas ?? state.currentNumberScheduled ?? 0;
  const ready = state.readyReplicas ?? state.numberReady ?? 0;
  // A ReplicaSet has one version, and with OnDelete or a partition old pods are meant to stay.
  const strategy = spec.updateStrategy;
  const rolls = strategy ? strategy.type !== "OnDelete" && !strategy.rollingUpdate?.partition : condition(object, "Progressing");
  const old = rolls ? Math.max(0, total - (state.updatedReplicas ?? state.updatedNumberScheduled ?? 0)) : 0;
  /** @type {[unknown, string, Tone][]} */
  const cases = [
    [spec.paused, "Paused", "idle"],
    [condition(object, "Progressing", "False") ?? condition(object, "ReplicaFailure"), "Stuck", "bad"],
    [old > 0 || (state.observedGeneration ?? 0) < metadata.generation, "Rolling out", "busy"],
    [total !== desired, "Scaling", "busy"],
    [ready < desired, "Not ready", "busy"],
    [desired === 0, "No replicas", "idle"],
  ];
  const [, status, tone] = cases.find(([applies]) => applies) ?? [true, "Ready", "good"];
  return { status, tone, desired, ready, old, images: images(spec.template) };
}

/** @type {(object: any) => Summary} */
function job(object) {
  const status = ["Failed", "Complete", "Suspended"].find((type) => condition(object, type)) ?? "Running";
  const tone = status === "Failed" ? "bad" : status === "Running" ? "good" : "idle";
  return { status, tone, desired: object.spec.completions ?? 1, ready: object.status.succeeded ?? 0, images: images(object.spec.template) };
}

/** @type {(object: any) => Summary} */
function cronJob({ spec }) {
  return { status: spec.suspend ? "Suspended" : spec.schedule, tone: "idle", images: images(spec.jobTemplate?.spec?.template) };
}

/** @type {(object: any) => Summary} */
function event(object) {
  const { type, reason = "", message = "", series, involvedObject = {} } = object;
  const seen = Date.parse(series?.lastObservedTime ?? object.lastTimestamp ?? object.eventTime ?? object.metadata.creationTimestamp);
  const count = series?.count ?? object.count ?? 1;
  return { status: reason, tone: type === "Warning" ? "bad" : "idle", message, seen, count, about: involvedObject };
}

/** @param {string} [text] A quantity, such as `250m` or `1Gi`. */
export function quantity(text = "0") {
  const [, number, suffix] = /^(.*?)([a-zA-Z]*)$/.exec(text) ?? [];
  return Number(number) * (SUFFIXES[suffix] ?? 1) || 0;
}

/** @type {(list?: Record<string, string>) => Amount} */
export const amount = (list) => ({ cpu: quantity(list?.cpu), memory: quantity(list?.memory) });

/** @type {(amounts: Amount[]) => Amount} */
export const sum = (amounts) =>
  amounts.reduce((total, one) => ({ cpu: total.cpu + one.cpu, memory: total.memory + one.memory }), { cpu: 0, memory: 0 });

/** @type {(number: number) => string} */
export const count = (number) => number.toLocaleString("en");

/** @type {(number: number) => string} */
const rounded = (number) => count(Number(number.toFixed(number < 10 ? 1 : 0)));

export const FORMATS = {
  cpu: (/** @type {number} */ cores) => (cores > 0 && cores < 1 ? `${rounded(cores * 1000)}m` : rounded(cores)),
  memory(/** @type {number} */ bytes) {
    const unit = ["Pi", "Ti", "Gi", "Mi", "Ki"].find((unit) => bytes >= SUFFIXES[unit]);
    return unit ? `${rounded(bytes / SUFFIXES[unit])} ${unit}B` : rounded(bytes);
  },
};

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, ms / 1000);
  /** @type {[number, string][]} */
  const units = [[86400, "d"], [3600, "h"], [60, "m"]];
  const [size, unit] = units.find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return Number.isNaN(seconds) ? "" : `${Math.floor(seconds / size)}${unit}`;
}

/** @param {string | undefined} time */
export const ago = (time) => (time ? `${duration(Date.now() - Date.parse(time))} ago` : "");

/**
 * Returns what a cell is sorted by: the number that it stands for, or else its text.
 * @param {string} heading
 * @param {string} text
 */
export function sortKey(heading, text) {
  /** @type {Record<string, number>} */
  const seconds = { s: 1, m: 60, h: 3600, d: 86400, y: 365 * 86400 };
  // `5m` is minutes or a quantity, as the column says.
  if (/^(\d+[smhdy])+$/.test(text) && (/age|last|seen|duration|expir/i.test(heading) || !/^\d+m$/.test(text))) {
    return [...text.matchAll(/(\d+)(\w)/g)].reduce((total, [, number, unit]) => total + Number(number) * seconds[unit], 0);
  }
  return /^-?\d+(\.\d+)?([numk]|[KMGTPE]i?)?$/.test(text) ? quantity(text) : text;
}

/**
 * Returns a label selector as the API takes it in a query.
 * @param {any} selector A map of labels, or an object with `matchLabels` and `matchExpressions`.
 */
export function selectorText(selector) {
  /** @type {any[]} */
  const expressions = Array.isArray(selector?.matchExpressions) ? selector.matchExpressions : [];
  const labels = selector?.matchLabels ?? (expressions.length > 0 ? {} : selector) ?? {};
  const term = (/** @type {any} */ { key, operator, values }) =>
    operator === "Exists" ? key : operator === "DoesNotExist" ? `!${key}` : `${key} ${String(operator).toLowerCase()} (${values})`;
  return [...Object.entries(labels).map(([key, value]) => `${key}=${value}`), ...expressions.map(term)].join(",");
}
