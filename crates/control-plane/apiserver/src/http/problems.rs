//! Probes the store, the Service ranges and the aggregated APIs, and serves the problems of the control plane.

use std::sync::Weak;

use coracle_api_meta::object::ObjectExt as _;
use coracle_problems::{Code, Findings, Part, Problem};
use coracle_store::Key;
use tokio_util::sync::CancellationToken;

use super::health;
use super::server::Server;
use crate::request::{Reply, reply};
use crate::storage;
use crate::storage::api_services::API_SERVICES;

/// Serves [`coracle_problems::CONTROL_PLANE_PATH`].
pub(super) async fn handle(server: &Server) -> Reply {
    probe(server).await;
    reply::json(&coracle_json::json!(Findings::new(coracle_problems::current(Part::ControlPlane))))
}

/// Keeps the metric current while it is scraped.
pub(super) async fn probe_after_scrapes(server: Weak<Server>, stopping: CancellationToken) {
    while stopping.run_until_cancelled(coracle_problems::next_scrape(Part::ControlPlane)).await.is_some() {
        let Some(server) = server.upgrade() else { return };
        stopping.run_until_cancelled(Box::pin(probe(&server))).await;
    }
}

async fn probe(server: &Server) {
    server.registry.admission.refresh_webhooks();

    let encryption = health::encryption_failure(server).await;
    let failures = server.store.write_error().map(|error| error.to_string()).into_iter().chain(encryption);
    let mut problems =
        Vec::from_iter(failures.map(|error| Code::StoreFailing.because(format!("the store takes no write: {error}"))));

    for range in server.registry.services.full_ranges(&*server.store) {
        let cause = format!("the Service range {range} is full, or its ServiceCIDR is being deleted");
        let is_primary = range.trunc() == server.registry.config.service_cidr.trunc();
        problems.push(Code::ServiceRangeFull.because(cause).warning_unless(is_primary));
    }

    let services = server.storage.api_services();
    let down = services.all().iter().filter(|service| service.destination.is_some() && !service.available);
    problems.extend(down.filter_map(|service| unavailable(server, &service.name)));
    server.problems.set(problems);
}

fn unavailable(server: &Server, name: &str) -> Option<Problem> {
    let service = storage::parse(&server.store.local_get(&Key::new(API_SERVICES, name))?.value).ok()?;
    let mut conditions = service["status"]["conditions"].items().iter();
    let condition = conditions.find(|condition| condition["type"] == "Available");
    let reason = condition.map_or("it has not responded yet", |condition| condition.str_at(&["message"]));

    let problem = Code::ApiServiceDown.because(format!("APIService {name} is not available: {reason}"));
    let remedy = format!("repair its server, or run `kubectl delete apiservice/{name}`");
    Some(problem.about(format!("apiservice/{name}")).with_remedy(remedy))
}
