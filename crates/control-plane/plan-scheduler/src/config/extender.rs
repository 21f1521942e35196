//! The `extenders` of a configuration: web services that filter and score nodes, or bind pods.

use std::time::Duration;

use coracle_json::Value;
use k8s_openapi::ByteString;
use serde::Deserialize;

use super::{Result, decode, ensure, invalid};
use crate::info::PodInfo;

/// Source: `DefaultExtenderTimeout`.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// An extender, with upstream's fields. An empty verb means that the extender does not offer the call.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Extender {
    /// A call goes to this URL, followed by its verb.
    pub url_prefix: String,
    /// The path of the call that removes nodes from the candidates.
    pub filter_verb: String,
    /// The path of the call that scores nodes.
    pub prioritize_verb: String,
    /// The path of the call that binds a pod in place of the scheduler.
    pub bind_verb: String,
    preempt_verb: String,
    /// Multiplies the extender's scores.
    pub weight: u32,
    /// Requires `tls_config` to have CAs or to be insecure. It is the scheme of `url_prefix` that selects TLS.
    #[serde(rename = "enableHTTPS")]
    pub enable_https: bool,
    /// The CAs to trust and the client certificate to present.
    pub tls_config: Option<ExtenderTls>,
    http_timeout: Option<String>,
    /// Limit of one call: `httpTimeout`, or a default if that is zero or unset.
    #[serde(skip)]
    pub timeout: Duration,
    /// The extender takes node names instead of Node objects.
    pub node_cache_capable: bool,
    /// If there are any, the extender only sees pods that use one of them.
    pub managed_resources: Vec<ManagedResource>,
    /// Scheduling goes on without the extender when it fails.
    pub ignorable: bool,
}

/// An extended resource that an extender is responsible for.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct ManagedResource {
    /// Such as `example.com/gpu`.
    pub name: String,
    /// NodeResourcesFit does not check the resource.
    pub ignored_by_scheduler: bool,
}

/// Data takes precedence over files.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct ExtenderTls {
    /// Accepts any server certificate.
    pub insecure: bool,
    /// The name to verify the server's certificate against, instead of the URL's host.
    pub server_name: Option<String>,
    /// The path of the client certificate.
    pub cert_file: Option<String>,
    /// The path of the client certificate's key.
    pub key_file: Option<String>,
    /// The path of the CAs of the extender's certificate.
    pub ca_file: Option<String>,
    /// The client certificate, in PEM.
    pub cert_data: Option<ByteString>,
    /// The client certificate's key, in PEM.
    pub key_data: Option<ByteString>,
    /// The CAs of the extender's certificate, in PEM.
    pub ca_data: Option<ByteString>,
}

impl std::fmt::Debug for ExtenderTls {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ExtenderTls").field("insecure", &self.insecure).finish_non_exhaustive()
    }
}

impl Extender {
    /// Source: `HTTPExtender.IsInterested`.
    #[must_use]
    pub fn is_interested(&self, pod: &PodInfo) -> bool {
        let containers =
            pod.spec().into_iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
        let resources = containers.filter_map(|container| container.resources.as_ref());
        let mut names = resources.flat_map(|own| own.requests.iter().chain(&own.limits)).flat_map(|own| own.keys());
        self.managed_resources.is_empty()
            || names.any(|name| self.managed_resources.iter().any(|own| own.name == *name))
    }

    /// Returns whether the extender takes part in selecting the pod's node.
    #[must_use]
    pub fn judges(&self, pod: &PodInfo) -> bool {
        !(self.filter_verb.is_empty() && self.prioritize_verb.is_empty()) && self.is_interested(pod)
    }
}

/// Returns the extenders, ignorable ones last.
pub(super) fn parse(list: &Value) -> Result<Vec<Extender>> {
    let mut extenders: Vec<Extender> = Vec::new();
    for (index, value) in decode::<Vec<Value>>(list, "extenders")?.iter().enumerate() {
        let field = &format!("extenders[{index}]");
        let mut own: Extender = decode(value, field)?;
        let is_url = own.url_prefix.starts_with("http://") || own.url_prefix.starts_with("https://");
        ensure(is_url, field, "urlPrefix must start with http:// or https://")?;
        ensure(own.preempt_verb.is_empty(), field, "preemptVerb is not supported")?;
        ensure(own.prioritize_verb.is_empty() || own.weight > 0, field, "prioritizeVerb needs a positive weight")?;
        let is_only_binder = own.bind_verb.is_empty() || extenders.iter().all(|other| other.bind_verb.is_empty());
        ensure(is_only_binder, field, "only one extender can have a bindVerb")?;
        for ManagedResource { name, .. } in &own.managed_resources {
            let is_extended = name.contains('/') && !name.contains("kubernetes.io/");
            ensure(is_extended, field, format!("{name:?} is not an extended resource"))?;
            let mut others = extenders.iter().flat_map(|other| &other.managed_resources);
            ensure(others.all(|other| other.name != *name), field, format!("another extender manages {name:?}"))?;
        }
        let timeout = coracle_api_meta::duration::parse_clamped(own.http_timeout.as_deref().unwrap_or("0s"));
        let timeout = timeout.map_err(|error| invalid(format!("{field}.httpTimeout"), error))?;
        own.timeout = if timeout.is_zero() { TIMEOUT_DEFAULT } else { timeout };
        extenders.push(own);
    }
    extenders.sort_by_key(|extender| extender.ignorable);
    Ok(extenders)
}
