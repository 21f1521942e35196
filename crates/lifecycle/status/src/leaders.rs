//! Looks for evidence that the scheduler and the controllers run. A Lease keeps its holder after that has died.

use std::time::Duration;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::coordination::v1::Lease;
use coracle_client::{Api, Client};
use coracle_problems::{Code, Problem};
use tokio::time::{sleep, timeout};

use crate::Leader;

const LEASES: [&str; 3] = ["kube-controller-manager", "kube-scheduler", coracle_ha::virtual_ip::LEASE];
const HEALTH_TIME_MAX: Duration = Duration::from_secs(10);
/// Longer than a Lease usually lasts, so that another candidate has time to take over.
const RENEWAL_TIME_MAX: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An identity is the node's name and a suffix.
pub(crate) fn leader(lease: &Lease) -> Option<Leader> {
    let spec = lease.spec.as_ref().filter(|_| LEASES.contains(&lease.name()))?;
    let holder = spec.holder_identity.as_deref().unwrap_or_default().split('_').next()?.to_owned();
    Some(Leader { lease: lease.name().to_owned(), holder, renewed: spec.renew_time.as_ref().map(|time| time.0) })
}

/// A component runs if it is healthy beside the API server, or if its Lease is renewed.
pub(crate) async fn problems(client: &Client, leases: &[Lease]) -> Vec<Problem> {
    let (controllers, scheduler) =
        tokio::join!(check(client, leases, "controller-manager"), check(client, leases, "scheduler"));
    controllers.into_iter().chain(scheduler).collect()
}

async fn check(client: &Client, leases: &[Lease], component: &str) -> Option<Problem> {
    let path = format!("/api/v1/componentstatuses/{component}");
    let health = timeout(HEALTH_TIME_MAX, client.get_json(&path)).await;
    if matches!(health, Ok(Ok(status)) if status["conditions"][0]["status"] == "True") {
        return None;
    }

    let name = format!("kube-{component}");
    let Some(lease) = leases.iter().find(|lease| lease.name() == name) else {
        let cause = format!("{name} was not seen to run: it has no Lease, and no healthy ComponentStatus was read");
        return Some(Code::NotChecked.because(cause).with_remedy("run `kubectl get componentstatuses`"));
    };
    // A Lease without a holder is reported with the leaders.
    let holder = leader(lease).filter(|leader| !leader.holder.is_empty())?.holder;

    // The time in the Lease is of another machine's clock, so only a change is evidence.
    let api = Api::<Lease>::namespaced(client, "kube-system");
    let own = coracle_client::ListParams::default().fields(&format!("metadata.name={name}"));
    let renewal = async {
        while !api.list(&own).await.is_ok_and(|list| list.items.iter().any(|now| now.spec != lease.spec)) {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(RENEWAL_TIME_MAX, renewal).await.err()?;
    Some(Code::NoLeader.because(format!("{name} has no leader: {holder} does not renew its Lease")).about(&name))
}
