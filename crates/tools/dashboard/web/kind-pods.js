// The pages of pods and workloads.

import { badge, chips, facts, grid, h, pairs, section } from "./dom.js";
import { nameLink } from "./lists.js";
import { ago, selectorText, sourceOf } from "./model.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {import("./detail.js").Subject} Subject */

/** @type {(ended: any) => string} */
const ending = (ended) => ended && `${ended.reason ?? "Ended"}, exit code ${ended.exitCode}, ${ago(ended.finishedAt)}`;

/** @type {(status: any) => Child} */
function state({ state = {}, ready }) {
  if (state.running) return badge(ready ? { status: "Ready", tone: "good" } : { status: "Running, not ready", tone: "busy" });
  if (state.terminated) return badge({ status: state.terminated.reason ?? "Ended", tone: state.terminated.exitCode ? "bad" : "idle" });
  const reason = state.waiting?.reason ?? "Waiting";
  return badge({ status: reason, tone: ["Waiting", "ContainerCreating", "PodInitializing"].includes(reason) ? "busy" : "bad" });
}

/** @type {(probe: any) => string} */
function probe(probe) {
  if (!probe) return "";
  const { httpGet, tcpSocket, grpc, exec, periodSeconds, failureThreshold } = probe;
  const how = httpGet ? `GET :${httpGet.port}${httpGet.path}` : tcpSocket ? `TCP :${tcpSocket.port}` : grpc ? `gRPC :${grpc.port}` : exec?.command?.join(" ");
  return `${how}, every ${periodSeconds} s, fails after ${failureThreshold}`;
}

/** @type {(container: any, namespace: string) => Child[]} */
function environment({ env = [], envFrom = [] }, namespace) {
  const from = (/** @type {any} */ configMap, /** @type {any} */ secret) =>
    configMap ? ["ConfigMap ", nameLink("ConfigMap", configMap.name, namespace)] : ["Secret ", nameLink("Secret", secret?.name, namespace)];
  const variable = (/** @type {any} */ { name, value = "", valueFrom }) => {
    const keyed = valueFrom?.configMapKeyRef ?? valueFrom?.secretKeyRef;
    if (keyed) return h("span.chip", {}, `${name} from ${keyed.key} of `, from(valueFrom.configMapKeyRef, valueFrom.secretKeyRef));
    return h("span.chip", {}, valueFrom ? `${name} from ${valueFrom.fieldRef?.fieldPath ?? valueFrom.resourceFieldRef?.resource ?? "a file"}` : `${name}=${value}`);
  };
  return [...envFrom.map((/** @type {any} */ one) => h("span.chip", {}, "all of ", from(one.configMapRef, one.secretRef))), ...env.map(variable)];
}

/** @type {(container: any, role: string, status: any, namespace: string) => Child} */
function container(container, role, status, namespace) {
  const { name, image, command = [], args = [], ports = [], resources = {}, volumeMounts = [] } = container;
  return h("article.container", {},
    h("header", {}, h("strong", {}, name), h("span.note", {}, role && (container.restartPolicy === "Always" ? "sidecar" : role)), status && state(status)),
    facts({
      Image: image,
      Command: chips([...command, ...args]),
      Started: ago(status?.state?.running?.startedAt),
      Waiting: status?.state?.waiting?.message,
      Ended: ending(status?.state?.terminated),
      Restarts: status?.restartCount,
      "Last run": ending(status?.lastState?.terminated),
      Ports: chips(ports.map((/** @type {any} */ port) => `${port.name ? `${port.name} ` : ""}${port.containerPort}/${port.protocol}${port.hostPort ? `, host ${port.hostPort}` : ""}`)),
      Requests: pairs(resources.requests),
      Limits: pairs(resources.limits),
      Startup: probe(container.startupProbe),
      Readiness: probe(container.readinessProbe),
      Liveness: probe(container.livenessProbe),
      Environment: environment(container, namespace),
      Mounts: chips(volumeMounts.map((/** @type {any} */ mount) => `${mount.mountPath} from ${mount.name}${mount.readOnly ? ", read-only" : ""}`)),
    }),
  );
}

/** @type {(spec: any, status: any, namespace: string) => Child[]} */
function podSections(spec = {}, status, namespace) {
  const lists = [["initContainers", "initContainerStatuses", "init"], ["containers", "containerStatuses", ""], ["ephemeralContainers", "ephemeralContainerStatuses", "ephemeral"]];
  const containers = lists.flatMap(([list, statuses, role]) =>
    (spec[list] ?? []).map((/** @type {any} */ one) => container(one, role, status[statuses]?.find((/** @type {any} */ it) => it.name === one.name), namespace)));
  const volume = (/** @type {any} */ one) => {
    const [kind, name] = sourceOf(one) ?? [];
    const source = name ? nameLink(kind, name, namespace) : (one.hostPath?.path ?? one.csi?.driver ?? one.image?.reference ?? one.emptyDir?.medium);
    return [one.name, Object.keys(one).find((key) => key !== "name"), source];
  };
  return [section("Containers", [], containers), spec.volumes && section("Volumes", [], grid(["Name", "Type", "Source"], spec.volumes.map(volume)))];
}

/** @type {(subject: Subject) => import("./detail.js").Page} */
function workload({ object: { spec, status }, namespace }) {
  const job = spec.jobTemplate?.spec ?? spec;
  return {
    facts: {
      Selector: chips([selectorText(spec.selector)].filter(Boolean)),
      Strategy: (spec.strategy ?? spec.updateStrategy)?.type,
      Schedule: spec.schedule && `${spec.schedule} ${spec.timeZone ?? ""}`,
      "Last run": ago(status.lastScheduleTime),
      Service: nameLink("Service", spec.serviceName, namespace),
    },
    sections: podSections(job.template?.spec, {}, namespace),
  };
}

/** @type {import("./detail.js").Pages} */
export const POD_PAGES = {
  pods: ({ object: { spec, status }, namespace }) => ({
    facts: {
      Node: nameLink("Node", spec.nodeName),
      Address: chips((status.podIPs ?? []).map((/** @type {any} */ one) => one.ip)),
      "Service account": nameLink("ServiceAccount", spec.serviceAccountName, namespace),
      "QoS class": status.qosClass,
      Priority: spec.priorityClassName,
      "Node selector": pairs(spec.nodeSelector),
    },
    sections: podSections(spec, status, namespace),
  }),
  ...Object.fromEntries(["deployments.apps", "statefulsets.apps", "daemonsets.apps", "replicasets.apps", "jobs.batch", "cronjobs.batch"].map((name) => [name, workload])),
};
