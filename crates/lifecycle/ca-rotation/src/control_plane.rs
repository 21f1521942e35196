//! What each control plane does during a rotation: it carries out the phase, and reports.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use base64::Engine as _;
use coracle_api_types::k8s_openapi::api::core::v1::Secret;
use coracle_bootstrap::{DataDir, Phase, Rotation};
use coracle_client::{Client, Informer, ListParams, Patch, PatchParams};
use coracle_json::json;
use coracle_tasks::{blocking, warn_limited};
use tokio_util::sync::CancellationToken;

use crate::record::{NAME, NAMESPACE, REPORT_PREFIX, Record, Report, secrets};

/// How often the report is brought up to date while a rotation is under way.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIME_MAX: Duration = Duration::from_secs(30);
const REPORTED_CLIENTS_MAX: usize = 20;

/// The running components of a control plane.
pub trait ControlPlane: Send {
    /// Applies `rotation` to the data directory, and puts the CAs and certificates into use. Returns the CAs.
    fn adopt(&mut self, rotation: &Rotation) -> impl Future<Output = Result<String>> + Send;
    /// Returns the users, with their addresses, that still authenticate with a certificate from the CAs in `pem`.
    fn clients_of(&self, pem: &str) -> Vec<(String, IpAddr)>;
}

/// Follows the cluster's rotations as the control plane `name`. Never returns.
pub async fn follow(
    mut plane: impl ControlPlane,
    name: String,
    admin: Client,
    data_dir: DataDir,
    stop: CancellationToken,
) {
    let by_name = ListParams::default().fields(&format!("metadata.name={NAME}"));
    let informer = Informer::start(secrets(&admin), by_name, stop);
    let mut changes = informer.subscribe();
    let mut adopted = None;
    loop {
        changes.next().await;
        while let Some(secret) = informer.get(NAMESPACE, NAME) {
            match step(&mut plane, &mut adopted, &name, &secret, &admin, &data_dir).await {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) => warn_limited!("failed to follow the rotation of the cluster's CA: {error:#}"),
            }
            drop(tokio::time::timeout(REPORT_INTERVAL, changes.next()).await);
        }
    }
}

/// Returns whether the rotation is complete. `adopted` remembers the last phase that is in use, with its CAs.
async fn step(
    plane: &mut impl ControlPlane,
    adopted: &mut Option<(Rotation, String)>,
    name: &str,
    secret: &Secret,
    admin: &Client,
    data_dir: &DataDir,
) -> Result<bool> {
    let Record { rotation, is_complete, reports } = blocking(|| Record::read(secret, data_dir))?;
    let mut report = Report::default();
    if adopted.as_ref().is_none_or(|(adopted, _)| *adopted != rotation) {
        match plane.adopt(&rotation).await {
            Ok(bundle) => {
                *adopted = Some((rotation.clone(), coracle_join::trust::report(&bundle)));
                if !is_complete {
                    use_own_kubeconfig(data_dir).await;
                }
            }
            Err(error) if is_complete => return Err(error),
            Err(error) => report.error = Some(format!("{error:#}")),
        }
    }
    if is_complete {
        return Ok(true);
    }
    report.authorities = adopted.as_ref().map(|(_, authorities)| authorities.clone()).unwrap_or_default();
    if rotation.phase == Phase::Reissue {
        let clients = plane.clients_of(&rotation.old_pem).into_iter().take(REPORTED_CLIENTS_MAX);
        report.old_clients = clients.map(|(user, address)| format!("{} at {address}", user.escape_debug())).collect();
    }
    if reports.get(name) != Some(&report) {
        let encoded = base64::engine::general_purpose::STANDARD.encode(coracle_json::to_vec(&report)?);
        let mut patch = json!({"data": {}});
        patch["data"][format!("{REPORT_PREFIX}{name}").as_str()] = encoded.into();
        secrets(admin).patch(NAME, &Patch::Merge(patch), &PatchParams::default()).await?;
    }
    Ok(false)
}

/// Connects once with this machine's new kubeconfig, so that its earlier use no longer counts as a client of the old CA.
/// If this fails, the command names that client.
async fn use_own_kubeconfig(data_dir: &DataDir) {
    if let Ok(client) = blocking(|| crate::command::connect(data_dir)) {
        drop(tokio::time::timeout(CONNECT_TIME_MAX, client.get("/version")).await);
    }
}
