//! Builds the objects of `create deployment`, `create secret` and the like from flags.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::{Args, Subcommand};
use coracle_api_meta::Value;
use coracle_json::json;
use coracle_order::Order as _;

use super::connection::Connection;
use super::discovery::Discovery;
use super::generate_job::Job;
use super::generate_network::{Ingress, Service};
use super::generate_rbac::{Binding, Role};
use super::write::set_some;

/// Larger data is rejected by the server anyway.
const FILE_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Subcommand)]
pub enum Generator {
    /// Creates a Deployment.
    #[command(alias = "deploy")]
    Deployment(Deployment),
    /// Creates a namespace.
    #[command(alias = "ns")]
    Namespace {
        /// Name of the namespace.
        name: String,
    },
    /// Creates a ConfigMap.
    #[command(alias = "cm")]
    Configmap(Data),
    /// Creates a Secret.
    #[command(subcommand)]
    Secret(Secret),
    /// Creates a ServiceAccount.
    #[command(alias = "sa")]
    Serviceaccount {
        /// Name of the ServiceAccount.
        name: String,
    },
    /// Creates a Role with one set of verbs.
    Role(Role),
    /// Creates a ClusterRole with one set of verbs.
    Clusterrole(Role),
    /// Creates a RoleBinding.
    Rolebinding(Binding),
    /// Creates a ClusterRoleBinding.
    Clusterrolebinding(Binding),
    /// Creates a Service for the pods with the label `app=NAME`.
    #[command(subcommand, alias = "svc")]
    Service(Service),
    /// Creates an Ingress.
    #[command(alias = "ing")]
    Ingress(Ingress),
    /// Creates a Job.
    Job(Job),
}

#[derive(Debug, Args)]
pub struct Deployment {
    /// Name of the Deployment.
    name: String,
    /// Image of a container. May be repeated.
    #[arg(long, required = true, value_delimiter = ',')]
    image: Vec<String>,
    /// Number of pods.
    #[arg(long, short, default_value_t = 1)]
    replicas: u32,
    /// Port that the container exposes.
    #[arg(long)]
    port: Option<u16>,
    /// Command of the container.
    #[arg(last = true)]
    command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Data {
    /// Name of the object.
    name: String,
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
        /// Name of the Secret.
        name: String,
        /// Certificate file, in PEM.
        #[arg(long)]
        cert: PathBuf,
        /// Key file, in PEM.
        #[arg(long)]
        key: PathBuf,
    },
    /// Creates an image pull Secret.
    DockerRegistry {
        /// Name of the Secret.
        name: String,
        /// Host of the registry.
        #[arg(long, default_value = "https://index.docker.io/v1/")]
        docker_server: String,
        /// User name.
        #[arg(long)]
        docker_username: String,
        /// Password.
        #[arg(long)]
        docker_password: String,
        /// Email address.
        #[arg(long, default_value = "")]
        docker_email: String,
    },
}

pub fn named(api_version: &str, kind: &str, name: &str) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}})
}

impl Generator {
    pub async fn object(&self, connection: &Connection, discovery: &Discovery) -> Result<Value> {
        Ok(match self {
            Self::Deployment(deployment) => deployment.object()?,
            Self::Namespace { name } => {
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}, "spec": {}, "status": {}})
            }
            Self::Serviceaccount { name } => named("v1", "ServiceAccount", name),
            Self::Configmap(data) => {
                let mut object = named("v1", "ConfigMap", &data.name);
                for (key, bytes) in data.entries()? {
                    match String::from_utf8(bytes) {
                        Ok(text) => object["data"][key.as_str()] = text.into(),
                        Err(binary) => object["binaryData"][key.as_str()] = BASE64.encode(binary.as_bytes()).into(),
                    }
                }
                object
            }
            Self::Secret(secret) => secret.object()?,
            Self::Role(role) => role.object("Role", discovery)?,
            Self::Clusterrole(role) => role.object("ClusterRole", discovery)?,
            Self::Rolebinding(binding) => binding.object("RoleBinding")?,
            Self::Clusterrolebinding(binding) => binding.object("ClusterRoleBinding")?,
            Self::Service(service) => service.object()?,
            Self::Ingress(ingress) => ingress.object()?,
            Self::Job(job) => job.object(connection, discovery).await?,
        })
    }
}

impl Deployment {
    fn object(&self) -> Result<Value> {
        ensure!(
            self.image.len() == 1 || self.command.is_empty(),
            "error: cannot specify multiple --image options and command"
        );
        let container = |image: &String| {
            let name = image.rsplit('/').next().and_then(|name| name.split([':', '@']).next()).unwrap_or_default();
            let mut container = json!({"name": name.replace(['_', '.'], "-"), "image": image, "resources": {}});
            set_some(&mut container, "command", json!(&self.command));
            container
        };
        let mut containers: Vec<Value> = self.image.iter().map(container).collect();
        if let (Some(first), Some(port)) = (containers.first_mut(), self.port) {
            first["ports"] = json!([{"containerPort": port}]);
        }
        let labels = json!({"app": &self.name});
        let template = json!({"metadata": {"labels": &labels}, "spec": {"containers": containers}});
        Ok(json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": &self.name, "labels": &labels}, "status": {},
            "spec": {"replicas": self.replicas, "selector": {"matchLabels": &labels}, "strategy": {}, "template": template},
        }))
    }
}

pub fn read(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| std::io::copy(&mut std::io::Read::take(file, FILE_BYTES_MAX + 1), &mut bytes));
    let size = read.with_context(|| format!("error: error reading {}", path.display()))?;
    ensure!(size <= FILE_BYTES_MAX, "error: {} is larger than {} MiB", path.display(), FILE_BYTES_MAX >> 20);
    Ok(bytes)
}

/// Reads a PEM file that is to be embedded. UTF-16 becomes UTF-8, which is all that other programs read.
pub fn read_pem(path: &Path) -> Result<Vec<u8>> {
    let bytes = read(path)?;
    Ok(coracle_api_meta::text::decode(bytes.clone()).map_or(bytes, String::into_bytes))
}

impl Data {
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
                .with_context(|| format!("error: invalid literal source {literal}, expected key=value"))?;
            entries.push((key.to_owned(), value.into()));
        }
        for path in &self.from_env_file {
            let text = coracle_api_meta::text::decode(read(path)?)?;
            for line in text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#')) {
                // A key alone takes its value from the environment.
                let (key, value) =
                    line.split_once('=').map_or((line, None), |(key, value)| (key, Some(value.to_owned())));
                entries.push((key.to_owned(), value.or_else(|| std::env::var(key).ok()).unwrap_or_default().into()));
            }
        }
        entries.order();
        if let Some([(key, _), _]) = entries.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            bail!("error: cannot add key {key:?}, another key by that name already exists");
        }
        Ok(entries)
    }
}

impl Secret {
    fn object(&self) -> Result<Value> {
        let (name, kind, entries) = match self {
            Self::Generic { data, kind } => (&data.name, kind.as_str(), data.entries()?),
            Self::Tls { name, cert, key } => {
                let (cert, key) = (read_pem(cert)?, read_pem(key)?);
                let has = |pem: &[u8], label: &str| String::from_utf8_lossy(pem).contains(label);
                ensure!(
                    has(&cert, "BEGIN CERTIFICATE-"),
                    "error: tls: failed to find any PEM data in certificate input"
                );
                ensure!(has(&key, "PRIVATE KEY-"), "error: tls: failed to find any PEM data in key input");
                (name, "kubernetes.io/tls", vec![("tls.crt".to_owned(), cert), ("tls.key".to_owned(), key)])
            }
            Self::DockerRegistry { name, docker_server, docker_username, docker_password, docker_email } => {
                let mut entry = json!({"username": docker_username, "password": docker_password});
                set_some(&mut entry, "email", json!(docker_email));
                entry["auth"] = BASE64.encode(format!("{docker_username}:{docker_password}")).into();
                let config = json!({"auths": {docker_server.as_str(): entry}}).to_string();
                (name, "kubernetes.io/dockerconfigjson", vec![(".dockerconfigjson".to_owned(), config.into())])
            }
        };
        let mut object = named("v1", "Secret", name);
        set_some(&mut object, "type", json!(kind));
        for (key, bytes) in entries {
            object["data"][key.as_str()] = BASE64.encode(bytes).into();
        }
        Ok(object)
    }
}
