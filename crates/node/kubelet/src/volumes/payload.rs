//! Computes the files of `configMap`, `secret`, `downwardAPI` and `projected` volumes.

use std::time::Instant;

use coracle_api_types::Object as _;
use coracle_budget::Allowance;
use coracle_plan_pods::content::file_bytes;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, DownwardAPIVolumeFile, KeyToPath, Pod, PodCertificateProjection, ProjectedVolumeSource,
    Secret, ServiceAccountTokenProjection, Volume, VolumeProjection,
};

use super::atomic::{File, Files};
use super::reservation::Reservation;
use crate::context::Context;
use crate::fieldpath::{self, DownwardApiValues};
use crate::tokens::Issued;
use crate::{Error, Result};

const PROJECTED: &str = "kubernetes.io~projected";
const MODE_DEFAULT: i32 = 0o644;
/// Source: `ServiceAccountTokenProjection.expirationSeconds`.
const TOKEN_SECONDS_DEFAULT: i64 = 3600;
/// For all such volumes of a pod together. Each item can repeat a value of a megabyte.
const POD_BYTES_MAX: usize = 128 << 20;
/// What a file is charged beside its content.
const FILE_BYTES: usize = 1 << 10;

/// What the volumes of a pod share while they are set up or refreshed.
pub(crate) struct Round {
    /// When a projected token must next be refreshed.
    pub(crate) refresh: Option<Instant>,
    /// Why the volume that is being built keeps a token that is due for renewal.
    pub(crate) renewal_error: Option<Error>,
    allowance: Allowance,
    /// For the volume that is being built or written.
    reservation: Option<Reservation>,
    /// The name of that volume.
    volume: String,
}

impl Round {
    pub(crate) fn new() -> Self {
        Self {
            refresh: None,
            renewal_error: None,
            allowance: Allowance::new(POD_BYTES_MAX),
            reservation: None,
            volume: String::new(),
        }
    }

    fn charge(&mut self, bytes: usize) -> Result<()> {
        self.allowance
            .take(FILE_BYTES + bytes)
            .map_err(|fault| Error::TooLarge("the content of the pod's volumes", fault))?;
        self.reservation.as_mut().map_or(Ok(()), |reservation| reservation.grow(FILE_BYTES + bytes))
    }
}

pub(crate) struct Payload {
    pub(crate) files: Files,
    /// The files must not be written to disk.
    pub(crate) in_memory: bool,
}

/// Returns the directory name of the volume's plugin, or `None` if the volume is of another type.
pub(crate) fn plugin_dir(volume: &Volume) -> Option<&'static str> {
    match volume {
        Volume { config_map: Some(_), .. } => Some("kubernetes.io~configmap"),
        Volume { secret: Some(_), .. } => Some("kubernetes.io~secret"),
        Volume { downward_api: Some(_), .. } => Some("kubernetes.io~downward-api"),
        Volume { projected: Some(_), .. } => Some(PROJECTED),
        _ => None,
    }
}

/// Returns the current content of a volume, or `None` if it is of another type.
pub(crate) async fn of(
    ctx: &Context,
    pod: &Pod,
    volume: &Volume,
    downward_values: &DownwardApiValues,
    round: &mut Round,
) -> Result<Option<Payload>> {
    round.reservation = Some(Reservation::new(&ctx.contents, pod, &volume.name));
    round.volume.clone_from(&volume.name);
    let payload = build(ctx, pod, volume, downward_values, round).await?;

    if let Some(Payload { files, in_memory: true, .. }) = &payload
        && let Some(reservation) = &mut round.reservation
    {
        reservation.keep(files.iter().map(|(path, file)| file_bytes(path, file.bytes.len())).sum())?;
    }
    Ok(payload)
}

async fn build(
    ctx: &Context,
    pod: &Pod,
    volume: &Volume,
    downward_values: &DownwardApiValues,
    round: &mut Round,
) -> Result<Option<Payload>> {
    if let Some(source) = &volume.config_map {
        let mode = source.default_mode.unwrap_or(MODE_DEFAULT);
        let files = config_map(ctx, pod, &source.name, source.items.as_deref(), source.optional, mode, round).await?;
        return Ok(Some(Payload { files, in_memory: false }));
    }
    if let Some(source) = &volume.secret {
        let mode = source.default_mode.unwrap_or(MODE_DEFAULT);
        let name = source.secret_name.as_deref().unwrap_or_default();
        let files = secret(ctx, pod, name, source.items.as_deref(), source.optional, mode, round).await?;
        return Ok(Some(Payload { files, in_memory: true }));
    }
    if let Some(source) = &volume.downward_api {
        let mode = source.default_mode.unwrap_or(MODE_DEFAULT);
        let files = downward(pod, source.items.as_deref(), downward_values, mode, round)?;
        return Ok(Some(Payload { files, in_memory: true }));
    }
    if let Some(source) = &volume.projected {
        let files = projected(ctx, pod, source, downward_values, round).await?;
        return Ok(Some(Payload { files, in_memory: true }));
    }
    Ok(None)
}

async fn projected(
    ctx: &Context,
    pod: &Pod,
    volume: &ProjectedVolumeSource,
    downward_values: &DownwardApiValues,
    round: &mut Round,
) -> Result<Files> {
    let mode = volume.default_mode.unwrap_or(MODE_DEFAULT);
    let mut files = Files::new();
    let mut errors = Vec::new();
    for source in volume.sources.iter().flatten() {
        match project(ctx, pod, source, downward_values, mode, round).await {
            Ok(more) => files.extend(more),
            Err(error @ (Error::TooLarge(..) | Error::NamespaceFull(_))) => return Err(error),
            Err(error) => errors.push(error.to_string()),
        }
    }
    match errors.as_slice() {
        [] => Ok(files),
        [one] => Err(Error::message(one.clone())),
        many => Err(Error::message(format!("[{}]", many.join(", ")))),
    }
}

async fn project(
    ctx: &Context,
    pod: &Pod,
    source: &VolumeProjection,
    downward_values: &DownwardApiValues,
    mode: i32,
    round: &mut Round,
) -> Result<Files> {
    if let Some(source) = &source.config_map {
        return config_map(ctx, pod, &source.name, source.items.as_deref(), source.optional, mode, round).await;
    }
    if let Some(source) = &source.secret {
        return secret(ctx, pod, &source.name, source.items.as_deref(), source.optional, mode, round).await;
    }
    if let Some(source) = &source.downward_api {
        return downward(pod, source.items.as_deref(), downward_values, mode, round);
    }
    if let Some(source) = &source.service_account_token {
        return token(ctx, pod, source, mode, round).await;
    }
    if let Some(source) = &source.cluster_trust_bundle {
        let pem = ctx.trust_bundles.get(pod.uid(), source).await?;
        return Ok([(source.path.clone(), credential_file(pod, pem, mode, round)?)].into());
    }
    if let Some(source) = &source.pod_certificate {
        return certificate(ctx, pod, source, mode, round).await;
    }
    // The API allows a projection without a source.
    Ok(Files::new())
}

async fn token(
    ctx: &Context,
    pod: &Pod,
    source: &ServiceAccountTokenProjection,
    mode: i32,
    round: &mut Round,
) -> Result<Files> {
    let seconds = source.expiration_seconds.unwrap_or(TOKEN_SECONDS_DEFAULT);
    let audience = source.audience.as_deref().unwrap_or_default();
    let Issued { text, renew, renewal_error } = ctx.tokens.get(pod, audience, seconds).await?;
    round.renewal_error = renewal_error.or(round.renewal_error.take());
    round.refresh = Some(round.refresh.map_or(renew, |earlier| earlier.min(renew)));
    Ok([(source.path.clone(), credential_file(pod, text, mode, round)?)].into())
}

async fn certificate(
    ctx: &Context,
    pod: &Pod,
    source: &PodCertificateProjection,
    mode: i32,
    round: &mut Round,
) -> Result<Files> {
    let credential = ctx.pod_certificates.get(ctx, pod, source).await;
    let dir = super::volume_dir(ctx, pod, PROJECTED, &round.volume);
    let paths = [
        (&source.credential_bundle_path, true, true),
        (&source.key_path, true, false),
        (&source.certificate_chain_path, false, true),
    ];

    let mut files = Files::new();
    for (path, has_key, has_chain) in paths {
        let Some(path) = path.as_ref().filter(|path| !path.is_empty()) else { continue };
        let text = match &credential {
            Ok(new) => {
                [if has_key { &*new.key_pem } else { "" }, if has_chain { &*new.chain_pem } else { "" }].concat()
            }
            // After a restart of the kubelet, containers go on with what the volume has. That is in memory.
            Err(error) => std::fs::read_to_string(dir.join(path)).map_err(|_| Error::message(error.to_string()))?,
        };
        files.insert(path.clone(), credential_file(pod, text, mode, round)?);
    }
    Ok(files)
}

/// Returns a file that only the pod's user or group can read, if the pod has one.
fn credential_file(pod: &Pod, text: String, mode: i32, round: &mut Round) -> Result<File> {
    round.charge(text.len())?;
    let user = common_user(pod);
    let mode = if user.is_some() || super::fs_group(pod).is_some() { 0o600 } else { mode };
    Ok(File { bytes: text.into_bytes(), mode: bits(mode), user })
}

/// Returns the UID that all containers run as, if there is one. Tokens are then readable only by that user.
fn common_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let pod_user = spec.security_context.as_ref().and_then(|context| context.run_as_user);
    let user = |container: &Container| {
        container.security_context.as_ref().and_then(|context| context.run_as_user).or(pod_user)
    };
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let mut users = spec.containers.iter().chain(init).map(user);
    let first = users.next()??;
    users.all(|user| user == Some(first)).then(|| u32::try_from(first).ok())?
}

fn bits(mode: i32) -> u32 {
    u32::try_from(mode).unwrap_or(0o644) & 0o777
}

async fn config_map(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    items: Option<&[KeyToPath]>,
    optional: Option<bool>,
    mode: i32,
    round: &mut Round,
) -> Result<Files> {
    let optional = optional == Some(true);
    let Some(map) = ctx.config_maps.get(pod, name).await? else {
        return absent(optional, format!("configmap \"{name}\" not found"));
    };
    let map: &ConfigMap = &map;
    let binary = map.binary_data.iter().flatten().map(|(key, value)| (key.as_str(), value.0.as_slice()));
    let text = map.data.iter().flatten().map(|(key, value)| (key.as_str(), value.as_bytes()));
    let missing = |key: &str| format!("configmap references non-existent config key: {key}");
    select_items(binary.chain(text).collect(), items, optional, mode, round, missing)
}

async fn secret(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    items: Option<&[KeyToPath]>,
    optional: Option<bool>,
    mode: i32,
    round: &mut Round,
) -> Result<Files> {
    let optional = optional == Some(true);
    let Some(secret) = ctx.secrets.get(pod, name).await? else {
        return absent(optional, format!("secret \"{name}\" not found"));
    };
    let secret: &Secret = &secret;
    let data = secret.data.iter().flatten().map(|(key, ByteString(value))| (key.as_str(), value.as_slice()));
    select_items(data.collect(), items, optional, mode, round, |key| {
        format!("references non-existent secret key: {key}")
    })
}

fn absent(optional: bool, message: String) -> Result<Files> {
    if optional { Ok(Files::new()) } else { Err(Error::message(message)) }
}

fn select_items(
    data: std::collections::BTreeMap<&str, &[u8]>,
    items: Option<&[KeyToPath]>,
    optional: bool,
    mode: i32,
    round: &mut Round,
    missing: impl Fn(&str) -> String,
) -> Result<Files> {
    // Many sources can each select one key of a large object.
    round.charge(data.len())?;
    let Some(items) = items.filter(|items| !items.is_empty()) else {
        data.values().try_for_each(|bytes| round.charge(bytes.len()))?;
        let all = data
            .into_iter()
            .map(|(key, bytes)| (key.to_owned(), File { bytes: bytes.to_vec(), mode: bits(mode), user: None }));
        return Ok(all.collect());
    };
    let mut files = Files::new();
    for item in items {
        match data.get(item.key.as_str()) {
            Some(bytes) => {
                round.charge(bytes.len())?;
                let mode = bits(item.mode.unwrap_or(mode));
                files.insert(item.path.clone(), File { bytes: bytes.to_vec(), mode, user: None });
            }
            None if optional => {}
            None => return Err(Error::message(missing(&item.key))),
        }
    }
    Ok(files)
}

fn downward(
    pod: &Pod,
    items: Option<&[DownwardAPIVolumeFile]>,
    downward_values: &DownwardApiValues,
    mode: i32,
    round: &mut Round,
) -> Result<Files> {
    let mut files = Files::new();
    for item in items.unwrap_or_default() {
        let text = if let Some(selector) = &item.field_ref {
            fieldpath::field(pod, selector, downward_values)?
        } else if let Some(selector) = &item.resource_field_ref {
            fieldpath::resource(pod, &Container::default(), selector, downward_values)?
        } else {
            continue;
        };
        round.charge(text.len())?;
        let file = File { bytes: text.into_bytes(), mode: bits(item.mode.unwrap_or(mode)), user: None };
        files.insert(item.path.clone(), file);
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_that_repeat_a_value_share_one_limit() {
        let value = vec![0; 1 << 20];
        let items = Vec::from_iter((0..50).map(|path| KeyToPath {
            key: "k".to_owned(),
            path: path.to_string(),
            ..KeyToPath::default()
        }));
        let mut round = Round::new();
        let mut volume = || {
            select_items([("k", value.as_slice())].into(), Some(&items), false, 0, &mut round, str::to_owned)
                .map(|files| files.len())
        };
        assert!(matches!([volume(), volume(), volume()], [Ok(50), Ok(50), Err(Error::TooLarge(..))]));
    }
}
