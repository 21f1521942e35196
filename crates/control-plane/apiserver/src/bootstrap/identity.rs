//! The API server identity Lease.
//! Source: KEP-1965, `pkg/controlplane/apiserver/server.go`, `pkg/controlplane/controller/apiserverleasegc`.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_json::json;

use crate::identity::name;
use crate::registry::delete_options::DeleteOptions;
use crate::registry::internal::{ensure, options, target_of};
use crate::registry::{Ctx, delete, update};
use crate::storage::resources::collection;
use crate::time;

const NAMESPACE: &str = "kube-system";
const COMPONENT: &str = "apiserver.kubernetes.io/identity";
const DURATION_SECONDS: i64 = 3600;
/// Upstream renews every 10 s, which is needless disk traffic for a one-hour Lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(300);

/// When each renewal of a Lease, by UID and `renewTime`, was first seen.
type Seen = HashMap<(String, String), Instant>;

/// The Lease of this process.
pub(super) struct Identity {
    lease: Value,
    renewed: Option<Instant>,
    seen: Seen,
}

impl Identity {
    pub(super) fn new() -> Self {
        let uname = rustix::system::uname();
        Self::of_host(&uname.nodename().to_string_lossy())
    }

    fn of_host(host: &str) -> Self {
        let name = name(host);
        let mut labels = json!({COMPONENT: "kube-apiserver"});
        // The kernel allows any host name.
        if coracle_api_meta::names::is_label_value(host).is_empty() {
            labels["kubernetes.io/hostname"] = host.into();
        }

        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": name, "namespace": NAMESPACE, "labels": labels},
            "spec": {"holderIdentity": format!("{name}_{}", time::uid()), "leaseDurationSeconds": DURATION_SECONDS}});
        Self { lease, renewed: None, seen: Seen::new() }
    }

    /// Renews the Lease if it is due or missing, and deletes the expired Leases of other servers.
    pub(super) async fn renew(&mut self, ctx: &Ctx) -> Result<(), Status> {
        let is_fresh = self.renewed.is_some_and(|at| at.elapsed() < RENEW_INTERVAL);
        if is_fresh && !crate::registry::internal::is_missing(ctx, &self.lease) {
            return Ok(());
        }
        self.lease["spec"]["renewTime"] = time::rfc3339_micro(time::now()).into();
        ensure(ctx, self.lease.clone()).await?;
        let target = target_of(&ctx.registry, &self.lease)?;
        let mut change = |current: &Value| {
            let mut next = current.clone();
            next["metadata"]["labels"] = self.lease["metadata"]["labels"].clone();
            next["spec"] = self.lease["spec"].clone();
            Ok(next)
        };
        update::apply(ctx, &target, "", &options("kube-apiserver"), &mut change).await?;
        self.renewed = Some(Instant::now());
        remove_expired(ctx, &mut self.seen).await
    }
}

async fn remove_expired(ctx: &Ctx, seen: &mut Seen) -> Result<(), Status> {
    let leases = ctx.registry.store.local_range(&collection("coordination.k8s.io", "leases"), &format!("{NAMESPACE}/"));
    let leases = leases.iter().filter_map(|entry| coracle_json::from_slice::<Value>(&entry.value).ok()).collect();
    for lease in expired(leases, seen, Instant::now()) {
        let delete_options = DeleteOptions { uid: Some(lease.uid().to_owned()), ..DeleteOptions::default() };
        match delete::delete_object(ctx, &target_of(&ctx.registry, &lease)?, &delete_options).await {
            Err(status) if matches!(status.code, 404 | 409) => {}
            other => drop(other?),
        }
    }
    Ok(())
}

/// Returns the servers' Leases that have been seen unchanged for their duration. Their times are from other clocks.
fn expired(mut leases: Vec<Value>, seen: &mut Seen, now: Instant) -> Vec<Value> {
    let before = std::mem::take(seen);
    leases.retain(|lease| {
        if lease.labels().and_then(|labels| labels.get(COMPONENT)?.as_str()) != Some("kube-apiserver") {
            return false;
        }
        let renewal = (lease.uid().to_owned(), lease.str_at(&["spec", "renewTime"]).to_owned());
        let since = before.get(&renewal).copied().unwrap_or(now);
        seen.insert(renewal, since);
        now - since >= Duration::from_secs(lease["spec"]["leaseDurationSeconds"].as_u64().unwrap_or_default())
    });
    leases
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_expires_when_it_is_not_renewed_whatever_time_it_shows() {
        let lease = |uid: &str, component: &str, renewed: &str| {
            json!({"metadata": {"uid": uid, "labels": {COMPONENT: component}},
                "spec": {"renewTime": renewed, "leaseDurationSeconds": DURATION_SECONDS}})
        };
        let mut seen = Seen::new();
        let start = Instant::now();
        let mut expired_at = |seconds: u64| {
            let leases = vec![
                lease("behind", "kube-apiserver", &format!("1970-01-01T00:00:00.{seconds:06}Z")),
                lease("stopped", "kube-apiserver", "2999-01-01T00:00:00.000000Z"),
                lease("other", "other", "1970-01-01T00:00:00.000000Z"),
            ];
            let leases = expired(leases, &mut seen, start + Duration::from_secs(seconds));
            leases.iter().map(|lease| lease.uid().to_owned()).collect::<String>()
        };
        assert_eq!([expired_at(0), expired_at(3599), expired_at(3601)], ["", "", "stopped"]);
    }

    #[test]
    fn the_name_is_that_of_kube_apiserver_on_the_same_host() {
        assert_eq!(name("vm"), "apiserver-wlv32tlttr4jl3gtroqexyxapa");
    }

    #[test]
    fn a_host_name_is_a_label_only_if_it_is_valid_as_one() {
        let label = |host| Identity::of_host(host).lease["metadata"]["labels"].get("kubernetes.io/hostname").cloned();
        assert_eq!([label("first"), label("主机")], [Some("first".into()), None]);
    }
}
