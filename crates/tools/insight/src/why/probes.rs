//! Explains probes that fail.

use std::net::SocketAddr;

use coracle_api_meta::{ObjectExt as _, Value};

use super::container::Container;
use super::exam::{Exam, Fault, last_seen};
use super::fields::{condition, declared_ports, listed, message, name, plain, port_number, span, time};
use super::listening;
use crate::Listener;
use crate::listener::is_plain_answer;

/// For how long the failures of a probe count against a pod that is ready.
const FLAPPING_SECONDS: i64 = 300;
/// How late a kubelet may run the first probe.
const FIRST_PROBE_SLACK_SECONDS: i64 = 10;

/// Returns `Liveness` or `Startup` if that probe ended a run of the container.
pub fn killer(exam: &mut Exam<'_>, container: &Container<'_>, ended: &Value) -> Option<&'static str> {
    let events = container.events(exam);
    // The kubelet drops events that repeat too often, so those of an earlier run count if the run ended by a signal.
    let is_signal = matches!(ended["exitCode"].as_i64(), Some(137 | 143));
    let is_of_run = |event: &&&Value| is_signal || time(last_seen(event)) >= time(&ended["startedAt"]);
    let said = |text: String| events.iter().filter(is_of_run).any(|event| message(event).contains(&text));
    ["Liveness", "Startup"].into_iter().find(|probe| {
        said(format!("failed {} probe", probe.to_lowercase())) || (is_signal && said(format!("{probe} probe failed")))
    })
}

/// Explains a container that runs and is not ready.
pub fn not_passed(exam: &mut Exam<'_>, container: &Container<'_>) -> Fault {
    let is_starting = container.status["started"] != true && container.spec.get("startupProbe").is_some();
    let probe = if is_starting { "Startup" } else { "Readiness" };
    let title = container.name();
    if field(container, probe).is_null() {
        return Fault::new(format!(
            "is not ready yet: container {title} has only just started, or its hook still runs"
        ));
    }
    let fault = Fault::new(format!("is not ready: container {title} runs, but has not passed its probe"));
    let delay = field(container, probe)["initialDelaySeconds"].as_i64().unwrap_or_default();
    match exam.view.age(&container.status["state"]["running"]["startedAt"]).filter(|age| *age < delay) {
        Some(age) => fault.remedy(format!("wait {}, or lower `initialDelaySeconds: {delay}`", span(delay - age))),
        None => explain(exam, container, probe, fault),
    }
}

/// Explains a ready container whose probes have failed lately. Failures while it started do not count.
pub fn flapping(exam: &mut Exam<'_>, container: &Container<'_>) -> Option<Fault> {
    let view = exam.view;
    let running = view.age(&container.status["state"]["running"]["startedAt"])?;
    let ready = view.age(&condition(exam.object, "Ready", "True")?["lastTransitionTime"])?;
    for probe in ["Liveness", "Readiness"] {
        let spec = field(container, probe);
        let failures = failures(exam, container, probe);
        let Some(last) = failures.last().and_then(|event| view.age(last_seen(event))) else { continue };
        let first = failures.iter().filter_map(|event| view.age(&event["firstTimestamp"])).max().unwrap_or(last);
        let seconds = |field: &str| spec[field].as_i64().unwrap_or_default();
        let start = seconds("initialDelaySeconds") + seconds("periodSeconds") + FIRST_PROBE_SLACK_SECONDS;
        let had_passed = running - first > start && container.spec.get("startupProbe").is_none();
        // Without a readiness probe a container is ready from its start, and may take a moment to listen.
        let counts = had_passed || (last + 1 < ready && (probe == "Readiness" || running - last > start));
        let title = container.name();
        let kind = probe.to_lowercase();
        let when = span(last);
        if counts && last <= FLAPPING_SECONDS {
            let fault = Fault::new(format!("is unsteady: container {title} failed its {kind} probe {when} ago"));
            return Some(explain(exam, container, probe, fault));
        }
        if counts || probe == "Liveness" {
            exam.note(format!("had container {title} fail its {kind} probe {when} ago"));
        }
    }
    None
}

/// Adds the probe's last failure to a fault, and the remedy that follows from it.
pub fn explain(exam: &mut Exam<'_>, container: &Container<'_>, probe: &str, fault: Fault) -> Fault {
    let said = failures(exam, container, probe).last().map(|event| message(event)).unwrap_or_default();
    let spec = field(container, probe);
    let field = format!("{}Probe", probe.to_lowercase());
    let text = said.to_lowercase();
    let action = ["httpGet", "tcpSocket", "grpc"].iter().find_map(|kind| spec.get(*kind));
    let port = action.and_then(|action| port_number(exam.object, &action["port"]));
    let path = spec.str_at(&["httpGet", "path"]);
    let has = |phrase: &str| text.contains(phrase);
    let remedy = match (action, port) {
        (Some(action), None) => {
            let names = listed(declared_ports(exam.object).map(name).filter(|name| !name.is_empty()));
            Some(format!("`{field}` names the port {}, but the pod's named ports are: {names}", plain(&action["port"])))
        }
        (Some(action), _) if matches!(action.str_at(&["host"]), "localhost" | "127.0.0.1") => {
            Some(format!("remove `host` from `{field}`: the kubelet probes from the node, so that is the node itself"))
        }
        (_, Some(port)) if has("connection refused") => Some(refused(exam, container, &field, port)),
        _ if has("statuscode: 404") => Some(format!("correct the path of `{field}`: the application has no {path}")),
        _ if has("statuscode: 401") || has("statuscode: 403") => {
            Some(format!("give `{field}` a path that needs no credentials, which {path} does"))
        }
        _ if is_plain_answer(&text) => Some(format!("remove `scheme: HTTPS` from `{field}`")),
        _ if has("timeout") || has("timed out") || has("deadline exceeded") => {
            Some(format!("raise `{field}.timeoutSeconds` (now {}), or make the check faster", spec["timeoutSeconds"]))
        }
        (None, _) if has("executable file not found") || has("no such file or directory") && has("exec") => {
            Some(format!("correct the command of `{field}`: the image has no such program"))
        }
        _ => None,
    };
    fault.details([said]).remedies(remedy)
}

fn refused(exam: &Exam<'_>, container: &Container<'_>, field: &str, port: u16) -> String {
    let ip = exam.object.str_at(&["status", "podIP"]).parse().ok().filter(|_| container.is_running());
    match ip.map(|ip| listening::ask(exam.view, exam.object, SocketAddr::new(ip, port), "TCP")) {
        Some(Listener::Elsewhere(address)) => {
            format!("make the application listen on all addresses: it has port {port} only on {address}")
        }
        Some(Listener::Nothing(others)) if !others.is_empty() => {
            format!("correct the port {port} of `{field}`: the pod listens on {}", listed(others))
        }
        _ if field == "livenessProbe" => {
            format!(
                "nothing accepted port {port}: correct it in `{field}`, or give a slow start time with a startupProbe"
            )
        }
        _ => format!("nothing accepts port {port}: correct it in `{field}`, or see what the application waits for"),
    }
}

fn field<'a>(container: &Container<'a>, probe: &str) -> &'a Value {
    &container.spec[format!("{}Probe", probe.to_lowercase()).as_str()]
}

fn failures<'a>(exam: &mut Exam<'a>, container: &Container<'_>, probe: &str) -> Vec<&'a Value> {
    let mut events = container.events(exam);
    events.retain(|event| event["reason"] == "Unhealthy" && message(event).starts_with(probe));
    events
}
