//! The requests that prove a node. What worked before a trial must work during it, unless it was deleted meanwhile.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_meta::object::ObjectExt as _;
use coracle_api_meta::{Gvr, Value};
use coracle_client::{Client, DynamicApi, ListParams, WriteParams};
use coracle_problems::{Code, Part, Problem, Severity};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Of Services, and of Ingresses.
const OBJECTS_MAX: usize = 100;
const PARALLEL_MAX: usize = 32;
/// Short, because a NetworkPolicy drops many of these connections.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(3);
const REQUEST_TIME_MAX: Duration = Duration::from_secs(20);
const LIST_TIME_MAX: Duration = Duration::from_secs(30);
/// A Service may have good and bad endpoints. Before a trial all tries must pass, and during it one.
const TRIES: usize = 3;
/// The name of the check.
const ADMISSION: &str = "the admission of a pod";
/// Recorded beside the names of the checks that have passed. Without it, a rollback to release 0.8.0 would demand
/// [`ADMISSION`] even if that had failed before.
const ADMISSION_WAS_TRIED: &str = "an attempt at the admission of a pod";

/// What a node needs to check itself.
pub struct Checks {
    /// A client with the node's rights.
    pub client: Client,
    /// On a control plane, a client that may create pods.
    pub pod_creator: Option<Client>,
    /// The name of its Node.
    pub node_name: String,
    /// Its primary address.
    pub address: IpAddr,
    /// Where its pods send DNS queries.
    pub dns: SocketAddr,
    /// The cluster's domain.
    pub domain: String,
    /// Runs the probes that publish the node's problems.
    pub probe: Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
}

enum Check {
    Api,
    Admission(Client),
    Dns,
    Loops,
    NoProblem { cause: Option<String> },
    Pod { is_ready: bool },
    Service(SocketAddr),
    Ingress { host: String, path: String, object: Value },
}

impl Checks {
    /// Returns the names of the checks that pass.
    pub(crate) async fn passing(&self, with_workloads: bool) -> Result<BTreeSet<String>> {
        let passes = async |(name, check): (String, Check)| {
            for _ in 0..TRIES {
                self.run(&check).await.ok()?;
            }
            Some(name)
        };
        let results = futures::stream::iter(self.all(with_workloads).await?).map(passes).buffer_unordered(PARALLEL_MAX);
        let mut passed: BTreeSet<String> = results.filter_map(std::future::ready).collect().await;
        passed.insert(ADMISSION_WAS_TRIED.to_owned());
        Ok(passed)
    }

    /// Fails with those of the `passed` checks that fail now.
    pub(crate) async fn repeat(&self, passed: &BTreeSet<String>, with_workloads: bool) -> Result<()> {
        let fails = async |(name, check): (String, Check)| {
            for _ in 1..TRIES {
                self.run(&check).await.err()?;
            }
            let error = self.run(&check).await.err()?;
            let cause = if let Check::Ingress { object, .. } = &check { self.why_closed(object).await } else { None };
            Some(format!("{name}: {error:#}{}", cause.map(|cause| format!(" ({cause})")).unwrap_or_default()))
        };
        let checks = self.all(with_workloads).await?.into_iter().filter(|(name, _)| passed.contains(name));
        let results = futures::stream::iter(checks).map(fails).buffered(PARALLEL_MAX);

        let failures: Vec<String> = results.filter_map(std::future::ready).collect().await;
        ensure!(failures.is_empty(), "{}", failures.join("; "));
        Ok(())
    }

    async fn all(&self, with_workloads: bool) -> Result<Vec<(String, Check)>> {
        let own = [("the API server", Check::Api), ("cluster DNS", Check::Dns), ("the node's loops", Check::Loops)];
        let mut checks = Vec::from(own.map(|(name, check)| (name.to_owned(), check)));
        if !with_workloads {
            return Ok(checks);
        }

        checks.extend(self.pod_creator.clone().map(|client| (ADMISSION.to_owned(), Check::Admission(client))));

        // A trial can end sooner than `status` shows a problem. A transient problem only delays the confirmation.
        (self.probe)().await;
        checks.extend(problem_checks(&coracle_problems::undelayed(Part::Node)));

        let on_node = format!("spec.nodeName={}", self.node_name);
        for (group, resource, fields, check_of, count_max) in [
            ("", "pods", on_node.as_str(), pod as fn(&Value) -> Option<Check>, usize::MAX),
            ("", "services", "", service, OBJECTS_MAX),
            ("networking.k8s.io", "ingresses", "", ingress, OBJECTS_MAX),
        ] {
            let api = DynamicApi::all(&self.client, &Gvr::new(group, "v1", resource));
            let listed = tokio::time::timeout(LIST_TIME_MAX, api.list(&ListParams::default().fields(fields))).await;
            let mut objects = listed.with_context(|| format!("list {resource}"))??;
            objects.retain(|object| object.meta_str("deletionTimestamp").is_empty());

            let named = |it: &Value| Some((format!("{} {}/{}", it.kind(), it.namespace(), it.name()), check_of(it)?));
            checks.extend(objects.iter().filter_map(named).take(count_max));
        }
        Ok(checks)
    }

    async fn run(&self, check: &Check) -> Result<()> {
        let request = async {
            match check {
                Check::Api => drop(self.client.get("/readyz").await?),
                Check::Admission(client) => admit_pod(client).await?,
                Check::Dns => {
                    let name = format!("kubernetes.default.svc.{}", self.domain);
                    coracle_instance::dns_probe::resolve(self.dns, &name).await?;
                }
                Check::Loops => coracle_tasks::stuck_loops().map_or(Ok(()), |stuck| Err(anyhow::anyhow!(stuck)))?,
                Check::NoProblem { cause: None } => {}
                Check::NoProblem { cause: Some(cause) } => bail!("{cause}"),
                Check::Pod { is_ready } => ensure!(*is_ready, "it is not Ready"),
                Check::Service(address) => drop(TcpStream::connect(address).await?),
                Check::Ingress { host, path, .. } => self.call_ingress(host, path).await?,
            }
            anyhow::Ok(())
        };
        let time_max = if matches!(check, Check::Service(_)) { CONNECT_TIME_MAX } else { REQUEST_TIME_MAX };
        tokio::time::timeout(time_max, request).await.ok().context("no response")?
    }

    /// A release may close a route that the one before it has served.
    async fn why_closed(&self, ingress: &Value) -> Option<String> {
        let api = DynamicApi::all(&self.client, &Gvr::new("networking.k8s.io", "v1", "ingressclasses"));
        let classes = tokio::time::timeout(LIST_TIME_MAX, api.list(&ListParams::default())).await.ok()?.ok()?;
        closing_problem(ingress, &classes)
    }

    async fn call_ingress(&self, host: &str, path: &str) -> Result<()> {
        let mut stream = TcpStream::connect((self.address, 80)).await?;
        let request =
            format!("HEAD {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: coracle-upgrade\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;

        let mut line = *b"HTTP/1.1 000";
        stream.read_exact(&mut line).await?;
        // The proxy responds with 404 if it lacks the route, and with 5xx if it cannot reach the pods.
        ensure!(!matches!(line, [.., b'4', b'0', b'4'] | [.., b'5', _, _]), "{}", line.escape_ascii());
        Ok(())
    }
}

/// Creates a pod as a dry run. A policy or a webhook that rejects the pod has worked, and one that cannot be called has not.
async fn admit_pod(client: &Client) -> Result<()> {
    let pod = coracle_json::json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "coracle-upgrade-"},
        "spec": {"containers": [{"name": "trial", "image": "localhost/coracle-upgrade:trial"}]},
    });
    let api = DynamicApi::namespaced(client, &Gvr::new("", "v1", "pods"), "default");
    match api.create(pod.to_string().into_bytes(), &WriteParams { dry_run: true, ..WriteParams::default() }).await {
        Err(error) if error.status().is_none_or(|status| status.code >= 500) => Err(error.into()),
        _ => Ok(()),
    }
}

/// Each code is a check of its own. So a code counts in a trial only if the former binary knew it, and did not report it.
fn problem_checks(problems: &[Problem]) -> Vec<(String, Check)> {
    let check = |code: Code| {
        let error = problems.iter().find(|problem| problem.is(code) && problem.severity == Severity::Error);
        let cause = error.map(|problem| problem.cause.clone());
        (format!("the absence of {}", code.name()), Check::NoProblem { cause })
    };
    Code::of(Part::Node).map(check).collect()
}

/// A pod that is meant to end may do so during the trial.
fn pod(pod: &Value) -> Option<Check> {
    let condition = pod["status"]["conditions"].as_array()?.iter().find(|it| it.str_at(&["type"]) == "Ready")?;
    let is_ready = condition.str_at(&["status"]) == "True";
    (pod.str_at(&["spec", "restartPolicy"]) == "Always").then_some(Check::Pod { is_ready })
}

fn service(service: &Value) -> Option<Check> {
    let address = service.str_at(&["spec", "clusterIP"]).parse().ok()?;
    let port = service["spec"]["ports"].as_array()?.iter().find(|port| port.str_at(&["protocol"]) == "TCP")?;
    Some(Check::Service(SocketAddr::new(address, port["port"].as_u64()?.try_into().ok()?)))
}

/// Takes the first path of an Ingress that a controller has accepted.
fn ingress(ingress: &Value) -> Option<Check> {
    ingress.pointer("/status/loadBalancer/ingress/0")?;
    let text = |pointer: &str| ingress.pointer(pointer).and_then(Value::as_str);
    let host = text("/spec/rules/0/host").unwrap_or("*").replace('*', "coracle-upgrade");
    let path = text("/spec/rules/0/http/paths/0/path").unwrap_or("/").to_owned();

    // Its author must not be able to add anything to the request.
    let is_plain = host.bytes().chain(path.bytes()).all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte));
    is_plain.then(|| Check::Ingress { host, path, object: ingress.clone() })
}

fn closing_problem(ingress: &Value, classes: &[Value]) -> Option<String> {
    let message = coracle_plan_routes::closing_problems(ingress, classes).into_iter().next()?;
    // The message quotes the Ingress's author.
    Some(crate::protocol::printable(&message))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_closed_ingress_has_its_cause() {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let rule =
            json!({"host": "a.test", "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
        let mut ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"name": "a", "namespace": "a"}, "spec": {"ingressClassName": "coracle", "rules": [rule]}});
        assert_eq!(closing_problem(&ingress, &[]), None);

        ingress["metadata"]["annotations"] =
            json!({"nginx.ingress.kubernetes.io/server-snippet": "access_by_lua_file a;"});
        assert!(closing_problem(&ingress, &[]).is_some_and(|cause| cause.contains("server-snippet")));
    }
}
