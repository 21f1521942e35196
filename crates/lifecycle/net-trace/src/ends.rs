//! Resolves the names of a connection's ends.

use anyhow::{Context as _, Result, bail};
use coracle_api_meta::{Gvr, LabelSelector, Value};
use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::{Pod, Service};
use coracle_client::{Client, DynamicApi};

/// The group, the plural and the other names of each kind of workload.
const WORKLOADS: [(&str, &str, &[&str]); 5] = [
    ("apps", "deployments", &["deployment", "deploy"]),
    ("apps", "statefulsets", &["statefulset", "sts"]),
    ("apps", "daemonsets", &["daemonset", "ds"]),
    ("apps", "replicasets", &["replicaset", "rs"]),
    ("batch", "jobs", &["job"]),
];

pub enum End<'a> {
    Pod(&'a Pod),
    Service(&'a Service),
}

/// Resolves `[KIND/][NAMESPACE/]NAME`. Without a kind it is a pod, or else one of `services`, which DNS names name too.
pub async fn find<'a>(
    client: &Client,
    text: &str,
    default_namespace: &str,
    pods: &'a [Pod],
    services: Option<&'a [Service]>,
) -> Result<End<'a>> {
    let split = |text| -> (&str, &str) { str::split_once(text, '/').unwrap_or((default_namespace, text)) };
    let service = |name| named(services.unwrap_or_default(), name).map(End::Service);
    let absent =
        |kind: &str, (namespace, name): (&str, &str)| format!("there is no {kind} {name:?} in namespace {namespace:?}");
    let (kind, rest) = text.split_once('/').unwrap_or(("", text));
    if services.is_some() && ["svc", "service", "services"].contains(&kind) {
        return service(split(rest)).with_context(|| absent("service", split(rest)));
    }
    // A namespace may have the name of a kind.
    if let Some(pod) = named(pods, split(text)) {
        return Ok(End::Pod(pod));
    }
    if ["po", "pod", "pods"].contains(&kind) {
        return named(pods, split(rest)).map(End::Pod).with_context(|| absent("pod", split(rest)));
    }
    if let Some((group, plural, _)) =
        WORKLOADS.iter().find(|(_, plural, others)| *plural == kind || others.contains(&kind))
    {
        let (namespace, name) = split(rest);
        let workload = DynamicApi::namespaced(client, &Gvr::new(*group, "v1", *plural), namespace).get(name).await?;
        let selector = LabelSelector::from_value(&Value::read(&workload)?["spec"]["selector"])?;
        let own = pods.iter().filter(|pod| pod.namespace() == namespace && selector.matches_with(|key| pod.label(key)));
        let best = own.filter(|pod| !super::pod_ips(pod).is_empty()).max_by_key(|pod| !pod.is_deleting());
        return best
            .map(End::Pod)
            .with_context(|| format!("{text} has no running pod: see `coracle why {kind}/{name}`"));
    }
    let by_dns = match text.split('.').collect::<Vec<_>>()[..] {
        [name, namespace] | [name, namespace, "svc", ..] => (namespace, name),
        _ => split(text),
    };
    match service(by_dns) {
        Some(found) => Ok(found),
        None => {
            bail!("{}{}", absent("pod", split(text)), if services.is_some() { ", and no such Service" } else { "" })
        }
    }
}

fn named<'a, K: Object>(objects: &'a [K], name: (&str, &str)) -> Option<&'a K> {
    objects.iter().find(|object| (object.namespace(), object.name()) == name)
}
