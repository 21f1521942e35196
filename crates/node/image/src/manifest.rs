//! The documents of an image: index, manifest and configuration.
//!
//! Source: OCI image specification 1.1; Docker image manifest version 2, schema 2.

use std::collections::BTreeMap;

use base64::Engine as _;
use serde::{Deserialize, Serialize};

use crate::platform::Platform;
use crate::{Digest, Error, Result, go_json};

pub(crate) const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
pub(crate) const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub(crate) const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
pub(crate) const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
pub(crate) const OCI_LAYER_GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
pub(crate) const OCI_LAYER_ZSTD: &str = "application/vnd.oci.image.layer.v1.tar+zstd";
pub(crate) const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
pub(crate) const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const LAYER_TYPE_PREFIXES: [&str; 2] = ["application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs."];
/// Annotations that mark an entry of an index as an attestation or a signature of another entry.
const REFERRER_ANNOTATIONS: [&str; 2] = ["vnd.docker.reference.type", "io.containerd.manifest.subject"];

/// Overlayfs supports 500 lower directories.
pub(crate) const LAYERS_MAX: usize = 400;
/// How many indexes and manifests may lead to an image.
pub(crate) const INDEX_DEPTH_MAX: usize = 4;

/// A reference to content by digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Descriptor {
    #[serde(default)]
    pub media_type: String,
    pub digest: Digest,
    #[serde(default)]
    pub size: u64,
    #[serde(default, skip_serializing)]
    pub platform: Option<Platform>,
    #[serde(default, skip_serializing)]
    pub annotations: BTreeMap<String, String>,
    #[serde(default, skip_serializing)]
    artifact_type: String,
    /// Where a foreign layer can be downloaded.
    #[serde(default, skip_serializing)]
    pub urls: Vec<String>,
    /// The content itself, in base64.
    #[serde(default, skip_serializing)]
    data: String,
}

impl Descriptor {
    pub fn new(media_type: &str, digest: Digest, size: u64) -> Self {
        Self {
            media_type: media_type.to_owned(),
            digest,
            size,
            platform: None,
            annotations: BTreeMap::new(),
            artifact_type: String::new(),
            urls: Vec::new(),
            data: String::new(),
        }
    }

    /// Returns the content if the descriptor embeds it and it matches the digest.
    pub fn inline_content(&self) -> Option<Vec<u8>> {
        let content = base64::engine::general_purpose::STANDARD.decode(&self.data).ok()?;
        self.digest.matches(&content).then_some(content)
    }

    /// Returns how well an entry of an index suits this machine: lower is better, `None` is no image for it.
    pub fn rank(&self) -> Option<usize> {
        let is_artifact = !["", OCI_CONFIG].contains(&self.artifact_type.as_str());
        if REFERRER_ANNOTATIONS.iter().any(|key| self.annotations.contains_key(*key)) {
            return None;
        }
        match self.platform.as_ref().filter(|platform| !platform.architecture.is_empty()) {
            Some(platform) => platform.rank(coracle_host::info::architecture()),
            None => (!is_artifact).then_some(usize::MAX),
        }
    }
}

/// A list of manifests, usually one for each platform.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Index {
    #[serde(default)]
    pub manifests: Vec<Descriptor>,
}

impl Index {
    /// Returns the entry that suits a platform best.
    pub fn select_for(&self, wanted: &Platform) -> Result<&Descriptor> {
        if wanted.is_native() {
            return self.select(|_| true);
        }
        let rank = |entry: &Descriptor| entry.platform.as_ref()?.rank_for(wanted);
        let best = self.manifests.iter().filter(|entry| rank(entry).is_some()).min_by_key(|entry| rank(entry));
        best.ok_or_else(|| Error::NotFound(format!("no match for platform in manifest: {wanted}: not found")))
    }

    /// Returns the available entry that suits this machine best.
    pub fn select(&self, is_available: impl Fn(&Descriptor) -> bool) -> Result<&Descriptor> {
        let candidates = self.manifests.iter().filter(|entry| entry.rank().is_some() && is_available(entry));
        candidates.min_by_key(|entry| entry.rank()).ok_or_else(|| {
            let architecture = coracle_host::info::architecture();
            Error::NotFound(format!("no match for platform in manifest: linux/{architecture}: not found"))
        })
    }
}

/// An image for one platform.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest {
    #[serde(default)]
    pub schema_version: u32,
    #[serde(default)]
    pub media_type: String,
    pub config: Descriptor,
    #[serde(default)]
    pub layers: Vec<Descriptor>,
}

impl Manifest {
    /// Returns the media type, which OCI manifests may leave out.
    pub fn content_type(&self) -> &str {
        if self.media_type.is_empty() { OCI_MANIFEST } else { &self.media_type }
    }

    /// Returns the `count` layers that the configuration has diff IDs for. Other blobs may be listed among them.
    pub fn filesystem_layers(&self, count: usize) -> Result<Vec<&Descriptor>> {
        let mut layers: Vec<_> = self.layers.iter().collect();
        if layers.len() != count {
            layers.retain(|layer| LAYER_TYPE_PREFIXES.iter().any(|prefix| layer.media_type.starts_with(prefix)));
        }
        if count == 0 && !self.layers.is_empty() {
            let media_type = &self.config.media_type;
            return Err(Error::Corrupt(format!(
                "not a container image: its config of type {media_type:?} has no layers"
            )));
        }
        if layers.len() != count {
            let listed = layers.len();
            return Err(Error::Corrupt(format!("image manifest has {listed} layers, its configuration {count}")));
        }
        match layers.iter().find(|layer| layer.media_type.ends_with("+encrypted")) {
            Some(layer) => Err(Error::Corrupt(format!("layer {} is encrypted, which is not supported", layer.digest))),
            None => Ok(layers),
        }
    }
}

pub(crate) enum Document {
    Index(Index),
    Manifest(Box<Manifest>),
}

impl Document {
    /// Parses an index or a manifest. The content decides which it is, because media types are often wrong.
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        let invalid = |error: coracle_json::Error| Error::Corrupt(format!("unreadable image manifest: {error}"));
        let value = go_json::parse(bytes).map_err(invalid)?;
        if value.get("manifests").is_some() {
            return Ok(Self::Index(coracle_json::from_value(value).map_err(invalid)?));
        }
        if value.get("fsLayers").is_some() {
            return Err(Error::Corrupt("image manifest of Docker schema 1 is not supported".into()));
        }
        let manifest: Manifest = coracle_json::from_value(value).map_err(invalid)?;
        if manifest.layers.len() > LAYERS_MAX {
            return Err(Error::TooLarge(format!("image has more than {LAYERS_MAX} layers")));
        }
        Ok(Self::Manifest(Box::new(manifest)))
    }
}

/// The configuration of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageConfig {
    /// An RFC 3339 time.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub created: String,
    /// Who made it; may be empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub author: String,
    /// The `GOARCH` name, such as `amd64`.
    pub architecture: String,
    /// The variant of the CPU, such as `v7`; may be empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub variant: String,
    /// The `GOOS` name, such as `linux`.
    pub os: String,
    /// How containers of the image run by default.
    pub config: ProcessConfig,
    /// The digests of the uncompressed layers.
    pub rootfs: RootFs,
    /// The steps that made the image, the oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<History>,
    /// The steps that other builds may reuse: see [`crate::InlineCache`].
    #[serde(rename = "coracle.cache.v1", skip_serializing_if = "Vec::is_empty")]
    pub inline_cache: Vec<String>,
}

/// One step in the making of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// An RFC 3339 time.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub created: String,
    /// The instruction or command.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub created_by: String,
    /// Who made it; may be empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub author: String,
    /// Free text, such as the message of a commit.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub comment: String,
    /// Whether the step changed only the configuration.
    #[serde(skip_serializing_if = "is_default")]
    pub empty_layer: bool,
}

/// Docker's `HEALTHCHECK`. Durations are in nanoseconds; 0 stands for the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Healthcheck {
    /// `["NONE"]`, `["CMD", program, ...]` or `["CMD-SHELL", command]`.
    pub test: Vec<String>,
    /// The time between checks.
    #[serde(skip_serializing_if = "is_default")]
    pub interval: i64,
    /// A check that takes longer has failed.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout: i64,
    /// How long after the start failures do not count.
    #[serde(skip_serializing_if = "is_default")]
    pub start_period: i64,
    /// The time between checks during `start_period`.
    #[serde(skip_serializing_if = "is_default")]
    pub start_interval: i64,
    /// The number of consecutive failures that make the container unhealthy.
    #[serde(skip_serializing_if = "is_default")]
    pub retries: i64,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The layers of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RootFs {
    #[serde(rename = "type")]
    pub kind: String,
    /// Digests of the uncompressed layers, the lowest first.
    pub diff_ids: Vec<Digest>,
}

/// The defaults of an image for the container's process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ProcessConfig {
    /// `user[:group]`, as names or numbers; empty for root.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// `NAME=value` entries.
    pub env: Vec<String>,
    /// The program and its first arguments.
    pub entrypoint: Vec<String>,
    /// Appended to `entrypoint`, or the whole command if that is empty.
    pub cmd: Vec<String>,
    /// Empty for `/`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    /// A signal's name or number; empty for `SIGTERM`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    /// Metadata from `LABEL` instructions.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The paths of `VOLUME` instructions. Only the keys matter.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, coracle_json::Value>,
    /// Ports such as `80/tcp`. Only the keys matter.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exposed_ports: BTreeMap<String, coracle_json::Value>,
    /// For containers outside of pods; pods have probes instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<Healthcheck>,
    /// Runs the shell form of Dockerfile instructions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shell: Vec<String>,
    /// Instructions that run when the image is the base of a build.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub on_build: Vec<String>,
}

impl ImageConfig {
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self> {
        go_json::decode(bytes).map_err(|error| Error::Corrupt(format!("unreadable image configuration: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};

    use super::*;

    #[test]
    fn treats_null_as_absent() {
        let text = br#"{"architecture":null,"os":"linux","rootfs":{"type":null,"diff_ids":null},"config":{"Cmd":["sh",null],
            "Entrypoint":null,"Volumes":{"/Data":null},"User":null,"WorkingDir":null,"StopSignal":null,"Labels":{"A":null}}}"#;
        let config = ImageConfig::parse(text).unwrap().config;
        assert_eq!(config.cmd, ["sh", ""]);
        assert!(config.entrypoint.is_empty() && config.volumes.contains_key("/Data"));
        assert_eq!(config.labels["A"], "");
        assert_eq!(ImageConfig::parse(br#"{"config":null,"rootfs":null}"#).unwrap(), ImageConfig::default());
    }

    #[test]
    fn matches_field_names_in_any_case() {
        let text = br#"{"Config":{"cmd":"sh","ENV":["A=b"],"User":"1","user":"2","workingdir":"/w"},"RootFS":{"Type":"layers"}}"#;
        let ImageConfig { config, rootfs, .. } = ImageConfig::parse(text).unwrap();
        assert_eq!((config.cmd, config.env), (vec!["sh".to_owned()], vec!["A=b".to_owned()]));
        assert_eq!([config.user, config.working_dir, rootfs.kind], ["2", "/w", "layers"]);
    }

    #[test]
    fn replaces_invalid_unicode() {
        let text = [br#"{"config":{"Env":["\ud800a","\ud83d\ude00","\\ud800",""#.as_slice(), b"\xff\"]}}"].concat();
        assert_eq!(ImageConfig::parse(&text).unwrap().config.env, ["\u{fffd}a", "\u{1f600}", "\\ud800", "\u{fffd}"]);
    }

    #[test]
    fn selects_the_best_platform_and_skips_attestations() {
        let digest = |name: &str| Digest::of(name.as_bytes());
        let entry = |name: &str| json!({"digest": digest(name), "platform": {"os": "linux", "architecture": name}});
        let select = |entries: Vec<Value>| {
            let text = json!({"manifests": entries}).to_string();
            let Document::Index(index) = Document::parse(text.as_bytes()).unwrap() else { panic!("not an index") };
            index.select(|_| true).ok().map(|entry| entry.digest.clone())
        };
        let native = coracle_host::info::architecture();
        let fallback = if native == "amd64" { "386" } else { "arm" };
        let attestation = json!({"digest": digest("a"), "annotations": {"vnd.docker.reference.type": "attestation"}});
        let unspecified = json!({"digest": digest("any"), "platform": null, "annotations": null});
        assert_eq!(select(vec![entry("s390x"), entry(fallback), entry(native)]), Some(digest(native)));
        assert_eq!(select(vec![unspecified.clone(), entry(fallback)]), Some(digest(fallback)));
        assert_eq!(select(vec![attestation.clone(), unspecified]), Some(digest("any")));
        assert_eq!(select(vec![attestation, entry("s390x")]), None);
    }
}
