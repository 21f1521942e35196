//! Builds the objects of `create configmap` and `create secret`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::{Args, Subcommand};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;

use crate::fields::{named, set_some};

/// Larger data is rejected by the server anyway.
const FILE_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Args)]
pub struct Name {
    /// Name of the object.
    name: String,
    /// Appends a hash of the contents to the name.
    #[arg(long)]
    append_hash: bool,
}

#[derive(Debug, Args)]
pub struct Data {
    #[command(flatten)]
    name: Name,
    /// A key and its value.
    #[arg(long, value_name = "KEY=VALUE")]
    from_literal: Vec<String>,
    /// A file, or a directory whose files each become a key.
    #[arg(long, value_name = "[KEY=]PATH", value_delimiter = ',')]
    from_file: Vec<String>,
    /// A file with lines of `KEY=VALUE`.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from_literal", "from_file"])]
    from_env_file: Vec<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum Secret {
    /// Creates a Secret from files and literals.
    Generic {
        #[command(flatten)]
        data: Data,
        /// Type of the Secret.
        #[arg(long = "type", default_value = "")]
        kind: String,
    },
    /// Creates a Secret from a certificate and its key.
    Tls {
        #[command(flatten)]
        name: Name,
        /// Certificate file, in PEM.
        #[arg(long)]
        cert: PathBuf,
        /// Key file, in PEM.
        #[arg(long)]
        key: PathBuf,
    },
    /// Creates an image pull Secret.
    DockerRegistry {
        #[command(flatten)]
        name: Name,
        /// Host of the registry.
        #[arg(long, default_value = "https://index.docker.io/v1/")]
        docker_server: String,
        /// User name.
        #[arg(long, required_unless_present = "from_file")]
        docker_username: Option<String>,
        /// Password.
        #[arg(long, required_unless_present = "from_file")]
        docker_password: Option<String>,
        /// Docker's config.json, instead of the other flags.
        #[arg(long, value_name = "[KEY=]PATH", conflicts_with_all = ["docker_username", "docker_password"])]
        from_file: Option<String>,
        /// Email address.
        #[arg(long, default_value = "")]
        docker_email: String,
    },
}

fn read(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| std::io::copy(&mut std::io::Read::take(file, FILE_BYTES_MAX + 1), &mut bytes));
    let size = read.with_context(|| format!("error reading {}", path.display()))?;
    ensure!(size <= FILE_BYTES_MAX, "{} is larger than {} MiB", path.display(), FILE_BYTES_MAX >> 20);
    Ok(bytes)
}

/// Reads a PEM file that is to be embedded. UTF-16 becomes UTF-8, which is all that other programs read.
pub fn read_pem(path: &Path) -> Result<Vec<u8>> {
    let bytes = read(path)?;
    Ok(coracle_api_meta::text::decode(bytes.clone()).map_or(bytes, String::into_bytes))
}

impl Data {
    pub fn config_map(&self) -> Result<Value> {
        let mut object = named("v1", "ConfigMap", &self.name.name);
        for (key, bytes) in self.entries()? {
            match String::from_utf8(bytes) {
                Ok(text) => object["data"][key.as_str()] = text.into(),
                Err(binary) => object["binaryData"][key.as_str()] = BASE64.encode(binary.as_bytes()).into(),
            }
        }
        Ok(self.name.finish(object))
    }

    fn entries(&self) -> Result<Vec<(String, Vec<u8>)>> {
        let mut entries = Vec::new();
        let file_name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        for source in &self.from_file {
            match source.split_once('=') {
                Some((key, path)) => entries.push((key.to_owned(), read(Path::new(path))?)),
                None if Path::new(source).is_dir() => {
                    for entry in std::fs::read_dir(source)?.collect::<Result<Vec<_>, _>>()? {
                        if entry.file_type()?.is_file() {
                            entries.push((file_name(&entry.path()), read(&entry.path())?));
                        }
                    }
                }
                None => entries.push((file_name(Path::new(source)), read(Path::new(source))?)),
            }
        }
        for literal in &self.from_literal {
            let (key, value) = literal
                .split_once('=')
                .with_context(|| format!("invalid literal source {literal}, expected key=value"))?;
            entries.push((key.to_owned(), value.into()));
        }
        for path in &self.from_env_file {
            let text = coracle_api_meta::text::decode(read(path)?)?;
            // Unlike `str::lines`, Go's scanner also drops the CR of a last line that has no LF.
            let lines = text.split('\n').map(|line| line.strip_suffix('\r').unwrap_or(line));
            for line in lines.map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#')) {
                // A key alone takes its value from the environment.
                let (key, value) =
                    line.split_once('=').map_or((line, None), |(key, value)| (key, Some(value.to_owned())));
                entries.push((key.to_owned(), value.or_else(|| std::env::var(key).ok()).unwrap_or_default().into()));
            }
        }
        let is_key = |key: &str| !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        if let Some((key, _)) = entries.iter().find(|(key, _)| !is_key(key)) {
            bail!("{key:?} is not a valid key name: it must consist of alphanumeric characters, '-', '_' or '.'");
        }
        entries.sort();
        if let Some([(key, _), _]) = entries.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            bail!("cannot add key {key:?}, another key by that name already exists");
        }
        Ok(entries)
    }
}

impl Secret {
    pub fn object(&self) -> Result<Value> {
        let (name, kind, entries) = match self {
            Self::Generic { data, kind } => (&data.name, kind.as_str(), data.entries()?),
            Self::Tls { name, cert, key } => {
                let cert = read_pem(cert)?;
                let key = read_pem(key)?;
                let has = |pem: &[u8], label: &str| String::from_utf8_lossy(pem).contains(label);
                ensure!(has(&cert, "BEGIN CERTIFICATE-"), "tls: failed to find any PEM data in certificate input");
                ensure!(has(&key, "PRIVATE KEY-"), "tls: failed to find any PEM data in key input");
                coracle_tls::identity(&cert, &key).map_err(|error| anyhow::anyhow!("tls: {error}"))?;
                (name, "kubernetes.io/tls", vec![("tls.crt".to_owned(), cert), ("tls.key".to_owned(), key)])
            }
            Self::DockerRegistry { name, from_file: Some(source), .. } => {
                let (key, path) = source.split_once('=').unwrap_or((".dockerconfigjson", source));
                (name, "kubernetes.io/dockerconfigjson", vec![(key.to_owned(), read(path.as_ref())?)])
            }
            Self::DockerRegistry { name, docker_server, docker_username, docker_password, docker_email, .. } => {
                let [docker_username, docker_password] =
                    [docker_username, docker_password].map(|it| it.as_deref().unwrap_or_default());
                let mut entry = json!({"username": docker_username, "password": docker_password});
                set_some(&mut entry, "email", json!(docker_email));
                entry["auth"] = BASE64.encode(format!("{docker_username}:{docker_password}")).into();
                let config = json!({"auths": {docker_server.as_str(): entry}}).to_string();
                (name, "kubernetes.io/dockerconfigjson", vec![(".dockerconfigjson".to_owned(), config.into())])
            }
        };
        let mut object = named("v1", "Secret", &name.name);
        set_some(&mut object, "type", json!(kind));
        for (key, bytes) in entries {
            object["data"][key.as_str()] = BASE64.encode(bytes).into();
        }
        Ok(name.finish(object))
    }
}

impl Name {
    /// Source: `kubectl/pkg/util/hash`.
    fn finish(&self, mut object: Value) -> Value {
        if !self.append_hash {
            return object;
        }
        let mut hashed =
            json!({"kind": object.kind(), "name": &self.name, "data": object.get("data").unwrap_or(&json!({}))});
        set_some(&mut hashed, "binaryData", object["binaryData"].clone());
        if object.kind() == "Secret" {
            hashed["type"] = object.str_at(&["type"]).into();
        }

        // These digits spell no words.
        let digit = |value: u8| char::from(b"gh2k456789mbcdtf"[usize::from(value)]);
        let hash = digest(&SHA256, crate::output::compact(&hashed).as_ref());
        let suffix: String = hash.as_ref()[..5].iter().flat_map(|byte| [byte >> 4, byte & 15]).map(digit).collect();
        object.set_meta("name", format!("{}-{suffix}", self.name));
        object
    }
}
