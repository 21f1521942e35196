//! Runs the probes of a pod's containers, each in a task that lasts as long as its container runs.

pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod tcp;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_budget::{Allowance, Fault};
use coracle_http_client::Stage;
use coracle_plan_pods::expansion::{Environment, expand_all};
use coracle_plan_pods::{DueProbe, EarlyAttempts, ProbeKind, ProbeResult, ProbeRun, ProbeVerdict};
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::context::Ctx;
use crate::source::Inbox;
use http::Target;

/// Attempts at a probe that cannot be run before the error is reported. Source: kubelet prober.
const ATTEMPTS_ON_ERROR: u32 = 3;
/// The limit on probe output in an event.
const OUTPUT_BYTES_MAX: usize = 10 * 1024;

/// The running probes by container ID and type. Dropping the set stops them.
#[derive(Default)]
pub(crate) struct ProbeSet {
    tasks: BTreeMap<(String, ProbeKind), DropGuard>,
    pod_changes: watch::Sender<()>,
    /// The address that the running probes use.
    pod_ip: String,
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Success,
    Warning(String),
    Failure(String),
    /// A failure in which no connection was made.
    NoConnection(String),
    /// The probe could not be run, so it does not count toward a threshold.
    Error(String),
}

impl ProbeSet {
    /// Starts the probes that are `due`, and stops all others.
    pub(crate) fn adjust(&mut self, ctx: &Ctx, pod: &Arc<Pod>, inbox: &Arc<Inbox>, pod_ip: &str, due: &[DueProbe<'_>]) {
        // A hostNetwork pod follows the node's address.
        if self.pod_ip != pod_ip {
            self.clear();
            pod_ip.clone_into(&mut self.pod_ip);
        }
        self.tasks.retain(|(id, kind), _| due.iter().any(|probe| probe.id == id && probe.kind == *kind));

        for &DueProbe { container, id, kind, probe, started_at } in due {
            let Entry::Vacant(slot) = self.tasks.entry((id.to_owned(), kind)) else { continue };
            let prober = Prober {
                ctx: ctx.clone(),
                pod: pod.clone(),
                container: container.clone(),
                probe: probe.clone(),
                kind,
                id: id.to_owned(),
                pod_ip: pod_ip.to_owned(),
                inbox: inbox.clone(),
            };
            let probing = prober.run(started_at, self.pod_changes.subscribe());

            let stop = CancellationToken::new();
            // A pod controls what its probes read, so a panic must not end the process.
            Task::request("probe", stop.clone().run_until_cancelled_owned(probing)).spawn();
            slot.insert(stop.drop_guard());
        }
    }

    /// Runs the readiness probes of unready containers now. Source: the kubelet prober's `UpdatePodStatus`.
    pub(crate) fn check_unready(&self) {
        self.pod_changes.send_replace(());
    }

    pub(crate) fn clear(&mut self) {
        self.tasks.clear();
    }
}

struct Prober {
    ctx: Ctx,
    pod: Arc<Pod>,
    container: Container,
    probe: Probe,
    kind: ProbeKind,
    id: String,
    pod_ip: String,
    inbox: Arc<Inbox>,
}

impl Prober {
    async fn run(self, started_at: Instant, mut pod_changes: watch::Receiver<()>) {
        let delay = Duration::from_secs(u64::try_from(self.probe.initial_delay_seconds.unwrap_or(0)).unwrap_or(0));
        tokio::time::sleep_until((started_at + delay).into()).await;
        let period = u64::try_from(self.probe.period_seconds.unwrap_or(10).max(1)).unwrap_or(10);
        let mut ticks = tokio::time::interval(Duration::from_secs(period));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut run = ProbeRun::default();
        let mut early = EarlyAttempts::default();
        let mut has_passed = false;
        loop {
            let pause = early.pause(self.kind, started_at.elapsed());
            let mut is_early = false;
            tokio::select! {
                biased;
                _ = ticks.tick() => pod_changes.mark_unchanged(),
                Ok(()) = pod_changes.changed(), if self.kind == ProbeKind::Readiness && !has_passed => ticks.reset(),
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => is_early = true,
            }
            let started = Instant::now();
            let result = self.attempt(is_early).await;
            early.record(result);
            let success = result.map(|result| result == ProbeResult::Success);
            if is_early {
                if success != Some(true) {
                    continue;
                }
                ticks.reset();
            }

            self.ctx.metrics.record_probe(&self.pod, &self.container.name, self.kind, success, started.elapsed());
            let Some(success) = success else { continue };
            match run.record(self.kind, &self.probe, success) {
                ProbeVerdict::Unchanged => {}
                ProbeVerdict::Retry(wait) => ticks.reset_after(wait),
                ProbeVerdict::Set { success, hold } => {
                    has_passed = success;
                    let verdict = (self.id.clone(), self.kind, success);
                    self.inbox.post(|updates| updates.verdicts.push(verdict));
                    if hold {
                        return;
                    }
                }
            }
        }
    }

    /// Probes once and emits an event on failure, unless `is_early`. Returns `None` if the probe could not be run.
    async fn attempt(&self, is_early: bool) -> Option<ProbeResult> {
        let is_frozen = || crate::api::backup::is_frozen(&self.ctx, &self.pod);
        if is_frozen() {
            return None;
        }
        let started = Instant::now();
        let mut outcome = self.probe_once().await;
        for _ in 1..ATTEMPTS_ON_ERROR {
            if !matches!(outcome, Outcome::Error(_)) {
                break;
            }
            outcome = self.probe_once().await;
        }
        if is_frozen() {
            return None;
        }
        let title = self.kind.title();
        let report_failure = |message: String| {
            if !is_early {
                self.event("Unhealthy", &message);
            }
        };
        let is_refused = matches!(outcome, Outcome::NoConnection(_)) && started.elapsed() < self.timeout();
        match outcome {
            Outcome::Success => Some(ProbeResult::Success),
            Outcome::Warning(output) => {
                self.event("ProbeWarning", &format!("{title} probe warning: {}", truncate(&output)));
                Some(ProbeResult::Success)
            }
            Outcome::Failure(output) | Outcome::NoConnection(output) => {
                report_failure(format!("{title} probe failed: {}", truncate(&output)));
                Some(if is_refused { ProbeResult::Refused } else { ProbeResult::Failure })
            }
            Outcome::Error(error) => {
                report_failure(format!("{title} probe errored and resulted in unknown state: {error}"));
                None
            }
        }
    }

    fn event(&self, reason: &str, message: &str) {
        self.ctx.warning(&self.pod, Some(&self.container), reason, message);
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(u64::try_from(self.probe.timeout_seconds.unwrap_or(1).max(1)).unwrap_or(1))
    }

    async fn probe_once(&self) -> Outcome {
        let limit = self.timeout();
        if let Some(exec) = &self.probe.exec {
            return match expand_command(exec.command.as_deref().unwrap_or_default(), &self.container) {
                Ok(command) => self.exec(&command, limit).await,
                Err(fault) => Outcome::Failure(format!("the command line is too large: {fault}")),
            };
        }
        if let Some(get) = &self.probe.http_get {
            return match Target::of(get, &self.container, &self.pod_ip) {
                Ok(target) => http_outcome(&target, limit).await,
                Err(error) => Outcome::Error(error),
            };
        }
        if let Some(socket) = &self.probe.tcp_socket {
            let host = socket.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&self.pod_ip);
            return match port_number(&socket.port, &self.container) {
                Ok(port) => {
                    tcp::probe(host, port, limit).await.map_or_else(Outcome::NoConnection, |()| Outcome::Success)
                }
                Err(error) => Outcome::Error(error),
            };
        }
        if let Some(action) = &self.probe.grpc {
            let port = u16::try_from(action.port).unwrap_or(0);
            let service = action.service.as_deref().unwrap_or_default();
            return grpc::probe(&self.pod_ip, port, service, limit).await;
        }
        Outcome::Error(format!(
            "missing probe handler for {}:{}",
            coracle_plan_pods::pod_text(&self.pod),
            self.container.name
        ))
    }

    async fn exec(&self, command: &[String], limit: Duration) -> Outcome {
        match self.ctx.runtime.exec_sync(&self.id, command, Some(limit)).await {
            Ok(result) => {
                let mut output = result.stdout;
                output.extend_from_slice(&result.stderr);
                let output = String::from_utf8_lossy(&output).into_owned();
                if result.exit_code == 0 { Outcome::Success } else { Outcome::Failure(output) }
            }
            Err(coracle_cri::Error::DeadlineExceeded(_)) => {
                let seconds = limit.as_secs();
                Outcome::Failure(format!("command timed out: {:?} timed out after {seconds}s", command.join(" ")))
            }
            Err(error) => Outcome::Error(error.to_string()),
        }
    }
}

/// The size limit of the command line of an exec probe, after expansion.
const COMMAND_BYTES_MAX: usize = 256 << 10;

/// Expands `$(VAR)` from the literal values in the container's `env`. As upstream, a variable with `valueFrom` expands to
/// nothing, so that no secret reaches an event. Source: kubelet `ExpandContainerCommandOnlyStatic`.
fn expand_command(command: &[String], container: &Container) -> Result<Vec<String>, Fault> {
    let variables = container.env.iter().flatten();
    let env: Environment =
        variables.map(|var| (var.name.clone(), var.value.clone().unwrap_or_default().into())).collect();
    let words = expand_all(command, &env, &mut Allowance::new(COMMAND_BYTES_MAX))?;
    Ok(words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect())
}

async fn http_outcome(target: &Target, limit: Duration) -> Outcome {
    match http::get(target, limit).await {
        Ok(response) if (200..300).contains(&response.status) => Outcome::Success,
        Ok(response) if (300..400).contains(&response.status) => {
            Outcome::Warning(format!("Probe terminated redirects, Response body: {}", response.body))
        }
        Ok(response) => Outcome::Failure(format!("HTTP probe failed with statuscode: {}", response.status)),
        Err(error) if error.stage == Stage::Dial => Outcome::NoConnection(error.to_string()),
        Err(error) => Outcome::Failure(error.to_string()),
    }
}

/// Resolves a port number, or the name of one of the container's ports.
pub(crate) fn port_number(port: &IntOrString, container: &Container) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => {
            let named = container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name));
            named.map(|port| port.container_port).or_else(|| name.parse().ok())
        }
    };
    let number = number.and_then(|number| u16::try_from(number).ok()).filter(|number| *number != 0);
    number.ok_or_else(|| match port {
        IntOrString::Int(number) => format!("invalid port number: {number}"),
        IntOrString::String(name) => format!("couldn't find port: {name}"),
    })
}

fn truncate(text: &str) -> &str {
    let mut end = text.len().min(OUTPUT_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_commands_expand_literal_variables() {
        let container = coracle_json::json!({"name": "c", "env": [
            {"name": "A", "value": "first"},
            {"name": "A", "value": "last"},
            {"name": "B", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}},
        ]});
        let container = coracle_json::from_value(container).expect("valid container");
        let command = ["$(A)", "<$(B)>", "$(date)", "$$(A)"].map(String::from);
        assert_eq!(expand_command(&command, &container).expect("it is short"), ["last", "<>", "$(date)", "$(A)"]);
    }
}
