//! The service controller: a load balancer, a finalizer and a status for each Service of type LoadBalancer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_api_types::k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use coracle_client::{Api, Change, Client, EventRecorder, Informer, ListParams, Patch, PatchParams, reference_to};
use coracle_json::json;
use tokio_util::sync::CancellationToken;

use crate::ownership::{self, Action, CONDITION};
use crate::{Balancer, Cluster, LoadBalancers, RETRY_DELAY, Result, Warning, oldest_first, watch};

const FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";
/// The least time between two passes, each of which reads all Services.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Waits until there is a Service that [`run`] would act on.
pub async fn wait_until_needed(client: &Client) {
    let stop = CancellationToken::new();
    let _stop_informer = stop.clone().drop_guard();
    let services = watch::<Service>(client, &stop);
    let mut changes = services.subscribe();
    while !any_version(&changes.next().await, is_relevant) {}
}

/// Removes the addresses, the condition and the finalizer from all served Services, without asking a provider.
pub async fn release_all(client: &Client) -> Result<()> {
    for service in Api::<Service>::all(client).list(&ListParams::default()).await?.items {
        if ownership::condition(&service).is_some() {
            Writer { client, service }.release().await?;
        }
    }
    Ok(())
}

/// Runs until the future is dropped.
pub async fn run(client: &Client, nodes: &Informer<Node>, provider: Box<dyn LoadBalancers>) {
    let stop = CancellationToken::new();
    let _stop_informers = stop.clone().drop_guard();
    let services = watch::<Service>(client, &stop);
    let slices = watch::<EndpointSlice>(client, &stop);
    tokio::join!(services.wait_synced(), slices.wait_synced(), nodes.wait_synced());
    let mut changes = (services.subscribe(), slices.subscribe(), nodes.subscribe());
    let events = EventRecorder::new(client, "service-controller", "");
    let mut controller = Controller { client, provider, events, reported: BTreeSet::new(), written: 0 };
    let is_of_load_balancer = |slice: &EndpointSlice| {
        let name = slice.label("kubernetes.io/service-name").unwrap_or_default();
        services.get(slice.namespace(), name).is_some_and(|service| is_relevant(&service))
    };
    // A node port can conflict with the port of a load balancer.
    let is_exposed = |service: &Service| {
        is_relevant(service) || service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("NodePort")
    };
    loop {
        let succeeded = controller.pass(&services.list(), &nodes.list(), &slices.list()).await;
        // A pass over a cache without these writes could give an address away twice.
        let _ = services.version().wait_for(|version| *version >= controller.written).await;
        tokio::time::sleep(PASS_INTERVAL_MIN).await;
        let retry_at = tokio::time::Instant::now() + RETRY_DELAY;
        while !tokio::select! {
            changes = changes.0.next() => any_version(&changes, is_exposed),
            changes = changes.1.next() => any_version(&changes, is_of_load_balancer),
            _ = changes.2.next() => true,
            () = tokio::time::sleep_until(retry_at), if !succeeded => true,
        } {}
    }
}

fn is_relevant(service: &Service) -> bool {
    ownership::wants_load_balancer(service) || ownership::condition(service).is_some()
}

fn any_version<K>(changes: &[Change<K>], test: impl Fn(&K) -> bool) -> bool {
    changes.iter().flat_map(|change| change.old.iter().chain(&change.new)).any(|object| test(object))
}

struct Controller<'a> {
    client: &'a Client,
    provider: Box<dyn LoadBalancers>,
    events: EventRecorder,
    /// The warnings of the last pass, with the UID of their Service.
    reported: BTreeSet<(String, Warning)>,
    /// The highest resource version that a write has returned.
    written: u64,
}

impl Controller<'_> {
    /// Returns whether all Services were synced.
    async fn pass(&mut self, services: &[Arc<Service>], nodes: &[Arc<Node>], slices: &[Arc<EndpointSlice>]) -> bool {
        let other = services.iter().find(|service| ownership::reveals_other_controller(service));
        let other = other.filter(|_| self.provider.yields_to_others());
        let class = self.provider.class().to_owned();
        let decide = |service: &Service| ownership::decide(service, &class, other.is_some());
        let served = oldest_first(services.iter().filter(|it| decide(it) == Action::Serve).cloned().collect());
        self.provider.observe(&Cluster { served: &served, services, nodes, slices });
        let previous = std::mem::take(&mut self.reported);
        let mut succeeded = true;
        for service in services.iter().filter(|service| decide(service) != Action::Ignore) {
            let mut writer = Writer { client: self.client, service: Service::clone(service) };
            let result = match (decide(service), other) {
                (Action::Serve, _) => self.serve(&mut writer).await,
                (Action::Release | Action::HandOver, _) => self.release(&mut writer).await,
                (Action::Yield, Some(other)) => Ok(vec![left_to_other(other, &class)]),
                (Action::Yield | Action::Ignore, _) => continue,
            };
            self.written = self.written.max(writer.service.resource_version().parse().unwrap_or(0));
            succeeded &= result.is_ok();
            let warnings = match result {
                Ok(warnings) => warnings,
                Err(error) if error.is_stale() => Vec::new(),
                Err(error) => vec![Warning { reason: "SyncLoadBalancerFailed", message: error.to_string() }],
            };
            for entry in warnings.into_iter().map(|warning| (service.uid().to_owned(), warning)) {
                if !previous.contains(&entry) {
                    self.events.warning(&reference_to(&**service), entry.1.reason, &entry.1.message);
                }
                self.reported.insert(entry);
            }
        }
        succeeded
    }

    /// The condition goes first, because it shows whose the finalizer is.
    async fn serve(&mut self, writer: &mut Writer<'_>) -> Result<Vec<Warning>> {
        if ownership::condition(&writer.service).is_none() {
            writer.set_state(&Balancer::default()).await?;
            self.events.normal(&reference_to(&writer.service), "EnsuringLoadBalancer", "Ensuring load balancer");
        }
        writer.set_finalizer(true).await?;
        let balancer = self.provider.ensure(&writer.service).await?;
        let is_new = !balancer.ingress.is_empty() && ownership::ingress(&writer.service) != balancer.ingress;
        writer.set_state(&balancer).await?;
        if is_new {
            self.events.normal(&reference_to(&writer.service), "EnsuredLoadBalancer", "Ensured load balancer");
        }
        Ok(balancer.warnings)
    }

    async fn release(&mut self, writer: &mut Writer<'_>) -> Result<Vec<Warning>> {
        self.provider.delete(&writer.service).await?;
        writer.release().await?;
        self.events.normal(&reference_to(&writer.service), "DeletedLoadBalancer", "Deleted load balancer");
        Ok(Vec::new())
    }
}

fn left_to_other(other: &Service, class: &str) -> Warning {
    let message = format!(
        "left to the controller that serves {}/{}: for the built-in load balancer, create the Service with loadBalancerClass {class}",
        other.namespace(),
        other.name()
    );
    Warning { reason: "OtherLoadBalancerController", message }
}

/// Changes one Service. Each write is conditional on the version before it.
struct Writer<'a> {
    client: &'a Client,
    service: Service,
}

impl Writer<'_> {
    fn api(&self) -> Api<Service> {
        Api::namespaced(self.client, self.service.namespace())
    }

    async fn release(&mut self) -> Result<()> {
        let is_foreign = ownership::has_foreign_address(&self.service);
        let kept = if is_foreign { ownership::ingress(&self.service).to_vec() } else { Vec::new() };
        self.set_finalizer(false).await?;
        match self.set_status(&kept, None).await {
            Err(crate::Error::Api(error)) if error.is_not_found() => Ok(()),
            result => result,
        }
    }

    async fn set_finalizer(&mut self, is_set: bool) -> Result<()> {
        let current = self.service.metadata.finalizers.iter().flatten().map(String::as_str);
        if current.clone().any(|name| name == FINALIZER) == is_set {
            return Ok(());
        }
        let all: Vec<&str> = current.filter(|name| *name != FINALIZER).chain(is_set.then_some(FINALIZER)).collect();
        let patch = json!({"metadata": {"resourceVersion": self.service.resource_version(), "finalizers": all}});
        self.service = self.api().patch(self.service.name(), &Patch::Merge(patch), &PatchParams::default()).await?;
        Ok(())
    }

    async fn set_state(&mut self, balancer: &Balancer) -> Result<()> {
        let (status, reason, message) = match (balancer.ingress.is_empty(), balancer.warnings.first()) {
            (false, _) => ("True", balancer.reason, ownership::message(&balancer.ingress)),
            (true, Some(warning)) => ("False", warning.reason, warning.message.clone()),
            (true, None) => ("False", "Pending", "The load balancer has no address yet".to_owned()),
        };
        let old = ownership::condition(&self.service);
        let since = old.filter(|old| old.status == status).map(|old| old.last_transition_time.clone());
        let new = Condition {
            type_: CONDITION.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message,
            last_transition_time: since.unwrap_or_else(|| Time(jiff::Timestamp::now())),
            observed_generation: None,
        };
        if old == Some(&new) && ownership::ingress(&self.service) == balancer.ingress {
            return Ok(());
        }
        self.set_status(&balancer.ingress, Some(&new)).await
    }

    async fn set_status(&mut self, ingress: &[LoadBalancerIngress], condition: Option<&Condition>) -> Result<()> {
        let others = ownership::conditions(&self.service).iter().filter(|other| other.type_ != CONDITION);
        let conditions: Vec<&Condition> = others.chain(condition).collect();
        let patch = Patch::Merge(json!({"metadata": {"resourceVersion": self.service.resource_version()},
            "status": {"loadBalancer": {"ingress": ingress}, "conditions": conditions}}));
        self.service = self.api().patch_status(self.service.name(), &patch, &PatchParams::default()).await?;
        Ok(())
    }
}
