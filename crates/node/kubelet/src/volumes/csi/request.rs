//! What a pod asks of a CSI volume, and the arguments for the driver that follow from it.

use coracle_api_types::Object;
use coracle_plugins::csi::{Enumerated, MountVolume, Strings, VolumeCapability, access_mode, capability};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CSIVolumeSource, PersistentVolumeClaim, PersistentVolumeSpec, Pod, Secret,
    SecretReference,
};
use k8s_openapi::api::storage::v1::CSIDriverSpec;

use super::record::{Record, sha256};
use crate::context::Context;
use crate::volumes::{fs_group, selinux};
use crate::{Error, Result};

/// The lifetime of a token if the CSIDriver names none.
const TOKEN_SECONDS: i64 = 3600;
const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// A pod's use of a PV or of an inline volume.
#[derive(Debug, Clone)]
pub(in crate::volumes) struct Request {
    pub(super) pod: Pod,
    /// `None` for an inline volume.
    pub(super) claim: Option<PersistentVolumeClaim>,
    pub(super) name: String,
    pub(super) source: CSIPersistentVolumeSource,
    pub(super) readonly: bool,
    access_modes: Vec<String>,
    mount_options: Vec<String>,
    block: bool,
}

impl Request {
    /// `spec` belongs to the PV that `claim` is bound to, and has a CSI source.
    pub(in crate::volumes) fn persistent(pod: &Pod, claim: PersistentVolumeClaim, spec: PersistentVolumeSpec) -> Self {
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let sources = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
        // A pod may name a PVC several times, and all share one publication.
        let uses = sources.filter(|source| source.claim_name == claim.name());
        let readonly = uses.map(|source| source.read_only == Some(true)).min().unwrap_or(false);
        Self {
            pod: pod.clone(),
            name: claim.spec.as_ref().and_then(|spec| spec.volume_name.clone()).unwrap_or_default(),
            claim: Some(claim),
            source: spec.csi.unwrap_or_default(),
            readonly,
            access_modes: spec.access_modes.unwrap_or_default(),
            mount_options: spec.mount_options.unwrap_or_default(),
            block: spec.volume_mode.as_deref() == Some("Block"),
        }
    }

    pub(in crate::volumes) fn inline(pod: &Pod, name: &str, source: &CSIVolumeSource) -> Self {
        let secret = source.node_publish_secret_ref.as_ref().map(|secret| SecretReference {
            name: Some(secret.name.clone()),
            namespace: Some(pod.namespace().to_owned()),
        });
        Self {
            pod: pod.clone(),
            claim: None,
            name: name.to_owned(),
            source: CSIPersistentVolumeSource {
                driver: source.driver.clone(),
                volume_handle: format!("csi-{}", sha256(&format!("{}{name}", pod.uid()))),
                fs_type: source.fs_type.clone(),
                volume_attributes: source.volume_attributes.clone(),
                node_publish_secret_ref: secret,
                ..CSIPersistentVolumeSource::default()
            },
            readonly: source.read_only == Some(true),
            access_modes: vec!["ReadWriteOnce".to_owned()],
            mount_options: Vec::new(),
            block: false,
        }
    }

    pub(super) fn record(&self) -> Record {
        let driver = self.source.driver.clone();
        let handle = self.source.volume_handle.clone();
        Record { driver, handle, name: self.name.clone(), block: self.block, ..Record::default() }
    }

    pub(super) fn has_access_mode(&self, mode: &str) -> bool {
        self.access_modes.iter().any(|other| other == mode)
    }

    /// Checks `volumeLifecycleModes`. A driver without a CSIDriver has only persistent volumes.
    pub(super) fn check_lifecycle(&self, spec: Option<&CSIDriverSpec>) -> Result<()> {
        let mode = if self.claim.is_some() { "Persistent" } else { "Ephemeral" };
        let reason = match spec.map(|spec| spec.volume_lifecycle_modes.as_deref().unwrap_or_default()) {
            None if self.claim.is_some() => return Ok(()),
            None => "no CSIDriver object".to_owned(),
            Some(modes) if modes.iter().any(|other| other == mode) => return Ok(()),
            Some(modes) => format!("only supports {modes:?}"),
        };
        Err(Error::message(format!("volume mode {mode:?} not supported by driver {} ({reason})", self.source.driver)))
    }

    pub(super) fn needs_attachment(&self, spec: &CSIDriverSpec) -> bool {
        self.claim.is_some() && spec.attach_required != Some(false)
    }

    /// Returns whether the volume can be mounted with the SELinux label of a pod, which no other pod may then use.
    pub(super) fn takes_mount_label(&self, spec: &CSIDriverSpec) -> bool {
        spec.se_linux_mount == Some(true) && self.access_modes == ["ReadWriteOncePod"] && !self.block
    }

    /// Returns this request with the pod's SELinux label as a mount option, if it has one for the volume.
    pub(super) fn with_mount_label(&self, of_policy: &coracle_selinux::Labels) -> Self {
        let label = self.claim.as_ref().and_then(|claim| selinux::mount_label(&self.pod, claim.name(), of_policy));
        let mut request = self.clone();
        request.mount_options.extend(label.as_deref().map(coracle_selinux::mount_option));
        request
    }

    /// `capabilities` are the driver's.
    pub(super) fn capability(&self, capabilities: &[i32]) -> VolumeCapability {
        let counts_writers = capabilities.contains(&capability::SINGLE_NODE_MULTI_WRITER);
        let value = match self.access_modes.first().map(String::as_str) {
            Some("ReadOnlyMany") => access_mode::MULTI_NODE_READER_ONLY,
            Some("ReadWriteMany") => access_mode::MULTI_NODE_MULTI_WRITER,
            _ if !counts_writers => access_mode::SINGLE_NODE_WRITER,
            Some("ReadWriteOncePod") => access_mode::SINGLE_NODE_SINGLE_WRITER,
            _ => access_mode::SINGLE_NODE_MULTI_WRITER,
        };
        let group = fs_group(&self.pod).filter(|_| capabilities.contains(&capability::VOLUME_MOUNT_GROUP));
        let mount = MountVolume {
            fs_type: self.source.fs_type.clone().unwrap_or_default(),
            mount_flags: self.mount_options.clone(),
            volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
        };
        let (block, mount) = if self.block { (Some(()), None) } else { (None, Some(mount)) };
        VolumeCapability { block, mount, access_mode: Some(Enumerated { value }) }
    }

    /// Returns the group that the kubelet gives the files to. Source: `CSIDriverSpec.fsGroupPolicy`.
    pub(super) fn group_to_apply(&self, spec: &CSIDriverSpec, capabilities: &[i32]) -> Option<u32> {
        let applies = match spec.fs_group_policy.as_deref() {
            _ if self.readonly || self.block || capabilities.contains(&capability::VOLUME_MOUNT_GROUP) => false,
            Some("None") => false,
            Some("File") => true,
            _ => {
                self.source.fs_type.as_ref().is_some_and(|fs_type| !fs_type.is_empty())
                    && (self.has_access_mode("ReadWriteOnce") || self.has_access_mode("ReadWriteOncePod"))
            }
        };
        fs_group(&self.pod).filter(|_| applies)
    }

    /// Returns the `volume_context` and the `secrets` of `NodePublishVolume`.
    pub(super) async fn publish_arguments(&self, ctx: &Context, spec: &CSIDriverSpec) -> Result<(Strings, Strings)> {
        let mut context = self.source.volume_attributes.clone().unwrap_or_default();
        let mut secrets = secrets(ctx, self.source.node_publish_secret_ref.as_ref()).await?;
        if spec.pod_info_on_mount == Some(true) {
            let account = self.pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
            let info = [
                ("pod.name", self.pod.name()),
                ("pod.namespace", self.pod.namespace()),
                ("pod.uid", self.pod.uid()),
                ("serviceAccount.name", account.unwrap_or_default()),
                ("ephemeral", if self.claim.is_none() { "true" } else { "false" }),
            ];
            context.extend(info.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned())));
        }
        let mut tokens = coracle_json::Map::new();
        for wanted in spec.token_requests.iter().flatten() {
            let seconds = wanted.expiration_seconds.unwrap_or(TOKEN_SECONDS);
            let (token, expires) = ctx.tokens.get_with_expiry(&self.pod, &wanted.audience, seconds).await?;
            let status = coracle_json::json!({"token": token, "expirationTimestamp": expires.to_string()});
            tokens.insert(wanted.audience.as_str().into(), status);
        }
        if !tokens.is_empty() {
            let holder = if spec.service_account_token_in_secrets == Some(true) { &mut secrets } else { &mut context };
            holder.insert(TOKENS_KEY.to_owned(), coracle_json::Value::from(tokens).to_string());
        }
        Ok((context, secrets))
    }
}

/// Fetches the content of a Secret that a PV or an inline volume refers to.
pub(super) async fn secrets(ctx: &Context, reference: Option<&SecretReference>) -> Result<Strings> {
    let Some(reference) = reference else { return Ok(Strings::new()) };
    let [namespace, name] = [&reference.namespace, &reference.name].map(|part| part.as_deref().unwrap_or_default());
    let secret = coracle_client::Api::<Secret>::namespaced(&ctx.client, namespace).get(name).await;
    let secret = secret.map_err(|error| {
        Error::message(format!("failed to find the secret {name} in the namespace {namespace} with error: {error}"))
    })?;
    let decode = |(key, value): (String, k8s_openapi::ByteString)| match String::from_utf8(value.0) {
        Ok(value) => Ok((key, value)),
        Err(_) => {
            Err(Error::message(format!("key {key:?} of secret {namespace}/{name} is not UTF-8, as CSI requires")))
        }
    };
    secret.data.into_iter().flatten().map(decode).collect()
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};

    use super::*;

    fn request(mode: &str, fs_type: &str, readonly: &[bool]) -> Request {
        let volume = |readonly| json!({"name": "v", "persistentVolumeClaim": {"claimName": "c", "readOnly": readonly}});
        let volumes: Vec<Value> = readonly.iter().map(volume).collect();
        let pod = json!({"spec": {"containers": [], "securityContext": {"fsGroup": 7}, "volumes": volumes}});
        let claim = PersistentVolumeClaim::from_value(&json!({"metadata": {"name": "c"}})).expect("a claim");
        let spec = json!({"accessModes": [mode], "csi": {"driver": "d", "volumeHandle": "h", "fsType": fs_type}});
        Request::persistent(
            &Pod::from_value(&pod).expect("a pod"),
            claim,
            coracle_json::from_value(spec).expect("a PV"),
        )
    }

    #[test]
    fn fs_group_follows_the_policy() {
        let delegated = [capability::VOLUME_MOUNT_GROUP];
        let cases: [(Option<&str>, &str, &str, &[bool], &[i32], bool); 8] = [
            (None, "ReadWriteOnce", "ext4", &[false], &[], true),
            (None, "ReadWriteOnce", "", &[false], &[], false),
            (None, "ReadWriteMany", "ext4", &[false], &[], false),
            (Some("File"), "ReadWriteMany", "", &[false], &[], true),
            (Some("File"), "ReadWriteOnce", "", &[true], &[], false),
            (Some("File"), "ReadWriteOnce", "", &[true, false], &[], true),
            (Some("File"), "ReadWriteOnce", "", &[false], &delegated, false),
            (Some("None"), "ReadWriteOnce", "ext4", &[false], &[], false),
        ];
        for case @ (policy, mode, fs_type, readonly, capabilities, applies) in cases {
            let spec = CSIDriverSpec { fs_group_policy: policy.map(str::to_owned), ..CSIDriverSpec::default() };
            let group = request(mode, fs_type, readonly).group_to_apply(&spec, capabilities);
            assert_eq!(group, applies.then_some(7), "{case:?}");
        }
        let mount = request("ReadWriteOnce", "", &[false]).capability(&delegated).mount;
        assert_eq!(mount.expect("a file system").volume_mount_group, "7");
    }

    #[test]
    fn access_modes_depend_on_the_driver() {
        let mode = |mode: &str, capabilities: &[i32]| {
            request(mode, "", &[false]).capability(capabilities).access_mode.expect("a mode").value
        };
        let modes = ["ReadWriteOnce", "ReadWriteOncePod", "ReadOnlyMany", "ReadWriteMany"];
        assert_eq!(modes.map(|name| mode(name, &[])), [1, 1, 3, 5]);
        assert_eq!(modes.map(|name| mode(name, &[capability::SINGLE_NODE_MULTI_WRITER])), [7, 6, 3, 5]);
    }

    #[test]
    fn only_an_exclusive_volume_of_a_willing_driver_is_mounted_with_a_label() {
        let spec = |is_willing| CSIDriverSpec { se_linux_mount: Some(is_willing), ..CSIDriverSpec::default() };
        let mut exclusive = request("ReadWriteOncePod", "", &[false]);
        assert!(exclusive.takes_mount_label(&spec(true)) && !exclusive.takes_mount_label(&spec(false)));
        assert!(!request("ReadWriteOnce", "", &[false]).takes_mount_label(&spec(true)));

        let container = json!({
            "name": "a",
            "volumeMounts": [{"name": "v", "mountPath": "/v"}],
            "securityContext": {"seLinuxOptions": {"level": "s0:c1,c2"}},
        });
        exclusive.pod.spec.get_or_insert_default().containers.push(coracle_json::from_value(container).expect("valid"));
        let of_policy =
            coracle_selinux::Labels { process: None, file: "u:o:t:s0".into(), image: String::new(), privileged: None };
        let mount = exclusive.with_mount_label(&of_policy).capability(&[]).mount;
        assert_eq!(mount.expect("a file system").mount_flags, [r#"context="u:o:t:s0:c1,c2""#]);
    }

    #[test]
    fn inline_volumes_need_the_ephemeral_mode() {
        let inline =
            Request::inline(&Pod::default(), "v", &CSIVolumeSource { driver: "d".into(), ..Default::default() });
        let spec = |mode: &str| CSIDriverSpec { volume_lifecycle_modes: Some(vec![mode.into()]), ..Default::default() };
        assert!(inline.check_lifecycle(None).is_err() && inline.check_lifecycle(Some(&spec("Persistent"))).is_err());
        assert!(inline.check_lifecycle(Some(&spec("Ephemeral"))).is_ok());
        assert!(request("ReadWriteOnce", "", &[false]).check_lifecycle(None).is_ok());
    }
}
