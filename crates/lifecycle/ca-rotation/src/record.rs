//! The Secret that holds a rotation and the control planes' reports on it.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use coracle_api_types::k8s_openapi::ByteString;
use coracle_api_types::k8s_openapi::api::core::v1::Secret;
use coracle_bootstrap::{DataDir, Rotation};
use coracle_client::{Api, Client};
use serde::{Deserialize, Serialize};

pub(crate) const NAMESPACE: &str = "kube-system";
pub(crate) const NAME: &str = "coracle-ca-rotation";
const SEALED: &str = "sealed";
/// Present once every machine has finished the last phase.
const COMPLETE: &str = "complete";
/// Followed by the name of a control plane.
pub(crate) const REPORT_PREFIX: &str = "report.";

/// What a control plane has in use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Report {
    /// The CAs, as `coracle_join::trust::report` names them.
    pub authorities: String,
    /// The clients that authenticate with a certificate from the old CA, as `USER at ADDRESS`.
    pub old_clients: Vec<String>,
    /// Why it cannot carry out the phase.
    pub error: Option<String>,
}

pub(crate) struct Record {
    pub rotation: Rotation,
    pub is_complete: bool,
    pub reports: BTreeMap<String, Report>,
}

pub(crate) fn secrets(client: &Client) -> Api<Secret> {
    Api::namespaced(client, NAMESPACE)
}

impl Record {
    pub fn read(secret: &Secret, data_dir: &DataDir) -> Result<Self> {
        let context = || format!("read Secret {NAMESPACE}/{NAME}, which may be deleted if no rotation is under way");
        let data = secret.data.as_ref().with_context(context)?;
        let report = |(key, value): (&String, &ByteString)| {
            Some((key.strip_prefix(REPORT_PREFIX)?.to_owned(), coracle_json::from_slice(&value.0).ok()?))
        };
        Ok(Self {
            rotation: Rotation::open(data_dir, &data.get(SEALED).with_context(context)?.0).with_context(context)?,
            is_complete: data.contains_key(COMPLETE),
            reports: data.iter().filter_map(report).collect(),
        })
    }
}

/// Stores a rotation, and drops the reports on the phase before. Fails with a conflict if `previous` is outdated, so that
/// two commands cannot start two rotations.
pub(crate) async fn write(
    client: &Client,
    previous: Option<Secret>,
    rotation: &Rotation,
    is_complete: bool,
    data_dir: &DataDir,
) -> Result<()> {
    let api = secrets(client);
    let exists = previous.is_some();
    let mut secret = previous.unwrap_or_default();
    secret.metadata.name = Some(NAME.to_owned());
    let data = secret.data.insert(BTreeMap::from([(SEALED.to_owned(), ByteString(rotation.seal(data_dir)?))]));
    data.extend(is_complete.then(|| (COMPLETE.to_owned(), ByteString(b"true".to_vec()))));
    let written = if exists { api.update(&secret).await } else { api.create(&secret).await };
    written.map(drop).with_context(|| format!("write Secret {NAMESPACE}/{NAME}"))
}
