//! A worker behind NAT: finds out that it is, and keeps a tunnel open to each API server.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use coracle_backoff::Backoff;
use coracle_client::{Client, ClientConfig, Informer, Servers};
use coracle_node_tunnel::{PATH, PROTOCOL, SERVER_HEADER, Targets, Transport, UID_HEADER};
use coracle_tasks::{Task, Warning, warn_failing};
use http::{Request, StatusCode, header};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::api_servers;

/// API servers to which a tunnel is kept.
const TUNNELS_MAX: usize = 16;
/// How long one address of a server may take to accept the tunnel.
const OPEN_TIME_MAX: Duration = Duration::from_secs(5);
/// How often a load balancer gets to choose another server, after the server's own address has failed.
const BALANCED_ATTEMPTS_MAX: usize = 8;
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(4));
/// A tunnel that ends sooner counts as a failure. An API server may also be down for so long before that is a warning.
const SETTLED_AFTER: Duration = Duration::from_secs(15);

/// Returns the address from which the API server sees this node's requests, if that is none of the node's own.
pub async fn translated_address(client: &Client, external_ips: &[IpAddr]) -> Option<IpAddr> {
    let seen: IpAddr = client.get_json(PATH).await.ok()?["address"].as_str()?.parse().ok()?;
    (!coracle_instance::is_local(seen) && !external_ips.contains(&seen)).then_some(seen)
}

/// The node's ends of its tunnels.
pub struct NodeTunnels {
    /// The node's credentials, and the address that it has joined.
    pub config: ClientConfig,
    /// The UID of the Node that it has registered.
    pub node_uid: String,
    /// Where the API servers' connections go.
    pub targets: Targets,
}

impl NodeTunnels {
    /// Keeps a tunnel to each endpoint of the `kubernetes` Service. Never returns.
    pub async fn run(self, client: Client, stop: CancellationToken) {
        let (api, params) = api_servers::slices(&client);
        let slices = Informer::start(api, params, stop);
        let this = Arc::new(self);
        let mut changes = slices.subscribe();
        let mut tasks = BTreeMap::new();
        loop {
            changes.next().await;
            let urls: Vec<String> =
                slices.list().iter().flat_map(|slice| api_servers::urls(slice)).take(TUNNELS_MAX).collect();
            tasks.retain(|url, _| urls.contains(url));
            for url in urls {
                tasks.entry(url).or_insert_with_key(|url: &String| {
                    AbortOnDropHandle::new(Task::endless("node tunnel", this.clone().keep(url.clone())).spawn())
                });
            }
        }
    }

    async fn keep(self: Arc<Self>, server: String) {
        let mut delays = RETRY.delays();
        let warning = Warning::after(SETTLED_AFTER);
        loop {
            let error = match self.open(&server).await {
                Ok(transport) => {
                    tracing::info!(server, "opened a tunnel to an API server");
                    let opened = Instant::now();
                    let ended = coracle_node_tunnel::serve(transport, self.targets.clone()).await;
                    if opened.elapsed() > SETTLED_AFTER {
                        delays.reset();
                        warning.succeeded();
                    }
                    ended.map_or_else(anyhow::Error::from, |()| anyhow!("the server has closed it"))
                }
                Err(error) => error,
            };
            warn_failing!(
                warning,
                "no tunnel to the API server {server}, whose logs, exec and metrics need it: {error:#}"
            );
            tokio::time::sleep(coracle_client::jitter(delays.failed(), 0.2)).await;
        }
    }

    /// The address that the node has joined comes first, because it is known to be reachable. But it may lead to any of
    /// several servers, and their own addresses may be private.
    async fn open(&self, server: &str) -> Result<Transport> {
        let joined = self.config.server.as_str();
        let first = match self.request(joined, server).await {
            Ok(Some(transport)) => return Ok(transport),
            other => other,
        };
        let is_balanced = first.is_ok();
        let direct = if joined == server { first } else { self.request(server, server).await };
        let error = match direct {
            Ok(Some(transport)) => return Ok(transport),
            Ok(None) => anyhow!("another API server responds at that address"),
            Err(error) => error,
        };
        for _ in (0..BALANCED_ATTEMPTS_MAX).filter(|_| is_balanced) {
            if let Some(transport) = self.request(joined, server).await? {
                return Ok(transport);
            }
        }
        Err(error)
    }

    /// Returns `None` if another API server than `server` responds at `url`.
    async fn request(&self, url: &str, server: &str) -> Result<Option<Transport>> {
        let config =
            ClientConfig { server: url.to_owned(), fallback_servers: Servers::default(), ..self.config.clone() };
        let client = coracle_tasks::blocking(|| Client::connect(config, "coracle"))?;
        let request = Request::get(PATH)
            .header(header::USER_AGENT, "coracle")
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, PROTOCOL)
            .header(SERVER_HEADER, server.trim_start_matches("https://"))
            .header(UID_HEADER, &self.node_uid)
            .body(Default::default())?;
        let response = tokio::time::timeout(OPEN_TIME_MAX, client.transport().send_upgrade(request)).await;
        let response = response.with_context(|| format!("no response from {url}"))??;
        match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => Ok(Some(hyper::upgrade::on(response).await?)),
            StatusCode::MISDIRECTED_REQUEST => Ok(None),
            StatusCode::CONFLICT => bail!("the Node was deleted, replaced or changed: start Coracle again"),
            StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
                bail!("{url} takes no tunnels: upgrade that control plane")
            }
            status => bail!("{url} responds with {status}"),
        }
    }
}
