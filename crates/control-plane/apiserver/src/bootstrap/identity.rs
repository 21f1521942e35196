//! The API server identity Lease.
//! Source: KEP-1965, `pkg/controlplane/apiserver/server.go`, `pkg/controlplane/controller/apiserverleasegc`.

use std::time::{Duration, Instant};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_json::json;
use data_encoding::BASE32_NOPAD;
use jiff::{SignedDuration, Timestamp};
use sha2::{Digest, Sha256};

use super::{ensure, options, target_of};
use crate::http::Ctx;
use crate::registry::options::DeleteOptions;
use crate::registry::resources::collection;
use crate::registry::{delete, update};
use crate::time;

const NAMESPACE: &str = "kube-system";
const COMPONENT: &str = "apiserver.kubernetes.io/identity";
const DURATION_SECONDS: i64 = 3600;
/// Upstream renews every 10 s, which is needless disk traffic for a one-hour Lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(300);

/// The Lease of this process.
pub(super) struct Identity {
    lease: Value,
    renewed: Option<Instant>,
}

impl Identity {
    pub(super) fn new() -> Self {
        let uname = rustix::system::uname();
        let host = uname.nodename().to_string_lossy();
        let name = name(&host);
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": name, "namespace": NAMESPACE,
                "labels": {COMPONENT: "kube-apiserver", "kubernetes.io/hostname": host}},
            "spec": {"holderIdentity": format!("{name}_{}", time::uid()), "leaseDurationSeconds": DURATION_SECONDS}});
        Self { lease, renewed: None }
    }

    /// Renews the Lease if it is due or missing, and deletes the expired Leases of other servers.
    pub(super) async fn renew(&mut self, ctx: &Ctx) -> Result<(), Status> {
        let is_fresh = self.renewed.is_some_and(|at| at.elapsed() < RENEW_INTERVAL);
        if is_fresh && !super::is_missing(ctx, &self.lease) {
            return Ok(());
        }
        self.lease["spec"]["renewTime"] = time::rfc3339_micro(time::now()).into();
        ensure(ctx, self.lease.clone()).await?;
        let target = target_of(&ctx.server, &self.lease)?;
        let mut change = |current: &Value| {
            let mut next = current.clone();
            next["metadata"]["labels"] = self.lease["metadata"]["labels"].clone();
            next["spec"] = self.lease["spec"].clone();
            Ok(next)
        };
        update::apply(ctx, &target, "", &options("kube-apiserver"), &mut change).await?;
        self.renewed = Some(Instant::now());
        remove_expired(ctx).await
    }
}

/// Source: `k8s.io/apiserver/pkg/server/config.go`, `APIServerID`.
fn name(host: &str) -> String {
    let digest = Sha256::digest(host.as_bytes());
    format!("apiserver-{}", BASE32_NOPAD.encode(&digest[..16]).to_lowercase())
}

async fn remove_expired(ctx: &Ctx) -> Result<(), Status> {
    let leases = ctx.server.store.local_range(&collection("coordination.k8s.io", "leases"), &format!("{NAMESPACE}/"));
    let leases = leases.iter().filter_map(|entry| coracle_json::from_slice::<Value>(&entry.value).ok());
    for lease in leases.filter(|lease| is_expired(lease, time::now())) {
        let delete_options = DeleteOptions { uid: Some(lease.uid().to_owned()), ..DeleteOptions::default() };
        match delete::delete_object(ctx, &target_of(&ctx.server, &lease)?, &delete_options).await {
            Err(status) if matches!(status.code, 404 | 409) => {}
            other => drop(other?),
        }
    }
    Ok(())
}

fn is_expired(lease: &Value, now: Timestamp) -> bool {
    let is_server = lease.labels().and_then(|labels| labels.get(COMPONENT)?.as_str()) == Some("kube-apiserver");
    let renewed: Result<Timestamp, _> = lease.str_at(&["spec", "renewTime"]).parse();
    let seconds = lease["spec"]["leaseDurationSeconds"].as_i64().unwrap_or_default();
    let end = renewed.and_then(|at| at.checked_add(SignedDuration::from_secs(seconds)));
    is_server && end.is_ok_and(|end| end < now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stale_api_server_leases_expire() {
        let now: Timestamp = "2026-02-09T04:00:00Z".parse().expect("a time");
        let lease = |component: &str, renewed: &str| {
            json!({"metadata": {"labels": {COMPONENT: component}},
                "spec": {"renewTime": renewed, "leaseDurationSeconds": DURATION_SECONDS}})
        };
        assert!(is_expired(&lease("kube-apiserver", "2026-02-09T02:59:59.000000Z"), now));
        assert!(!is_expired(&lease("kube-apiserver", "2026-02-09T03:00:01.000000Z"), now));
        assert!(!is_expired(&lease("other", "2026-02-09T01:00:00.000000Z"), now));
        assert!(!is_expired(&lease("kube-apiserver", "9999-12-30T21:59:59.000000Z"), now));
    }
}
