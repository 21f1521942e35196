//! Writes the statuses of Ingresses and of the Gateway API's objects.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use coracle_api_meta::ObjectExt as _;
use coracle_api_types::k8s_openapi::jiff::Timestamp;
use coracle_client::{Patch, PatchParams};
use coracle_json::{Value, json};
use coracle_plan_routes::class::Classes;
use coracle_plan_routes::{Item, Kind, Plan};

use super::writes::Writes;
use crate::addresses::Addresses;
use crate::watched::Watched;

/// The ledger must not wait for more. Each write causes a change, and so another round.
const WRITES_PER_ROUND_MAX: usize = 250;
/// Ends a round whose writes are slow. The end of each causes another round.
const ROUND_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Statuses {
    /// The addresses written to each Ingress, by UID. They are withdrawn from one that leaves the class, unless its new
    /// controller has replaced them.
    published: HashMap<String, Vec<String>>,
    pub relay: Option<super::Relay>,
}

impl Statuses {
    /// An object that cannot be written does not hold up the others.
    pub async fn write(
        &mut self,
        writes: &mut Writes,
        watched: &Watched,
        items: &[Item],
        plan: &Plan,
        addresses: &Addresses,
    ) {
        let now = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let started = Instant::now();
        let has_room = |count: usize| count < WRITES_PER_ROUND_MAX && started.elapsed() < ROUND_TIME_MAX;
        let mut count = 0;
        for status in &plan.statuses {
            let ports = status.ports();
            let status = status.with_unbound(&addresses.unbound(&ports));
            if has_room(count)
                && let Some(update) = status.update(&addresses.with_any(&ports), &now)
            {
                count += usize::from(patch_status(writes, watched, &status.item, update).await);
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
            if !is_written && has_room(count) {
                is_written = patch_status(writes, watched, item, ingress_status(new, ports)).await;
                count += usize::from(is_written);
            }
            self.published
                .insert(item.value.uid().to_owned(), if is_written { new.to_vec() } else { old.unwrap_or_default() });
        }
    }
}

fn ingress_status(addresses: &[String], ports: Option<[u16; 2]>) -> Value {
    let entry = |ip: &String| match ports {
        Some(ports) => json!({"ip": ip.as_str(), "ports": ports.map(|port| json!({"port": port, "protocol": "TCP"}))}),
        None => json!({"ip": ip.as_str()}),
    };
    let entries = Vec::from_iter(addresses.iter().map(entry));
    json!({"loadBalancer": {"ingress": entries}})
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

async fn patch_status(writes: &mut Writes, watched: &Watched, item: &Item, status: Value) -> bool {
    let object = item.value.clone();
    let Some(api) = watched.api(item.kind, object.namespace()) else { return false };

    let write = async move {
        let patch = Patch::Merge(json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status}));
        api.patch(object.name(), "status", &patch, &PatchParams::default()).await.map(drop)
    };
    writes.send(format!("the status of {}", item.title()), Some(item), write).await
}
