//! The root-only socket through which `coracle node` reaches the running cluster. Each side sends one JSON document.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_bootstrap::DataDir;
use coracle_instance::{HostNames, Scope};
use coracle_tasks::warn_limited;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use crate::LocalNodes;

const MESSAGE_BYTES_MAX: u64 = 1 << 20;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An operation on the local nodes. It is answered when it is complete.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// Changes nothing.
    List,
    /// Creates and starts a node.
    Add {
        /// `None` for the first free one from `node-2` on.
        name: Option<String>,
    },
    /// Starts a stopped node.
    Start {
        /// The node's name.
        name: String,
    },
    /// Kills a node's agent, and leaves its pods and its link.
    StopAgent {
        /// The node's name.
        name: String,
    },
    /// Stops a node as a power cut would.
    Stop {
        /// The node's name.
        name: String,
    },
    /// Stops a node, and deletes its Node and its data.
    Remove {
        /// The node's name.
        name: String,
        /// Whether to delete its volumes too.
        force: bool,
    },
}

/// The state of a local node.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeRow {
    /// The Node's name.
    pub name: String,
    /// Its IPv4 address on the bridge.
    pub address: IpAddr,
    /// Whether its agent is supervised.
    pub running: bool,
    /// The agent's process ID.
    pub pid: Option<u32>,
    /// The path of its data directory.
    pub data_dir: String,
}

type Response = Result<Vec<NodeRow>, String>;

fn socket_path(instance: &str) -> PathBuf {
    HostNames::of(instance).run_dir.join("local-nodes.sock")
}

/// Sends a request to the cluster that runs from `data_dir`, and returns the nodes that it concerns.
pub async fn call(data_dir: &DataDir, request: &Request) -> Result<Vec<NodeRow>> {
    let settings = coracle_bootstrap::load_settings(data_dir)?;
    let root = data_dir.root().display();
    if settings.init.is_some() || settings.server.is_some() {
        bail!(
            "a cluster of `coracle init` has no local nodes: to add a machine, run `coracle token create --print-join-command` on the control plane"
        );
    }
    if settings.local_nodes_cidr.is_none() {
        bail!("the cluster in {root} has no local nodes: start it with `coracle up --nodes 2` or more");
    }
    let connected = match coracle_bootstrap::is_copy(data_dir, &settings) {
        true => Err(ErrorKind::NotFound.into()),
        false => UnixStream::connect(socket_path(&settings.instance)).await,
    };
    let mut stream = match connected {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
            bail!("the cluster in {root} is not running: start it with `coracle up`")
        }
        connected => connected.context("connect to the cluster, which needs root")?,
    };
    send(&mut stream, request).await?;
    let response: Response = receive(&mut stream).await.context("the cluster stopped before it responded")?;
    response.map_err(anyhow::Error::msg)
}

/// Serves requests until the cluster stops.
pub fn serve(instance: &str, nodes: Arc<LocalNodes>, scope: &Scope) -> Result<()> {
    let path = socket_path(instance);
    // The data directory's lock guarantees that no other process listens on it.
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path).with_context(|| format!("listen on {}", path.display()))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
    let requests = scope.clone();
    scope.spawn("local nodes socket", async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => requests.spawn_request("local nodes request", respond(nodes.clone(), stream)),
                Err(error) => {
                    warn_limited!(%error, "failed to accept a connection of `coracle node`");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    });
    Ok(())
}

async fn respond(nodes: Arc<LocalNodes>, mut stream: UnixStream) {
    let result = async { nodes.handle(receive(&mut stream).await?).await }.await;
    let response: Response = result.map_err(|error| format!("{error:#}"));
    // The client may have disconnected.
    let _ = send(&mut stream, &response).await;
}

async fn send(stream: &mut UnixStream, message: &impl Serialize) -> Result<()> {
    let bytes = coracle_json::to_vec(message)?;
    stream.write_all(&bytes).await?;
    Ok(stream.shutdown().await?)
}

async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> Result<T> {
    let mut bytes = Vec::new();
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes).await?;
    Ok(coracle_json::from_slice(&bytes)?)
}

#[cfg(test)]
mod tests {
    use coracle_bootstrap::{ClusterSettings, FORMAT_VERSION, InitSettings};

    use super::*;

    #[test]
    fn requests_keep_their_wire_format() -> Result<()> {
        for (request, expected) in [
            (Request::List, r#""list""#),
            (Request::Add { name: None }, r#"{"add":{"name":null}}"#),
            (Request::Remove { name: "a".to_owned(), force: true }, r#"{"remove":{"name":"a","force":true}}"#),
        ] {
            assert_eq!(coracle_json::to_string(&request)?, expected);
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_message_has_a_size_limit() -> Result<()> {
        for (length, is_accepted) in [(1 << 19, true), (1 << 20, false)] {
            let (mut sender, mut receiver) = UnixStream::pair()?;
            let text = "x".repeat(length);
            let (_, received) =
                tokio::join!(send(&mut sender, &text), async move { receive::<String>(&mut receiver).await });
            assert_eq!(received.is_ok(), is_accepted);
        }
        Ok(())
    }

    #[tokio::test]
    async fn explains_why_there_is_no_socket() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(dir.path());
        let instance = coracle_instance::instance_name(dir.path());
        let plain = ClusterSettings {
            format_version: FORMAT_VERSION,
            instance,
            root: dir.path().to_owned(),
            ..ClusterSettings::default()
        };
        for (settings, expected) in [
            (plain.clone(), "start it with `coracle up --nodes 2`"),
            (ClusterSettings { init: Some(InitSettings::default()), ..plain.clone() }, "coracle token create"),
            (ClusterSettings { local_nodes_cidr: Some("10.243.0.0/24".to_owned()), ..plain }, "is not running"),
        ] {
            coracle_bootstrap::save_settings(&data_dir, &settings)?;
            let error = call(&data_dir, &Request::List).await.expect_err(expected).to_string();
            assert!(error.contains(expected), "{error}");
        }
        Ok(())
    }
}
