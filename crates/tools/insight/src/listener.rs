//! Finds out whether anything listens on a port of a pod, through the API server and with the caller's rights.
//!
//! The pod's socket tables tell most and send the application nothing, so they are read first, with `cat`. Without
//! `cat` or the right to exec, two connections decide: the API server's proxy dials the pod's address, and
//! port-forward dials its loopback interface.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, anyhow};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::Client;
use coracle_host::socket_table::{self, TCP_LISTENING, UDP_UNCONNECTED};
use coracle_kubectl::{forward_ports, start_command};
use http_body_util::BodyExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

const EXEC_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const TABLE_BYTES_MAX: usize = 4 << 20;
const MESSAGE_BYTES_MAX: usize = 4096;
const CONTAINERS_MAX: usize = 3;

/// What a connection to a port of a pod's address finds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listener {
    /// A socket accepts it.
    Listening,
    /// The port is open only on another address of the pod, which this describes.
    Elsewhere(String),
    /// Nothing has that port. These other ports are open, as far as is known.
    Nothing(Vec<u16>),
    /// It could not be found out, for this reason.
    Unknown(String),
}

/// The result of one attempt to connect.
#[derive(Debug)]
enum Attempt {
    Accepted,
    Refused,
    Failed(String),
}

/// Checks `address`, which is one of the pod's. `protocol` is `TCP`, `UDP` or `SCTP`.
#[coracle_tasks::boxed]
pub async fn find_listener(client: &Client, pod: &Value, address: SocketAddr, protocol: &str) -> Listener {
    let tables = match protocol {
        "TCP" | "UDP" => read_tables(client, pod, &protocol.to_lowercase()).await,
        _ => Err(anyhow!("{protocol} ports cannot be checked")),
    };
    let reason = match tables {
        Ok(tables) => return from_sockets(&listening_sockets(&tables, protocol), address),
        Err(error) => brief(&error),
    };
    if is_simulated(client, pod).await {
        return Listener::Unknown(SIMULATED.to_owned());
    }
    if protocol != "TCP" {
        return Listener::Unknown(reason);
    }
    let limited = |result: Result<Result<Attempt>, _>| match result {
        Ok(attempt) => attempt.unwrap_or_else(|error| Attempt::Failed(brief(&error))),
        Err(_) => Attempt::Failed("no response".to_owned()),
    };
    // The proxy dials the pod's first address only.
    let direct = match pod.str_at(&["status", "podIP"]).parse() == Ok(address.ip()) {
        true => limited(timeout(CONNECT_TIMEOUT, dial_address(client, pod, address.port())).await),
        false => Attempt::Failed("it is the pod's second address".to_owned()),
    };
    if matches!(direct, Attempt::Accepted) {
        return Listener::Listening;
    }
    let local = limited(timeout(CONNECT_TIMEOUT, dial_loopback(client, pod, address.port())).await);
    from_attempts(direct, local, pod["spec"].to_string().contains("status.podIP"))
}

/// `knows_address` says that the pod is told its address, and so may listen on that one alone.
fn from_attempts(direct: Attempt, local: Attempt, knows_address: bool) -> Listener {
    match (direct, local) {
        (Attempt::Accepted, _) => Listener::Listening,
        (Attempt::Refused, Attempt::Accepted) => Listener::Elsewhere("127.0.0.1".to_owned()),
        (Attempt::Refused, _) => Listener::Nothing(Vec::new()),
        (Attempt::Failed(_), Attempt::Refused) if !knows_address => Listener::Nothing(Vec::new()),
        (Attempt::Failed(reason), Attempt::Refused) => {
            Listener::Unknown(format!("it is closed on 127.0.0.1, and the pod's address was not reached: {reason}"))
        }
        (Attempt::Failed(reason), Attempt::Accepted) => {
            Listener::Unknown(format!("it is open on 127.0.0.1, but the pod's address was not reached: {reason}"))
        }
        (Attempt::Failed(direct), Attempt::Failed(local)) if direct == local => Listener::Unknown(direct),
        (Attempt::Failed(direct), Attempt::Failed(local)) => {
            Listener::Unknown(format!("proxy: {direct}; port-forward: {local}"))
        }
    }
}

/// Returns whether the pod's node is known to be simulated. A connection to such a pod would only time out.
async fn is_simulated(client: &Client, pod: &Value) -> bool {
    let node = client.get(&format!("/api/v1/nodes/{}", pod.str_at(&["spec", "nodeName"]))).await.ok();
    let node = node.and_then(|node| coracle_json::from_slice::<Value>(&node).ok());
    node.is_some_and(|node| node.label(coracle_well_known::names::SIMULATED).is_some())
}

const SIMULATED: &str = "its node is simulated";
const NO_RIGHT: &str = "no right to use pods/exec, pods/proxy or pods/portforward";

fn brief(error: &anyhow::Error) -> String {
    if coracle_kubectl::ServerError::has_reason(error, coracle_api_meta::reason::FORBIDDEN) {
        NO_RIGHT.to_owned()
    } else {
        format!("{error:#}")
    }
}

async fn read_tables(client: &Client, pod: &Value, protocol: &str) -> Result<String> {
    let ipv4 = format!("/proc/net/{protocol}");
    let ipv6 = format!("/proc/net/{protocol}6");
    let statuses = pod["status"]["containerStatuses"].items().iter();
    let running = statuses.filter(|status| status["state"].get("running").is_some());
    let names: Vec<&str> = running.take(CONTAINERS_MAX).map(|status| status.str_at(&["name"])).collect();
    let mut failure = anyhow!("no container runs");
    for name in names {
        let read = async {
            let mut cat = start_command(client, pod, name, &["cat", &ipv4, &ipv6], false).await?;
            let mut text = String::new();
            (&mut cat.stdout).take(TABLE_BYTES_MAX as u64).read_to_string(&mut text).await?;
            // The exit code says nothing: a kernel without IPv6 lacks the second file.
            let is_whole = text.contains("local_address") && text.len() < TABLE_BYTES_MAX && cat.status.await.is_ok();
            is_whole.then_some(text).ok_or_else(|| anyhow!("its socket table cannot be read with `cat`"))
        };
        match timeout(EXEC_TIMEOUT, read).await {
            Ok(Ok(text)) => return Ok(text),
            Ok(Err(error)) => failure = error,
            Err(_) => return Err(anyhow!("no response")),
        }
    }
    Err(failure)
}

fn listening_sockets(tables: &str, protocol: &str) -> Vec<SocketAddr> {
    let state = if protocol == "TCP" { TCP_LISTENING } else { UDP_UNCONNECTED };
    socket_table::in_state(tables, state).map(|socket| socket.address).collect()
}

fn from_sockets(sockets: &[SocketAddr], address: SocketAddr) -> Listener {
    // `::` accepts IPv4 too.
    let accepts = |ip: IpAddr| ip == address.ip() || (ip.is_unspecified() && (ip.is_ipv6() || address.is_ipv4()));
    let on_port: Vec<IpAddr> = sockets.iter().filter(|it| it.port() == address.port()).map(SocketAddr::ip).collect();
    if on_port.iter().copied().any(accepts) {
        return Listener::Listening;
    }
    if let Some(ip) = on_port.first() {
        return Listener::Elsewhere(if ip.is_unspecified() { "IPv4 addresses".to_owned() } else { ip.to_string() });
    }
    let mut others: Vec<u16> = sockets.iter().filter(|it| accepts(it.ip())).map(SocketAddr::port).collect();
    others.sort();
    others.dedup();
    Listener::Nothing(others)
}

async fn dial_address(client: &Client, pod: &Value, port: u16) -> Result<Attempt> {
    let Some((code, message)) = proxy(client, pod, "", port).await? else { return Ok(Attempt::Accepted) };
    Ok(match message.strip_prefix("error trying to reach service: ") {
        Some(error) if error.contains("connection refused") => Attempt::Refused,
        // The application speaks another protocol.
        Some(error) if !error.contains("dial") => Attempt::Accepted,
        _ if code == 403 => Attempt::Failed(NO_RIGHT.to_owned()),
        _ => Attempt::Failed(message),
    })
}

/// Returns whether a port of a pod answers a TLS handshake. Fails if the answer shows neither.
pub(crate) async fn speaks_tls(client: &Client, pod: &Value, port: u16) -> Result<bool> {
    anyhow::ensure!(!is_simulated(client, pod).await, SIMULATED);
    let answer = timeout(CONNECT_TIMEOUT, proxy(client, pod, "https:", port)).await;
    match answer.map_err(|_| anyhow!("no response"))?? {
        None => Ok(true),
        Some((403, _)) => Err(anyhow!("no right to use pods/proxy")),
        Some((_, message)) if is_plain_answer(&message) => Ok(false),
        // It wants a client certificate.
        Some((_, message)) if message.contains("alert") || message.contains("remote error: tls") => Ok(true),
        Some((_, message)) => Err(anyhow!(message)),
    }
}

/// Whether an error of Go's or our TLS client says that the server answered without TLS.
pub(crate) fn is_plain_answer(error: &str) -> bool {
    let error = error.to_lowercase();
    ["http response to https", "does not look like a tls", "corrupt message"].iter().any(|it| error.contains(it))
}

/// Sends a request to a pod. Returns the API server's code and message, unless the application answered.
async fn proxy(client: &Client, pod: &Value, scheme: &str, port: u16) -> Result<Option<(u16, String)>> {
    let path = format!("/api/v1/namespaces/{}/pods/{scheme}{}:{port}/proxy/.coracle-why", pod.namespace(), pod.name());
    // The transport, because the client would take the application's status for an error, and retry.
    let response = client.transport().send(http::Request::get(path).body(Default::default())?).await?;
    let code = response.status().as_u16();
    if code < 400 {
        return Ok(None);
    }
    let mut body = response.into_body();
    let mut text = Vec::new();
    while text.len() < MESSAGE_BYTES_MAX
        && let Some(Ok(frame)) = body.frame().await
    {
        text.extend(frame.into_data().unwrap_or_default());
    }
    let status = coracle_json::from_slice::<Value>(&text).ok();
    Ok(status.filter(|it| it["kind"] == "Status").map(|status| (code, status.str_at(&["message"]).to_owned())))
}

async fn dial_loopback(client: &Client, pod: &Value, port: u16) -> Result<Attempt> {
    let session = forward_ports(client, pod).await?;
    let mut connection = session.connect(port).await?;
    // The application closes its side in turn, which ends the stream of errors.
    connection.data.writer.shutdown().await.ok();
    let mut message = String::new();
    connection.error.take(MESSAGE_BYTES_MAX as u64).read_to_string(&mut message).await?;
    Ok(match message.to_lowercase() {
        text if text.contains("connection refused") => Attempt::Refused,
        text if text.is_empty() || text.contains("connection reset") => Attempt::Accepted,
        _ => Attempt::Failed(message),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLES: &str = "  sl  local_address rem_address   st
   0: 0100007F:0050 00000000:0000 0A
   1: 00000000:0051 00000000:0000 0A
   2: 0500000A:0052 00000000:0000 0A
   3: 0500000A:0055 0600000A:9999 01
  sl  local_address remote_address st
   0: 00000000000000000000000000000000:0053 00000000000000000000000000000000:0000 0A
   1: 00000000000000000000000001000000:0054 00000000000000000000000000000000:0000 0A
   2: 0000000000000000FFFF00000100007F:0056 00000000000000000000000000000000:0000 0A";

    #[test]
    fn reads_socket_tables() -> Result<()> {
        let elsewhere = |text: &str| Listener::Elsewhere(text.to_owned());
        for (address, expected) in [
            ("10.0.0.5:80", elsewhere("127.0.0.1")),
            ("10.0.0.5:81", Listener::Listening),
            ("10.0.0.5:82", Listener::Listening),
            ("10.0.0.5:83", Listener::Listening),
            ("10.0.0.5:84", elsewhere("::1")),
            ("10.0.0.5:85", Listener::Nothing(vec![81, 82, 83])),
            ("10.0.0.5:86", elsewhere("127.0.0.1")),
            ("[fd00::5]:81", elsewhere("IPv4 addresses")),
            ("[fd00::5]:83", Listener::Listening),
        ] {
            assert_eq!(from_sockets(&listening_sockets(TABLES, "TCP"), address.parse()?), expected, "{address}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_simulated_pod_is_not_dialed() -> Result<()> {
        let api = coracle_fake_api::FakeApi::default();
        let labels = coracle_json::json!({(coracle_well_known::names::SIMULATED): "true"});
        api.put("/api/v1/nodes", coracle_json::json!({"metadata": {"name": "sim", "labels": labels}}));
        api.fail("GET /api/v1/namespaces/ns/pods/", 500);
        let pod = coracle_json::json!({
            "metadata": {"namespace": "ns", "name": "web"}, "spec": {"nodeName": "sim"}, "status": {"podIP": "10.0.0.5"},
        });

        let found = find_listener(&api.client(), &pod, "10.0.0.5:80".parse()?, "TCP").await;
        assert_eq!(found, Listener::Unknown(SIMULATED.to_owned()));
        assert!(speaks_tls(&api.client(), &pod, 443).await.is_err());
        assert_eq!(api.failed_requests(), 0);
        Ok(())
    }

    #[test]
    fn an_open_loopback_port_alone_proves_nothing() {
        let dropped = || Attempt::Failed("no response".to_owned());
        assert!(matches!(from_attempts(dropped(), Attempt::Accepted, false), Listener::Unknown(_)));
        assert!(matches!(from_attempts(dropped(), Attempt::Refused, true), Listener::Unknown(_)));
        assert_eq!(from_attempts(dropped(), Attempt::Refused, false), Listener::Nothing(Vec::new()));
    }
}
