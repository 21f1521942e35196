//! Builds the objects of `create service` and `create ingress`.
//! Source: `kubectl/pkg/cmd/create/create_service.go`, `create_ingress.go`.

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use coracle_api_meta::Value;
use coracle_json::json;

use crate::fields::{int_or_string, named, pairs, set_some};

#[derive(Debug, Subcommand)]
pub enum Service {
    /// Creates a Service with an address in the cluster.
    Clusterip {
        #[command(flatten)]
        ports: Ports,
        /// Its address, or `None` for a headless Service.
        #[arg(long, value_name = "IP", default_value = "")]
        clusterip: String,
    },
    /// Creates a Service with a port on every node.
    Nodeport {
        #[command(flatten)]
        ports: Ports,
        /// The port on the nodes.
        #[arg(long, value_name = "PORT")]
        node_port: Option<u16>,
    },
    /// Creates a Service with an external address.
    Loadbalancer(Ports),
    /// Creates an alias of a DNS name.
    Externalname {
        #[command(flatten)]
        ports: Ports,
        /// The DNS name.
        #[arg(long, value_name = "HOST")]
        external_name: String,
    },
}

#[derive(Debug, Args)]
pub struct Ports {
    /// Name of the Service.
    name: String,
    /// A port of the Service, and the number or name of the pods' port.
    #[arg(long, value_name = "PORT[:TARGET]", value_delimiter = ',')]
    tcp: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Ingress {
    /// Name of the Ingress.
    name: String,
    /// `HOST/PATH=SERVICE:PORT[,tls[=SECRET]]`. A path that ends with `*` is a prefix. May be repeated.
    #[arg(long)]
    rule: Vec<String>,
    /// Name of the IngressClass.
    #[arg(long, value_name = "NAME", default_value = "")]
    class: String,
    /// The backend of requests that match no rule.
    #[arg(long, value_name = "SERVICE:PORT")]
    default_backend: Option<String>,
    /// An annotation of the Ingress.
    #[arg(long, value_name = "KEY=VALUE")]
    annotation: Vec<String>,
}

impl Service {
    pub fn object(&self) -> Result<Value> {
        let (kind, Ports { name, tcp }, mut spec) = match self {
            Self::Clusterip { ports, clusterip } if clusterip.is_empty() => ("ClusterIP", ports, json!({})),
            Self::Clusterip { ports, clusterip } => ("ClusterIP", ports, json!({"clusterIP": clusterip})),
            Self::Nodeport { ports, .. } => ("NodePort", ports, json!({})),
            Self::Loadbalancer(ports) => ("LoadBalancer", ports, json!({})),
            Self::Externalname { ports, external_name } => {
                ("ExternalName", ports, json!({"externalName": external_name}))
            }
        };
        ensure!(
            !tcp.is_empty() || kind == "ExternalName" || spec["clusterIP"] == "None",
            "at least one tcp port specifier must be provided"
        );
        let mut ports = Vec::new();
        for text in tcp {
            let (port, target) = text.split_once(':').unwrap_or((text, text));
            let number: u16 = port.parse().ok().with_context(|| format!("{port:?} is not a port number"))?;
            let target = int_or_string(target);
            let mut port =
                json!({"name": text.replace(':', "-"), "port": number, "protocol": "TCP", "targetPort": target});
            if let Self::Nodeport { node_port: Some(number), .. } = self {
                port["nodePort"] = (*number).into();
            }
            ports.push(port);
        }
        set_some(&mut spec, "ports", ports.into());
        let labels = json!({"app": name});
        (spec["type"], spec["selector"]) = (kind.into(), labels.clone());
        Ok(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "labels": labels}, "spec": spec,
            "status": {"loadBalancer": {}}}))
    }
}

impl Ingress {
    pub fn object(&self) -> Result<Value> {
        ensure!(
            !self.rule.is_empty() || self.default_backend.is_some(),
            "not enough information provided: every ingress has to either specify a default-backend (which catches all traffic) or a list of rules (which catch specific paths)"
        );
        let mut hosts = Vec::new();
        let mut secrets = Vec::<(&str, Vec<&str>)>::new();
        for text in &self.rule {
            let (host, path, secret) = rule(text).with_context(|| {
                format!("rule {text} is invalid and should be in format host/path=svcname:svcport[,tls[=secret]]")
            })?;
            group(&mut hosts, host).push(path);
            let is_listed = secrets.iter().any(|(_, hosts)| hosts.contains(&host));
            if let Some(secret) = secret.filter(|secret| !is_listed && secret.len() + host.len() > 0) {
                group(&mut secrets, secret).extend((!host.is_empty()).then_some(host));
            }
        }
        let rules = hosts.into_iter().map(|(host, paths)| {
            let mut rule = json!({"http": {"paths": paths}});
            set_some(&mut rule, "host", host.into());
            rule
        });
        let tls = secrets.into_iter().map(|(secret, hosts)| {
            let mut entry = json!({});
            set_some(&mut entry, "hosts", hosts.into());
            set_some(&mut entry, "secretName", secret.into());
            entry
        });
        let mut spec = json!({});
        set_some(&mut spec, "ingressClassName", self.class.as_str().into());
        set_some(&mut spec, "rules", rules.collect());
        set_some(&mut spec, "tls", tls.collect());
        if let Some(text) = &self.default_backend {
            spec["defaultBackend"] =
                backend(text).context("default-backend should be in format servicename:serviceport")?;
        }
        let mut object = named("networking.k8s.io/v1", "Ingress", &self.name);
        set_some(&mut object["metadata"], "annotations", pairs("--annotation", &self.annotation)?);
        (object["spec"], object["status"]) = (spec, json!({"loadBalancer": {}}));
        Ok(object)
    }
}

/// Returns the host, the path with its backend, and the Secret, whose name is empty for a bare `tls`.
fn rule(text: &str) -> Option<(&str, Value, Option<&str>)> {
    let (route, secret) = match text.split_once(',') {
        None => (text, None),
        Some((route, "tls")) => (route, Some("")),
        Some((route, tls)) => (route, Some(tls.strip_prefix("tls=")?)),
    };
    let (url, service) = route.rsplit_once('=')?;
    let (host, path) = url.split_at(url.find('/')?);
    let (path, kind) = path.strip_suffix('*').map_or((path, "Exact"), |prefix| (prefix, "Prefix"));
    Some((host, json!({"path": path, "pathType": kind, "backend": backend(service)?}), secret))
}

fn backend(text: &str) -> Option<Value> {
    let (name, port) = text.split_once(':').filter(|(name, port)| !name.is_empty() && !port.is_empty())?;
    let port = port.parse::<u32>().map_or_else(|_| json!({"name": port}), |number| json!({"number": number}));
    Some(json!({"service": {"name": name, "port": port}}))
}

/// Returns the list of `key`. Groups keep the order in which they were first named.
fn group<'a, 'b, T>(groups: &'b mut Vec<(&'a str, Vec<T>)>, key: &'a str) -> &'b mut Vec<T> {
    let index = groups.iter().position(|(other, _)| *other == key).unwrap_or(groups.len());
    if index == groups.len() {
        groups.push((key, Vec::new()));
    }
    &mut groups[index].1
}
