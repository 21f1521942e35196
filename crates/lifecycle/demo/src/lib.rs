//! `up --demo`: builds an image from this binary, deploys it behind a Service, and calls it by DNS name.

pub mod image;

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use coracle_api_meta::object::ObjectExt as _;
use coracle_api_meta::{Gvr, Value};
use coracle_client::{Client, DynamicApi, ListParams, Patch, PatchParams, WatchEvent};
use coracle_image::{ImageStore, Platform};
use coracle_instance::dns_probe::resolve;
use coracle_json::json;
use coracle_well_known::names;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Size limit of the demo's response.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// Result of the demo.
#[derive(Debug, Clone)]
pub struct DemoResult {
    /// The DNS name of its Service.
    pub name: String,
    /// The body of the application's response.
    pub response: String,
    /// Each step and its duration in milliseconds.
    pub timings: Vec<(&'static str, u128)>,
}

/// Stores the image in the node's `images`, deploys the demo, and calls it through cluster DNS at `dns`, which serves
/// `domain`.
pub async fn deploy(client: &Client, images: ImageStore, dns: IpAddr, domain: &str) -> Result<DemoResult> {
    let mut timings = Vec::new();
    let mut lap = Lap(Instant::now());

    coracle_tasks::spawn_blocking(move || image::import(&images, names::DEMO_IMAGE)).await??;
    timings.push(("image made from this binary", lap.millis()));

    apply(client).await?;
    timings.push(("Deployment and Service applied", lap.millis()));
    wait_available(client).await?;
    timings.push(("two replicas available", lap.millis()));
    let server = SocketAddr::new(dns, 53);
    let name = format!("demo.default.svc.{domain}");
    let response = tokio::time::timeout(STEP_TIMEOUT, call(server, &name)).await.context("call the demo")??;
    timings.push(("called through DNS and Service", lap.millis()));
    Ok(DemoResult { name, response, timings })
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
    // The image holds this binary, which a node of another architecture cannot run.
    let nodes = json!({"kubernetes.io/arch": Platform::native().architecture});
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "demo"},
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": {"app": "demo"}},
            "template": {
                "metadata": {"labels": {"app": "demo"}},
                "spec": {"nodeSelector": nodes, "terminationGracePeriodSeconds": 1, "containers": [{
                    "name": "web", "image": names::DEMO_IMAGE, "imagePullPolicy": "Never",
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

async fn call(dns: SocketAddr, name: &str) -> Result<String> {
    let mut last_error = None;
    // The proxy rules of a new Service appear shortly after the Service.
    for _ in 0..50 {
        match call_once(dns, name).await {
            Ok(response) => return Ok(response),
            Err(error) => last_error = Some(error),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(last_error.unwrap_or_else(|| anyhow::anyhow!("no response")))
}

async fn call_once(dns: SocketAddr, name: &str) -> Result<String> {
    let address = resolve(dns, name).await?;
    let mut stream = TcpStream::connect((address, 80)).await.with_context(|| format!("connect to {address}"))?;
    stream.write_all(format!("GET / HTTP/1.0\r\nHost: {name}\r\n\r\n").as_bytes()).await?;
    let mut response = String::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut response).await?;
    let (_, body) = response.split_once("\r\n\r\n").context("not an HTTP response")?;
    Ok(body.to_owned())
}
