//! Cluster DNS alone. It only reads the API.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use coracle_dns::{Feed, FeedReader, Server, Sockets, Upstreams};
use coracle_instance::Scope;
use coracle_monitor::Endpoints;

use super::Connection;

const FEED_BUFFER_BYTES: usize = 64 << 10;

/// Configuration of `coracle dns`.
#[derive(Debug, Clone)]
pub struct DnsConfig {
    /// How the API server is reached, and as whom.
    pub connection: Connection,
    /// The source of its Events.
    pub node_name: String,
    /// `None` selects the address of the default route.
    pub address: Option<IpAddr>,
    /// The UDP and TCP port on which queries are answered.
    pub port: u16,
    /// The address on which metrics are served.
    pub metrics: SocketAddr,
    /// The DNS suffix of Services, such as `cluster.local`.
    pub cluster_domain: String,
    /// The file whose name servers resolve names outside the cluster.
    pub resolv_conf: PathBuf,
}

pub(super) async fn start(config: DnsConfig, scope: &Scope) -> Result<()> {
    let client = config.connection.connect("coracle-dns")?;
    let address = SocketAddr::new(super::host_ip(config.address, "--bind-address").await?, config.port);
    let sockets = Sockets::bind(address).context("choose another address with --bind-address or --dns-port")?;
    let server = Server::new(&coracle_dns::Config {
        listen: vec![address],
        cluster_domain: config.cluster_domain,
        upstreams: Upstreams::ResolvConf(config.resolv_conf),
        ..coracle_dns::Config::default()
    })?;
    let measured = server.clone();
    let endpoints = Endpoints::new(move || measured.metrics() + &coracle_client::metrics::encode());
    super::serve_plain(super::bind(config.metrics, "--metrics-bind-address").await?, &endpoints, scope);

    let feed = Feed::start(&client, &config.node_name, &scope.stop);
    let (writer, reader) = tokio::io::duplex(FEED_BUFFER_BYTES);
    let stop = scope.stop.clone();
    let index = server.clone();
    let follow = async move {
        let mut reader = FeedReader::new(reader);
        reader.load(&index).await?;
        endpoints.set_ready(true);
        tracing::info!("serving DNS on {address}");
        reader.follow(&index).await
    };
    scope.run("DNS records", async move {
        let update = async { tokio::try_join!(feed.write_to(writer), follow).map(drop) };
        stop.run_until_cancelled(update).await.unwrap_or(Ok(()))
    });
    let stop = scope.stop.clone();
    scope.run("DNS server", async move { sockets.serve(&server, &stop).await });
    Ok(())
}
