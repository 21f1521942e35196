//! Keeps the proxy of a node in sync with the API.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_api_types::k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use coracle_client::{Api, Change, Changes, Client, EventRecorder, Informer, ListParams, reference_to};
use coracle_tasks::Task;
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::certificates::Certificates;
use crate::class;
use crate::plan::{self, Inputs, Key, Problem};
use crate::proxy::Proxy;
use crate::server::{self, Server};
use crate::worker::Worker;

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
/// How often a port in use is tried again.
const TICK: Duration = Duration::from_secs(2);

/// Configuration of a node's proxy.
#[derive(Debug, Clone)]
pub struct Config {
    /// The name of this node's Node object.
    pub node_name: String,
    /// The address on which ports 80 and 443 are bound.
    pub listen: IpAddr,
}

/// Serves Ingresses until the future is dropped. Failures are reported as events and retried.
pub async fn run(config: Config, client: Client) {
    let stop = CancellationToken::new();
    let _stop_informers = stop.clone().drop_guard();
    let mut ingresses = Ingresses::start(&client, &stop);
    loop {
        ingresses.changed().await;
        if !ingresses.served().is_empty() {
            // Boxed, so that its state is allocated only while it is in use.
            Box::pin(serve(&config, &client, &mut ingresses)).await;
        }
    }
}

/// The Ingresses of this controller.
pub(crate) struct Ingresses {
    classes: Informer<IngressClass>,
    pub all: Informer<Ingress>,
    changes: (Changes<IngressClass>, Changes<Ingress>),
}

impl Ingresses {
    pub fn start(client: &Client, stop: &CancellationToken) -> Self {
        let (classes, all) = (watch(client, stop), watch(client, stop));
        Self { changes: (classes.subscribe(), all.subscribe()), classes, all }
    }

    pub async fn wait_synced(&self) {
        tokio::join!(self.classes.wait_synced(), self.all.wait_synced());
    }

    /// Cancel safe.
    pub async fn changed(&mut self) {
        self.wait_synced().await;
        tokio::select! {
            _ = self.changes.0.next() => {}
            _ = self.changes.1.next() => {}
        }
    }

    pub fn served(&self) -> Vec<Arc<Ingress>> {
        class::select(self.classes.get("", class::NAME).as_deref(), self.all.list())
    }
}

fn watch<K: Object>(client: &Client, stop: &CancellationToken) -> Informer<K> {
    Informer::start(Api::all(client), ListParams::default(), stop.clone())
}

/// Returns when there is no Ingress to serve.
async fn serve(config: &Config, client: &Client, ingresses: &mut Ingresses) {
    let stop = CancellationToken::new();
    let _stop_informers = stop.clone().drop_guard();
    let (services, slices) = (watch::<Service>(client, &stop), watch::<EndpointSlice>(client, &stop));
    tokio::join!(services.wait_synced(), slices.wait_synced());
    let (mut service_changes, mut slice_changes) = (services.subscribe(), slices.subscribe());
    let mut certificates = Certificates::default();
    let mut loaded = certificates.loaded.subscribe();
    let mut ports = Ports { config, proxy: Arc::default(), open: HashMap::new() };
    let events = EventRecorder::new(client, "coracle-ingress", &config.node_name);
    let mut reported = BTreeSet::new();
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let served = ingresses.served();
        if served.is_empty() {
            return;
        }
        let secrets = served
            .iter()
            .flat_map(|ingress| class::secret_names(ingress).map(|name| plan::key(ingress.namespace(), name)));
        certificates.watch(client, &secrets.collect());
        let mut plan = plan::plan(&Inputs {
            ingresses: &served,
            services: &services.list(),
            slices: &slices.list(),
            certificates: &loaded.borrow_and_update(),
        });
        ports.proxy.set_table(plan.table);
        let unbound = ports.update(&served, &services).await;
        let must_retry = !unbound.is_empty();
        plan.problems.extend(unbound);
        for problem in plan.problems.difference(&reported) {
            if let Some(ingress) = served.iter().find(|ingress| ingress.uid() == problem.uid) {
                events.warning(&reference_to(&**ingress), problem.reason, &problem.message);
            }
        }
        reported = plan.problems;
        let service_key = |service: &Service| plan::key(service.namespace(), service.name());
        while !tokio::select! {
            () = ingresses.changed() => true,
            _ = loaded.changed() => true,
            changes = service_changes.next() => affects(&changes, &plan.services, service_key),
            changes = slice_changes.next() => affects(&changes, &plan.services, plan::service_of),
            _ = tick.tick(), if must_retry => true,
        } {}
    }
}

fn affects<K>(changes: &[Change<K>], services: &BTreeSet<Key>, service_of: impl Fn(&K) -> Key) -> bool {
    let mut versions = changes.iter().flat_map(|change| change.old.iter().chain(&change.new));
    versions.any(|object| services.contains(&service_of(object)))
}

/// Whether the built-in load balancer serves the Service at this port of this node. A listener would displace it.
fn has_host_port(service: &Service, port: u16) -> bool {
    let (Some(spec), Some(status)) = (&service.spec, &service.status) else { return false };
    let is_local = |ip: &str| ip.parse().is_ok_and(|ip: IpAddr| std::net::UdpSocket::bind((ip, 0)).is_ok());
    let mut ingress = status.load_balancer.iter().flat_map(|balancer| balancer.ingress.iter().flatten());
    status.conditions.iter().flatten().any(|condition| condition.reason == "NodeAddresses")
        && spec.ports.iter().flatten().any(|own| own.port == i32::from(port) && own.protocol.as_deref() == Some("TCP"))
        && ingress.any(|entry| entry.ip.as_deref().is_some_and(is_local))
}

struct Ports<'a> {
    config: &'a Config,
    proxy: Arc<Proxy>,
    open: HashMap<u16, DropGuard>,
}

impl Ports<'_> {
    /// Listens on the ports that the Ingresses need, and reports those that cannot be bound.
    async fn update(&mut self, ingresses: &[Arc<Ingress>], services: &Informer<Service>) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (port, tls) in [(HTTP_PORT, false), (HTTPS_PORT, true)] {
            let users = ingresses.iter().filter(|ingress| !tls || !class::tls_entries(ingress).is_empty());
            let users: Vec<&str> = users.map(|ingress| ingress.uid()).collect();
            if users.is_empty() {
                self.open.remove(&port);
            } else if let Err(error) = self.listen(port, tls, services).await {
                let node = &self.config.node_name;
                let message = format!("node {node} cannot listen on port {port} and keeps trying: {error}");
                let problem =
                    |uid: &str| Problem { uid: uid.to_owned(), reason: "PortUnavailable", message: message.clone() };
                problems.extend(users.into_iter().map(problem));
            }
        }
        problems
    }

    async fn listen(&mut self, port: u16, tls: bool, services: &Informer<Service>) -> std::io::Result<()> {
        if self.open.contains_key(&port) {
            return Ok(());
        }
        if let Some(service) = services.list().iter().find(|service| has_host_port(service, port)) {
            return Err(std::io::Error::other(format!("Service {}/{} has it", service.namespace(), service.name())));
        }
        let listener = TcpListener::bind(SocketAddr::new(self.config.listen, port)).await?;
        let (proxy, stop, workers) = (self.proxy.clone(), CancellationToken::new(), Worker::start_all()?);
        let tls = tls.then(|| server::tls_acceptor(&proxy));
        self.open.insert(port, stop.clone().drop_guard());
        Task::graceful(
            "Ingress listener",
            &stop.clone(),
            Server { proxy, tls, head_timeout: server::HEAD_TIMEOUT, stop }.run(listener, workers),
        )
        .spawn();
        Ok(())
    }
}
