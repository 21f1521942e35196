//! Writes the statuses of Ingresses and of the Gateway API's objects.

use std::collections::HashMap;

use coracle_api_meta::{Gvr, ObjectExt as _};
use coracle_api_types::k8s_openapi::jiff::Timestamp;
use coracle_client::{Client, DynamicApi, Patch, PatchParams, Result};
use coracle_json::{Value, json};
use coracle_plan_routes::class::Classes;
use coracle_plan_routes::{Item, Kind, Plan};

use super::ignore_outdated;
use crate::addresses::Addresses;
use crate::watched::Watched;

/// The ledger must not wait for more. Each write causes a change, and so another round.
const WRITES_PER_ROUND_MAX: usize = 250;

#[derive(Default)]
pub(super) struct Statuses {
    /// The addresses written to each Ingress, by UID. They are withdrawn from one that leaves the class, unless its new
    /// controller has replaced them.
    published: HashMap<String, Vec<String>>,
    pub relay: Option<super::Relay>,
}

impl Statuses {
    /// An object that cannot be written does not hold up the others.
    pub async fn write(&mut self, watched: &Watched, items: &[Item], plan: &Plan, addresses: &Addresses) -> Result<()> {
        let now = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let mut writes = 0;
        let mut result = Ok(());
        for status in &plan.statuses {
            let object = &status.item.value;
            let api = || watched.api(status.item.kind, status.item.value.namespace());
            if writes < WRITES_PER_ROUND_MAX
                && let Some(update) = status.update(&addresses.with_any(&status.ports()), &now)
                && let Some(api) = api()
            {
                let written = patch_status(&api, object, update).await;
                writes += usize::from(written.is_ok());
                result = result.and(ignore_outdated(written));
            }
        }
        let classes = Classes::new(items);
        let mut previous = std::mem::take(&mut self.published);
        let ports = self.relay.as_ref().map(|relay| relay.ports);
        let plain = addresses.with_any(&[80]);
        let with_tls = addresses.with_any(&[80, 443]);
        for item in items.iter().filter(|item| item.kind == Kind::Ingress) {
            let old = previous.remove(item.value.uid());
            let new = match &old {
                _ if classes.serves(item) => {
                    if item.value["spec"]["tls"].is_null() {
                        &plain[..]
                    } else {
                        &with_tls[..]
                    }
                }
                Some(old) if !old.is_empty() && has_addresses(&item.value, old) => &[],
                _ => continue,
            };
            let mut is_written = has_addresses(&item.value, new) && has_ports(&item.value, ports);
            if !is_written && writes < WRITES_PER_ROUND_MAX {
                let written = write_addresses(&watched.client, &item.value, new, ports).await;
                is_written = written.is_ok();
                writes += usize::from(is_written);
                result = result.and(ignore_outdated(written));
            }
            self.published
                .insert(item.value.uid().to_owned(), if is_written { new.to_vec() } else { old.unwrap_or_default() });
        }
        result
    }
}

pub(super) async fn write_addresses(
    client: &Client,
    ingress: &Value,
    addresses: &[String],
    ports: Option<[u16; 2]>,
) -> Result<()> {
    let api = DynamicApi::namespaced(
        client,
        &Gvr::new(Kind::Ingress.group(), "v1", Kind::Ingress.plural()),
        ingress.namespace(),
    );
    let entry = |ip: &String| match ports {
        Some(ports) => json!({"ip": ip.as_str(), "ports": ports.map(|port| json!({"port": port, "protocol": "TCP"}))}),
        None => json!({"ip": ip.as_str()}),
    };
    let entries = Vec::from_iter(addresses.iter().map(entry));
    patch_status(&api, ingress, json!({"loadBalancer": {"ingress": entries}})).await
}

fn has_addresses(ingress: &Value, addresses: &[String]) -> bool {
    let entries = ingress["status"]["loadBalancer"]["ingress"].as_array().into_iter().flatten();
    entries.map(|entry| entry["ip"].as_str()).eq(addresses.iter().map(|ip| Some(ip.as_str())))
}

/// The next start may publish other ports.
fn has_ports(ingress: &Value, ports: Option<[u16; 2]>) -> bool {
    let mut entries = ingress["status"]["loadBalancer"]["ingress"].as_array().into_iter().flatten();
    entries.all(|entry| {
        let listed = entry["ports"].as_array().into_iter().flatten().map(|port| port["port"].as_i64());
        listed.eq(ports.into_iter().flatten().map(|port| Some(i64::from(port))))
    })
}

async fn patch_status(api: &DynamicApi, object: &Value, status: Value) -> Result<()> {
    let patch = Patch::Merge(json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status}));
    api.patch(object.name(), "status", &patch, &PatchParams::default()).await.map(drop)
}
