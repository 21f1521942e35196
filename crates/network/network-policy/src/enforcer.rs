//! The sync loop: watches the API and the sandboxes, and updates the tables.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_api_types::k8s_openapi::api::networking::v1::NetworkPolicy;
use coracle_client::{
    Api, Change, Client, EventRecorder, Informer, ListParams, Summaries, SummaryChange, reference_to,
};
use coracle_host_net::{HostNet as _, Kernel, RulesetEvent, RulesetEvents};
use coracle_plan_policy::{LocalPod, RemotePod, RemotePods, Workload};
use coracle_problems::{Code, Source};
use coracle_tasks::warn_limited;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Config;
use crate::gate::{Progress, Sandbox, Sandboxes};
use crate::tables::{self, Tables};

/// Delay before a failed transaction is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval of the periodic check of the tables, in addition to the kernel's notifications.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);
/// Source: `MirrorPodAnnotationKey` of core/v1.
const ANNOTATION_MIRROR: &str = "kubernetes.io/config.mirror";

/// Keeps the node's rules in sync with the NetworkPolicies.
pub struct Enforcer {
    pub(crate) config: Config,
    pub(crate) client: Client,
    pub(crate) host: Kernel,
    pub(crate) policies: Informer<NetworkPolicy>,
    pub(crate) sandboxes: watch::Receiver<Option<Sandboxes>>,
    pub(crate) progress: watch::Sender<Progress>,
    pub(crate) stop: CancellationToken,
}

/// The state that exists only while the cluster has policies.
struct Active {
    tables: Tables,
    /// Those of this node.
    pods: Informer<Pod>,
    events: EventRecorder,
    /// The names of the policies, by namespace.
    policy_names: BTreeMap<String, BTreeSet<String>>,
    /// The last known labels and ports of each sandbox, which can outlive its Pod object.
    workloads: BTreeMap<String, Arc<Workload>>,
}

impl Enforcer {
    /// Runs until it is dropped. The rules stay in place afterwards.
    #[coracle_tasks::boxed]
    pub async fn run(mut self) {
        let mut ruleset_events = self.host.ruleset_events();
        self.policies.wait_synced().await;
        if self.sandboxes.wait_for(Option::is_some).await.is_err() {
            return;
        }
        while self.idle().await.is_some() && self.enforce(&mut ruleset_events).await.is_some() {}
    }

    /// Callers read the sandboxes before the policies: the gate adds a sandbox only once its policies are cached.
    fn current_sandboxes(&mut self) -> Sandboxes {
        self.sandboxes.borrow_and_update().clone().unwrap_or_default()
    }

    /// Lets every sandbox through until there is a policy. Returns `None` when the gate is gone or the process stops.
    async fn idle(&mut self) -> Option<()> {
        let mut changes = self.policies.subscribe();
        let mut removed = false;
        loop {
            let sandboxes = self.current_sandboxes();
            // A stopped informer counts as synced, and its empty cache must not remove the rules.
            if self.stop.is_cancelled() {
                return None;
            }
            if !self.policies.list().is_empty() {
                return Some(());
            }
            let result = if removed { Ok(()) } else { tables::reset(&self.config.table, &self.host).await };
            removed = self.report(result.map(|()| sandboxes.into_keys().collect()));
            tokio::select! {
                changed = self.sandboxes.changed() => changed.ok()?,
                _ = changes.next() => {}
                () = tokio::time::sleep(RETRY_DELAY), if !removed => {}
            }
        }
    }

    /// Syncs the tables until no policy is left. Returns `None` when the gate is gone or the process stops.
    async fn enforce(&mut self, ruleset_events: &mut RulesetEvents) -> Option<()> {
        let stop = self.stop.child_token();
        let _stop_informers = stop.clone().drop_guard();
        let (pods, remote_pods) = self.watch_pods(&stop);
        let namespaces = Informer::<Namespace>::start(Api::all(&self.client), ListParams::default(), stop.clone());
        let of_dns = ListParams::default().labels("kubernetes.io/service-name=kube-dns");
        let slices =
            Informer::<EndpointSlice>::start(Api::namespaced(&self.client, "kube-system"), of_dns, stop.clone());
        let load_balancers = ListParams::default().fields("spec.type=LoadBalancer");
        let services = Informer::<Service>::start(Api::all(&self.client), load_balancers, stop);
        remote_pods.wait_synced().await;
        tokio::join!(pods.wait_synced(), namespaces.wait_synced(), slices.wait_synced(), services.wait_synced());
        if self.stop.is_cancelled() {
            return None;
        }
        let mut policy_changes = self.policies.subscribe();
        let mut pod_changes = pods.subscribe();
        let mut namespace_changes = namespaces.subscribe();
        let mut slice_changes = slices.subscribe();
        let mut service_changes = services.subscribe();
        let mut peer_cidrs = self.config.peer_cidrs.clone();
        let mut active = Active {
            tables: Tables::new(&self.config),
            pods,
            events: EventRecorder::new(&self.client, "network-policy", &self.config.node_name),
            policy_names: BTreeMap::new(),
            workloads: BTreeMap::new(),
        };
        active.set_dns_servers(&slices);
        active.set_sources(&self.config, &services);
        let mut repair = tokio::time::interval(REPAIR_INTERVAL);
        let problems = Source::default();
        loop {
            let sandboxes = self.current_sandboxes();
            active.set_policies(policy_changes.take());
            if active.policy_names.is_empty() {
                return Some(());
            }
            active.set_namespaces(&namespace_changes.take());
            active.set_pods(&remote_pods.take());
            let result = self.sync(&mut active, &sandboxes).await;
            let cause =
                result.as_ref().err().map(|error| format!("NetworkPolicies are not enforced: {}", error.chain()));
            problems.set(cause.map(|cause| Code::PolicyRulesFailing.because(cause)));
            let synced = self.report(result);
            let mut ruleset_event = None;
            tokio::select! {
                changed = self.sandboxes.changed() => changed.ok()?,
                changes = policy_changes.next() => active.set_policies(changes),
                changes = remote_pods.next() => active.set_pods(&changes),
                _ = pod_changes.next() => {}
                changes = namespace_changes.next() => active.set_namespaces(&changes),
                _ = slice_changes.next() => active.set_dns_servers(&slices),
                _ = service_changes.next() => active.set_sources(&self.config, &services),
                Ok(()) = peer_cidrs.changed() => active.set_sources(&self.config, &services),
                event = ruleset_events.next() => ruleset_event = Some(event),
                _ = repair.tick() => ruleset_event = Some(RulesetEvent::Unknown),
                () = tokio::time::sleep(RETRY_DELAY), if !synced => {}
            }
            if let Some(event) = ruleset_event
                && let Err(error) = active.tables.check(&self.host, &event).await
            {
                warn_limited!(error = error.chain(), "failed to check the network policy rules");
            }
        }
    }

    /// Watches the pods of this node, and of all others the little that policies can match.
    fn watch_pods(&self, stop: &CancellationToken) -> (Informer<Pod>, Summaries<RemotePod>) {
        let api = Api::<Pod>::all(&self.client);
        let node = &self.config.node_name;
        let mut remote = RemotePods::new(node);
        let summaries = Summaries::start(&api, ListParams::default(), stop, move |pod| remote.of(pod));
        let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
        (Informer::start(api, on_node, stop.clone()), summaries)
    }

    /// Returns the sandboxes whose rules are in place.
    async fn sync(&self, active: &mut Active, sandboxes: &Sandboxes) -> coracle_host_net::Result<BTreeSet<String>> {
        let complete = active.set_sandboxes(sandboxes);
        let ports = sandboxes.iter().map(|(id, sandbox)| ((self.config.port_name)(id), sandbox.addresses.clone()));
        let result = active.tables.sync(&self.host, ports.collect()).await;
        for warning in active.tables.planners().flat_map(|planner| planner.take_warnings()) {
            if let Some(policy) = self.policies.get_key(&warning.policy) {
                active.events.warning(&reference_to(&*policy), warning.reason, &warning.message);
            }
        }
        result.map(|()| complete)
    }

    /// Passes the outcome of a sync to the gate, and returns whether it succeeded.
    fn report(&self, result: coracle_host_net::Result<BTreeSet<String>>) -> bool {
        match result {
            Ok(enforced) => {
                self.progress.send_replace(Progress { enforced, error: None });
                true
            }
            Err(error) => {
                warn_limited!(error = error.chain(), "failed to sync the network policy rules");
                self.progress.send_modify(|progress| progress.error = Some(error.chain()));
                false
            }
        }
    }
}

impl Active {
    fn set_policies(&mut self, changes: Vec<Change<NetworkPolicy>>) {
        for Change { key, new, .. } in changes {
            self.tables.planners().for_each(|planner| planner.set_policy(&key, new.as_deref()));
            let names = self.policy_names.entry(key.namespace.clone()).or_default();
            match new {
                Some(_) => names.insert(key.name),
                None => names.remove(&key.name),
            };
            if names.is_empty() {
                self.policy_names.remove(&key.namespace);
            }
        }
    }

    fn set_pods(&mut self, changes: &[SummaryChange<RemotePod>]) {
        for planner in self.tables.planners() {
            changes.iter().for_each(|(old, new)| planner.set_pod(old.as_deref(), new.as_ref()));
        }
    }

    fn set_namespaces(&mut self, changes: &[Change<Namespace>]) {
        for planner in self.tables.planners() {
            changes.iter().for_each(|change| planner.set_namespace(&change.key.name, change.new.as_deref()));
        }
    }

    /// Tells the planners how to recognize the Ingress controllers and the load balancer.
    fn set_sources(&mut self, config: &Config, services: &Informer<Service>) {
        for planner in self.tables.planners() {
            planner.set_pod_cidrs(&config.pod_cidrs, &config.peer_cidrs.borrow());
            planner.set_load_balancers(&services.list(), &config.service_cidrs);
        }
    }

    /// Endpoints that refer to a pod are left to that pod's own labels.
    fn set_dns_servers(&mut self, slices: &Informer<EndpointSlice>) {
        let slices = slices.list();
        let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
        let addresses =
            endpoints.filter(|endpoint| endpoint.target_ref.is_none()).flat_map(|endpoint| &endpoint.addresses);
        let addresses: Vec<IpAddr> = addresses.filter_map(|address| address.parse().ok()).collect();
        self.tables.planners().for_each(|planner| planner.set_dns_servers(&addresses));
    }

    /// Returns the sandboxes whose rules are final: their Pod is known, or their namespace has no policy.
    fn set_sandboxes(&mut self, sandboxes: &Sandboxes) -> BTreeSet<String> {
        self.workloads.retain(|id, _| sandboxes.contains_key(id));
        let mut local_pods = BTreeMap::new();
        let mut complete = BTreeSet::new();
        for (id, sandbox) in sandboxes {
            if let Some(pod) = self.pods.get(&sandbox.namespace, &sandbox.name).filter(|pod| runs_in(pod, sandbox)) {
                self.workloads.insert(id.clone(), Arc::new(Workload::of(&pod)));
            }
            let pod = LocalPod { namespace: sandbox.namespace.clone(), workload: self.workloads.get(id).cloned() };
            if pod.workload.is_some() || !self.policy_names.contains_key(&sandbox.namespace) {
                complete.insert(id.clone());
            }
            local_pods.extend(sandbox.addresses.iter().map(|address| (*address, pod.clone())));
        }
        self.tables.planners().for_each(|planner| planner.set_local_pods(&local_pods));
        complete
    }
}

/// A mirror pod has another UID than the static pod that it stands for.
fn runs_in(pod: &Pod, sandbox: &Sandbox) -> bool {
    pod.uid() == sandbox.uid || pod.annotation(ANNOTATION_MIRROR).is_some()
}
