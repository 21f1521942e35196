//! `up --demo`: builds an image from this binary, deploys it behind a Service, and calls it by DNS name.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use coracle_api_meta::{Gvr, Value, object::ObjectExt as _};
use coracle_client::{Client, DynamicApi, ListParams, Patch, PatchParams, WatchEvent};
use coracle_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use crate::Cluster;

const IMAGE: &str = "coracle.local/demo:1";
const NAME: &str = "demo.default.svc.cluster.local";
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Size limit of the demo's response.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// Result of the demo.
#[derive(Debug, Clone)]
pub struct DemoResult {
    pub name: &'static str,
    pub response: String,
    /// Each step and its duration in milliseconds.
    pub timings: Vec<(&'static str, u128)>,
}

/// Deploys the demo and calls it.
pub async fn deploy(cluster: &Cluster) -> Result<DemoResult> {
    let node = cluster.agent().context("the cluster has no node")?;
    anyhow::ensure!(node.runtime.cgroup_driver().is_none(), "its image can only be made for the built-in runtime");
    let mut timings = Vec::new();
    let mut lap = Lap(Instant::now());
    let images = node.runtime.builtin.images().clone();
    tokio::task::spawn_blocking(move || crate::demo_image::import(&images, IMAGE)).await??;
    timings.push(("image made from this binary", lap.millis()));
    let client = cluster.admin();
    apply(&client).await?;
    timings.push(("Deployment and Service applied", lap.millis()));
    wait_available(&client).await?;
    timings.push(("two replicas available", lap.millis()));
    let server = SocketAddr::new(cluster.names().dns, 53);
    let response = tokio::time::timeout(STEP_TIMEOUT, call(server)).await.context("call the demo")??;
    timings.push(("called through DNS and Service", lap.millis()));
    Ok(DemoResult { name: NAME, response, timings })
}

struct Lap(Instant);

impl Lap {
    fn millis(&mut self) -> u128 {
        let elapsed = self.0.elapsed().as_millis();
        self.0 = Instant::now();
        elapsed
    }
}

async fn apply(client: &Client) -> Result<()> {
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "demo"},
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": {"app": "demo"}},
            "template": {
                "metadata": {"labels": {"app": "demo"}},
                "spec": {"terminationGracePeriodSeconds": 1, "containers": [{
                    "name": "web", "image": IMAGE, "imagePullPolicy": "Never",
                    "ports": [{"containerPort": 8080, "name": "http"}],
                    "env": [{"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
                    "readinessProbe": {"httpGet": {"path": "/", "port": "http"}, "periodSeconds": 1},
                }]},
            },
        },
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "demo"},
        "spec": {"selector": {"app": "demo"}, "ports": [{"port": 80, "targetPort": "http"}]},
    });
    let params = PatchParams::apply("coracle-demo");
    for (gvr, object) in
        [(Gvr::new("apps", "v1", "deployments"), deployment), (Gvr::new("", "v1", "services"), service)]
    {
        let api = DynamicApi::namespaced(client, &gvr, "default");
        api.patch("demo", "", &Patch::Apply(object), &params).await?;
    }
    Ok(())
}

async fn wait_available(client: &Client) -> Result<()> {
    let api = DynamicApi::namespaced(client, &Gvr::new("apps", "v1", "deployments"), "default");
    let params = ListParams::default().fields("metadata.name=demo");
    let wait = async {
        let mut stream = api.watch(&params).await?;
        while let Some(event) = stream.next().await? {
            let (WatchEvent::Added(bytes) | WatchEvent::Modified(bytes)) = event else { continue };
            let deployment: Value = coracle_json::from_slice(&bytes)?;
            if deployment.at(&["status", "availableReplicas"]).and_then(Value::as_i64) == Some(2) {
                return Ok(());
            }
        }
        bail!("the watch ended")
    };
    tokio::time::timeout(STEP_TIMEOUT, wait).await.context("wait for the replicas")?
}

async fn call(dns: SocketAddr) -> Result<String> {
    let mut last_error = None;
    // The proxy rules of a new Service appear shortly after the Service.
    for _ in 0..50 {
        match call_once(dns).await {
            Ok(response) => return Ok(response),
            Err(error) => last_error = Some(error),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(last_error.unwrap_or_else(|| anyhow::anyhow!("no response")))
}

async fn call_once(dns: SocketAddr) -> Result<String> {
    let address = resolve(dns, NAME).await?;
    let mut stream = TcpStream::connect((address, 80)).await.with_context(|| format!("connect to {address}"))?;
    stream.write_all(format!("GET / HTTP/1.0\r\nHost: {NAME}\r\n\r\n").as_bytes()).await?;
    let mut response = String::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut response).await?;
    let (_, body) = response.split_once("\r\n\r\n").context("not an HTTP response")?;
    Ok(body.to_owned())
}

/// Resolves `name` to its first address of the DNS server's own family (RFC 1035, RFC 3596), with retries.
pub(crate) async fn resolve(server: SocketAddr, name: &str) -> Result<IpAddr> {
    const TRIES: usize = 100;
    let (local, record_type) = if server.is_ipv6() { ("[::]:0", AAAA) } else { ("0.0.0.0:0", A) };
    let socket = UdpSocket::bind(local).await?;
    let query = query(name, record_type);
    let mut buffer = [0; 512];
    for _ in 0..TRIES {
        if socket.send_to(&query, server).await.is_ok() {
            let received = tokio::time::timeout(Duration::from_millis(100), socket.recv_from(&mut buffer)).await;
            if let Ok(Ok((len, _))) = received
                && let Some(address) = buffer.get(..len).and_then(|response| first_address(response, query.len()))
            {
                return Ok(address);
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    bail!("{server} did not resolve {name}")
}

const A: u8 = 1;
const AAAA: u8 = 28;

fn query(name: &str, record_type: u8) -> Vec<u8> {
    let mut bytes = vec![0x0c, 0x0a, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        bytes.push(u8::try_from(label.len()).unwrap_or(63));
        bytes.extend_from_slice(label.as_bytes());
    }
    bytes.extend_from_slice(&[0, 0, record_type, 0, 1]);
    bytes
}

/// Parses the first answer record. Its name is a compression pointer or as long as the question's.
fn first_address(response: &[u8], question_end: usize) -> Option<IpAddr> {
    if response.get(..2)? != [0x0c, 0x0a] || response.get(6..8)? == [0, 0] {
        return None;
    }
    let record = response.get(question_end..)?;
    let name_len = if record.first()? & 0xc0 == 0xc0 { 2 } else { question_end - 12 - 4 };
    let record = record.get(name_len..)?;
    match record.get(..4)? {
        [0, A, 0, 1] => Some(IpAddr::from(<[u8; 4]>::try_from(record.get(10..14)?).ok()?)),
        [0, AAAA, 0, 1] => Some(IpAddr::from(<[u8; 16]>::try_from(record.get(10..26)?).ok()?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_dns_responses() {
        let question = query("a.b", A);
        let mut response = question.clone();
        response.get_mut(6..8).expect("header").copy_from_slice(&[0, 1]);
        response.extend_from_slice(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 10, 96, 0, 1]);
        assert_eq!(first_address(&response, question.len()), Some(IpAddr::from([10, 96, 0, 1])));
        assert_eq!(first_address(&question, question.len()), None);
        for cut in 0..response.len() {
            assert_eq!(first_address(&response[..cut], question.len()), None);
        }
    }
}
