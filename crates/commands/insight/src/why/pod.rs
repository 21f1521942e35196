//! Explains a pod from its status, events and last log lines.

use anyhow::Result;
use coracle_api_meta::{ObjectExt as _, Value};

use super::{Finding, Reader, arguments, condition, pending};
use coracle_kubectl::items;

const LOG_LINES: usize = 10;
const LOG_BYTES_MAX: usize = 8192;

pub(super) fn is_well(pod: &Value) -> bool {
    pod["status"]["phase"] == "Succeeded" || condition(pod, "Ready", "True").is_some()
}

pub(super) async fn examine(reader: &Reader<'_>, pod: &Value) -> Result<Finding> {
    let (status, node) = (&pod["status"], pod.str_at(&["spec", "nodeName"]));
    if is_well(pod) {
        return Ok(Finding::healthy(if status["phase"] == "Succeeded" {
            "has completed"
        } else {
            "is running and ready"
        }));
    }
    if node.is_empty() {
        return pending::examine(reader, pod).await;
    }
    if let Some(reason) = status["reason"].as_str() {
        return Ok(Finding::problem(format!("has failed: {reason}")).details([status.str_at(&["message"]).to_owned()]));
    }
    let broken_node = reader.get("nodes", "", node).await?.filter(|node| condition(node, "Ready", "True").is_none());
    if broken_node.is_some() {
        return Ok(Finding::problem("is not ready").because(broken_node));
    }
    for name in
        items(&pod["spec"]["volumes"]).iter().filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
    {
        let unbound = reader
            .get("persistentvolumeclaims", pod.namespace(), name)
            .await?
            .filter(|claim| claim["status"]["phase"] != "Bound");
        if unbound.is_some() {
            return Ok(Finding::problem("cannot mount its volumes").because(unbound));
        }
    }
    let has_finished =
        |container: &&Value| container["state"]["terminated"]["exitCode"] == 0 && container["restartCount"] == 0;
    let mut containers = items(&status["initContainerStatuses"]).iter().chain(items(&status["containerStatuses"]));
    if let Some(container) = containers.find(|container| container["ready"] != true && !has_finished(container)) {
        return Ok(examine_container(reader, pod, container).await);
    }
    let mut gates = items(&pod["spec"]["readinessGates"]).iter().map(|gate| gate.str_at(&["conditionType"]));
    Ok(match gates.find(|gate| condition(pod, gate, "True").is_none()) {
        Some(gate) => Finding::problem(format!("waits for its readiness gate {gate}"))
            .remedy("check the controller that sets this condition"),
        None => {
            Finding::problem(format!("has not been started by node {node} yet")).details(reader.warnings(pod).await)
        }
    })
}

async fn examine_container(reader: &Reader<'_>, pod: &Value, status: &Value) -> Finding {
    let (name, waiting) = (status.str_at(&["name"]), &status["state"]["waiting"]);
    let mut all = items(&pod["spec"]["initContainers"]).iter().chain(items(&pod["spec"]["containers"]));
    let spec = all.find(|container| container["name"] == name).cloned().unwrap_or_default();
    let (events, said) = (reader.warnings(pod).await, waiting.str_at(&["message"]).to_owned());
    let with = |prefix: &str| events.iter().filter(|event| event.starts_with(prefix)).cloned().collect::<Vec<_>>();
    let ended = status["state"].get("terminated").or(status["lastState"].get("terminated"));
    match (waiting.str_at(&["reason"]), ended) {
        ("ErrImagePull" | "ImagePullBackOff" | "InvalidImageName" | "ErrImageNeverPull", _) => {
            let finding =
                Finding::problem(format!("cannot get the image {} of container {name}", spec.str_at(&["image"])))
                    .details([said])
                    .remedy(match spec["imagePullPolicy"] == "Never" {
                        true => "correct the image's name or tag, or build or load the image on the pod's node",
                        false => {
                            "correct the image's name or tag, or add `imagePullSecrets` if the registry is private"
                        }
                    });
            match spec["imagePullPolicy"] == "Always" {
                true => {
                    finding.remedy("for an image that was built or loaded here, set `imagePullPolicy: IfNotPresent`")
                }
                false => finding,
            }
        }
        ("CreateContainerConfigError", _) => Finding::problem(format!("cannot configure container {name}: {said}"))
            .remedy("create the ConfigMap, Secret or key that is named there, or correct the container's settings"),
        ("CreateContainerError" | "RunContainerError" | "PostStartHookError", _) => {
            Finding::problem(format!("cannot start container {name}: {said}"))
                .remedy("correct the container's command, mounts or hooks")
        }
        (_, Some(ended)) if status["state"].get("running").is_none() || with("Unhealthy: Readiness").is_empty() => {
            let is_previous = status["state"].get("terminated").is_none();
            crash(&spec, status, ended, &with("Unhealthy")).details(log(reader, pod, name, is_previous).await)
        }
        ("", _) => Finding::problem(format!("is not ready: container {name} runs, but has not passed its probe"))
            .details(with("Unhealthy"))
            .details(log(reader, pod, name, false).await)
            .remedy("correct the probe's port, path or command, or what the application waits for"),
        _ if !with("FailedMount").is_empty() => Finding::problem("cannot mount its volumes")
            .details(with("FailedMount"))
            .remedy("create the object or path that the volume names, or correct the volume"),
        (reason, _) => {
            Finding::problem(format!("is starting container {name}: {reason}")).details([said]).details(events)
        }
    }
}

fn crash(spec: &Value, status: &Value, ended: &Value, probe_failures: &[String]) -> Finding {
    let (name, code, restarts) = (spec.str_at(&["name"]), &ended["exitCode"], &status["restartCount"]);
    let finding = |what: String| {
        Finding::problem(format!("is crashing: container {name} {what} (restarts: {restarts})"))
            .details([ended.str_at(&["message"]).to_owned()])
    };
    if ended["reason"] == "OOMKilled" {
        let limit = spec["resources"]["limits"]["memory"].as_str().unwrap_or("none");
        return finding("was killed for lack of memory".to_owned())
            .remedy(format!("raise its memory limit (now {limit}), or make it use less"));
    }
    if let Some(failure) = probe_failures.iter().find(|failure| !failure.contains("Readiness")) {
        return finding("is restarted by its probe".to_owned())
            .details([failure.clone()])
            .remedy("correct the liveness probe, or give a slow start time with a startupProbe");
    }
    finding(format!("exited with code {code}")).remedy(match code.as_i64() {
        Some(0) => "keep its process in the foreground, or run it as a Job",
        Some(126..=128) => "correct its command: the program is missing from the image or is not executable",
        _ => "fix the error that its log shows",
    })
}

async fn log(reader: &Reader<'_>, pod: &Value, container: &str, previous: bool) -> Vec<String> {
    let path = format!("/api/v1/namespaces/{}/pods/{}/log", pod.namespace(), pod.name());
    let query = format!("container={container}&previous={previous}&tailLines={LOG_LINES}&limitBytes={LOG_BYTES_MAX}");
    match reader.client.get(&format!("{path}?{query}")).await {
        Ok(bytes) if bytes.is_empty() => vec!["Its log is empty.".to_owned()],
        Ok(bytes) => {
            let heading = format!(
                "Last lines of `kubectl logs {} -c {container}{}`:",
                arguments(pod),
                if previous { " -p" } else { "" }
            );
            std::iter::once(heading)
                .chain(String::from_utf8_lossy(&bytes).lines().map(|line| format!("| {line}")))
                .collect()
        }
        Err(error) => vec![format!("Its log cannot be read: {error}")],
    }
}
