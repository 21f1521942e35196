//! The etcd member that Coracle runs on this machine, recorded in `etcd/member.json`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use coracle_well_known::ports;
use serde::{Deserialize, Serialize};

use crate::files::{failed, read};
use crate::{DataDir, Error, EtcdLocation, Result};

const FILE: &str = "member.json";

/// This machine's member of a stacked etcd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StackedMember {
    /// The member's name in the etcd cluster.
    pub name: String,
    /// The address of both ports, which the other members have on record.
    pub address: IpAddr,
    /// The `etcd` program.
    pub binary: PathBuf,
    /// Client URLs of the other members, as last seen. With any, this member never creates a new cluster.
    pub others: Vec<String>,
}

impl StackedMember {
    /// The port on which the member serves API servers.
    pub const CLIENT_PORT: u16 = ports::ETCD_CLIENT;
    /// The port on which members talk to each other.
    pub const PEER_PORT: u16 = ports::ETCD_PEER;
    /// The file in `etcd` with the boot ID, the PID and the start time of the process, separated by spaces.
    pub const PROCESS_FILE: &str = "pid";

    /// Returns the PID of the etcd that was started last, and the text of [`Self::PROCESS_FILE`]. It may have exited.
    #[must_use]
    pub fn last_process(data_dir: &DataDir) -> Option<(i32, String)> {
        let recorded = std::fs::read_to_string(data_dir.etcd().join(Self::PROCESS_FILE)).ok()?;
        Some((recorded.split(' ').nth(1)?.parse().ok()?, recorded))
    }

    /// Returns `None` unless the cluster keeps its data in a stacked etcd.
    pub fn load(data_dir: &DataDir) -> Result<Option<Self>> {
        // The member is recorded before the cluster moves into it.
        if EtcdLocation::load(data_dir)?.is_none() {
            return Ok(None);
        }
        let path = data_dir.etcd().join(FILE);
        let damaged = |error: coracle_json::Error| Error::Damaged {
            path: path.clone(),
            reason: format!("{error}: put it back from a copy, or run `coracle reset --keep-volumes` and join again"),
        };
        read(&path)?.map(|text| coracle_json::from_str(&text).map_err(damaged)).transpose()
    }

    /// Writes the record, unless the file already has this content.
    pub fn save(&self, data_dir: &DataDir) -> Result<()> {
        let path = data_dir.etcd().join(FILE);
        let text = coracle_json::to_string_pretty(self)
            .map_err(|error| failed("write", &path)(std::io::Error::other(error.to_string())))?;
        if read(&path)?.as_ref() == Some(&text) { Ok(()) } else { crate::write_private(&path, text.as_bytes()) }
    }

    /// Returns the URL that API servers connect to.
    #[must_use]
    pub fn client_url(&self) -> String {
        format!("https://{}", SocketAddr::new(self.address, Self::CLIENT_PORT))
    }

    /// Returns the URL that the other members connect to.
    #[must_use]
    pub fn peer_url(&self) -> String {
        format!("https://{}", SocketAddr::new(self.address, Self::PEER_PORT))
    }

    /// Returns how the API server reaches this member.
    #[must_use]
    pub fn location(&self, data_dir: &DataDir, prefix: &str) -> EtcdLocation {
        EtcdLocation {
            servers: vec![self.client_url()],
            prefix: prefix.to_owned(),
            ca_file: Some(data_dir.pki("etcd-ca.crt")),
            cert_file: Some(data_dir.pki("etcd-client.crt")),
            key_file: Some(data_dir.pki("etcd-client.key")),
            encryption_provider_config: None,
        }
    }
}
