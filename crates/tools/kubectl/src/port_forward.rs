//! `port-forward`, over SPDY tunneled through a WebSocket.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::Client;
use coracle_streams::{Forwarded, PortForwardClient};
use coracle_tasks::Task;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::pod::{self, PodFlags};
use crate::session::Session;

const ERROR_BYTES_MAX: u64 = 4096;
const BUFFER_BYTES: usize = 64 << 10;
const LOST: &str = "lost connection to pod";

#[derive(Debug, Args)]
pub struct Options {
    /// `POD`, or an object that selects pods, such as `service/NAME`.
    pod: String,
    /// `PORT`, `LOCAL:REMOTE`, or `:REMOTE` for any free local port. The remote port may be a name.
    #[arg(required = true)]
    ports: Vec<String>,
    /// Addresses to listen on.
    #[arg(long, value_delimiter = ',', default_value = "localhost")]
    address: Vec<String>,
    #[command(flatten)]
    finding: PodFlags,
}

/// Ends when the connection to the server closes, or the pod ends.
pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let object = pod::object(session, &options.pod).await?;
    let pod = options.finding.best(session, &object).await?;
    let phase = pod.str_at(&["status", "phase"]);
    ensure!(phase == "Running", "unable to forward port because pod is not running. Current status={phase}");
    let service = Some(&object).filter(|object| object.kind() == "Service");
    let ports = options.ports.iter().map(|text| resolve(text, &pod, service)).collect::<Result<Vec<_>>>()?;

    // The server's bytes pass through here, which shows their end even while nothing is forwarded.
    let (mut from_server, to_server) = tokio::io::split(open(&session.client, &pod).await?);
    let (received, mut to_client) = tokio::io::duplex(BUFFER_BYTES);
    let client = Arc::new(PortForwardClient::start(tokio::io::join(received, to_server))?);
    let mut listeners = JoinSet::new();
    for (local, remote) in ports {
        for listener in listen(&options.address, local).await? {
            println!("Forwarding from {} -> {remote}", listener.local_addr()?);
            Task::finite("port-forward listener", serve(listener, client.clone(), remote)).spawn_in(&mut listeners);
        }
    }

    let api = session.core("pods", pod.namespace());
    let mut has_ended =
        |current: Option<&Value>| Ok(current.is_none_or(|it| it.uid() != pod.uid() || !pod::is_active(it)));
    tokio::select! {
        Some(ended) = listeners.join_next() => ended?,
        _ = tokio::io::copy(&mut from_server, &mut to_client) => bail!(LOST),
        Ok(true) = crate::listing::wait_for(&api, pod.name(), std::time::Duration::MAX, &mut has_ended) => bail!(LOST),
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

/// Opens a session that connects to ports on the loopback interface of a pod.
pub async fn forward_ports(client: &Client, pod: &Value) -> Result<PortForwardClient> {
    Ok(PortForwardClient::start(open(client, pod).await?)?)
}

async fn open(client: &Client, pod: &Value) -> Result<TokioIo<Upgraded>> {
    let mut request = http::Request::get(pod::path(pod, "portforward")).body(bytes::Bytes::new())?;
    *request.headers_mut() = PortForwardClient::request_headers();
    Ok(TokioIo::new(crate::upgrade(client, request).await?))
}

/// Returns the local port and the container's.
fn resolve(text: &str, pod: &Value, service: Option<&Value>) -> Result<(u16, u16)> {
    let (local, remote) = text.split_once(':').map_or((None, text), |(local, remote)| (Some(local), remote));
    let mut target = remote.parse::<u16>().map_or_else(|_| Value::from(remote), Value::from);
    let mut named = None;
    if let Some(service) = service {
        let port =
            service["spec"]["ports"].items().iter().find(|port| port["port"] == target || port["name"] == target);
        let port = port.with_context(|| format!("Service {} does not have a service port {remote}", service.name()))?;
        (target, named) = (port["targetPort"].clone(), port["port"].as_u64());
    }
    let mut declared = pod["spec"]["containers"].items().iter().flat_map(|container| container["ports"].items());
    let number = target.as_u64().or_else(|| declared.find(|port| port["name"] == target)?["containerPort"].as_u64());
    let Some(number) = number.filter(|number| *number > 0) else {
        bail!("Pod '{}' does not have a named port {target}", pod.name());
    };
    let local = match local {
        Some("") => 0,
        Some(local) => local.parse().with_context(|| format!("error parsing local port '{local}'"))?,
        None => u16::try_from(named.unwrap_or(number))?,
    };
    Ok((local, u16::try_from(number)?))
}

async fn listen(addresses: &[String], mut port: u16) -> Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    for address in addresses {
        let ip = if address == "localhost" { Ok(Ipv4Addr::LOCALHOST.into()) } else { address.parse::<IpAddr>() };
        let ip = ip.ok().with_context(|| format!("{address} is not a valid IP"))?;
        let listener =
            TcpListener::bind((ip, port)).await.with_context(|| format!("unable to listen on port {port}"))?;
        port = listener.local_addr()?.port();
        listeners.push(listener);
        if address == "localhost" {
            match TcpListener::bind((Ipv6Addr::LOCALHOST, port)).await {
                // That program would get what is sent to localhost.
                Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                    anyhow::bail!("error: unable to listen on port {port}: another program has it on ::1")
                }
                // A host may have no IPv6.
                bound => listeners.extend(bound),
            }
        }
    }
    Ok(listeners)
}

async fn serve(listener: TcpListener, client: Arc<PortForwardClient>, port: u16) -> Result<()> {
    loop {
        let (socket, _) = listener.accept().await?;
        println!("Handling connection for {}", listener.local_addr()?.port());
        let forwarded = client.connect(port).await.context(LOST)?;
        Task::request("forwarded connection", copy(socket, forwarded)).spawn();
    }
}

async fn copy(socket: TcpStream, Forwarded { data, error }: Forwarded) {
    let (mut from_local, mut to_local) = socket.into_split();
    let (mut from_pod, mut to_pod) = (data.reader, data.writer);
    // Either side may reset its connection, which only ends the copy.
    let upload = async {
        let _ = tokio::io::copy(&mut from_local, &mut to_pod).await;
        let _ = to_pod.shutdown().await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = upload => {}
        _ = tokio::io::copy(&mut from_pod, &mut to_local) => {}
    }
    // Data that is left unread would hold up the other connections of the session.
    drop((from_local, to_local, from_pod, to_pod));
    let mut message = String::new();
    if error.take(ERROR_BYTES_MAX).read_to_string(&mut message).await.is_ok_and(|length| length > 0) {
        eprintln!("error: an error occurred forwarding: {}", super::output::escape_control(&message));
    }
}
