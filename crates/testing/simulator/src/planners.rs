//! Every controller's planner, with the view that the controller manager would give it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::{ObjectExt as _, ObjectKey};
use coracle_api_types::Object;
use coracle_plan_controllers::lookup::Lookup;
use coracle_plan_controllers::pod_times::{PodTimes, Since};
use coracle_plan_controllers::{
    aggregation, attach_detach, autoscaling, bootstrap_tokens, certificates, cronjob, daemonset, deployment,
    device_taint_rules, device_taints, disruption, endpoints, endpointslice, expand, job, legacy_tokens, migration,
    namespace, node_ipam, node_lifecycle, node_ttl, pod_certificates, pod_gc, quota, replicaset, resource_claim,
    root_ca, serviceaccount, statefulset, token_secrets, trust_bundle, ttl, unused_claims, volumes,
};
use coracle_plan_core::pod::node_name;
use coracle_plan_core::{Action, ObjectRef, Plan, Target, owner};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Secret, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::api::{Api, Objects, Rejected, gvr, list};
use crate::cache::Cache;
use crate::users::{NAMESPACE, is_down};

/// Stands for the start of a wait that is over.
const LONG_AGO: Timestamp = Timestamp::UNIX_EPOCH;
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// A controller's name, the resources whose keys it reconciles, and its planner.
pub type Controller = (&'static str, &'static [&'static str], fn(&mut Context<'_>) -> Option<Plan>);

pub const CONTROLLERS: &[Controller] = &[
    ("deployment", &["deployments"], plan_deployment),
    ("replicaset", &["replicasets"], plan_replica_set),
    ("replication", &["replicationcontrollers"], plan_replication_controller),
    ("statefulset", &["statefulsets"], plan_stateful_set),
    ("daemonset", &["daemonsets"], plan_daemon_set),
    ("autoscaler", &["horizontalpodautoscalers"], plan_autoscaler),
    ("quota", &["resourcequotas"], plan_quota),
    ("disruption", &["poddisruptionbudgets"], plan_budget),
    ("stale disruption", &["pods"], |ctx| Some(disruption::plan_stale(&*ctx.own()?, ctx.now))),
    ("job", &["jobs"], plan_job),
    ("job's orphans", &["pods"], plan_job_orphan),
    ("cronjob", &["cronjobs"], |ctx| {
        Some(cronjob::plan(&cronjob::View { cron_job: &*ctx.own()?, jobs: &ctx.list() }, ctx.now))
    }),
    ("ttl after finished", &["jobs"], |ctx| Some(ttl::plan(&*ctx.own()?, ctx.now))),
    ("endpoints", &["services", "endpoints"], plan_endpoints),
    ("endpointslice", &["services"], plan_slices),
    ("mirroring", &["services", "endpoints"], |ctx| {
        Some(endpointslice::plan_mirror(ctx.own().as_deref(), ctx.own().as_deref(), &ctx.slices(), 1000))
    }),
    ("binder of PVCs", &["persistentvolumeclaims"], plan_claim),
    ("binder of PVs", &["persistentvolumes"], plan_volume),
    ("unused PVCs", &["persistentvolumeclaims"], |ctx| Some(unused_claims::plan(&*ctx.own()?, &ctx.list(), ctx.now))),
    ("expander", &["persistentvolumeclaims"], |ctx| {
        let claim = ctx.own::<PersistentVolumeClaim>()?;
        Some(expand::plan(&claim, &*ctx.get(claim.spec.as_ref()?.volume_name.as_ref()?)?))
    }),
    ("ephemeral", &["pods"], |ctx| Some(volumes::plan_ephemeral(&*ctx.own()?, |name| ctx.get(name)))),
    ("attributes classes", &["volumeattributesclasses"], |ctx| {
        Some(volumes::plan_attributes(&*ctx.own()?, &ctx.list(), &ctx.list()))
    }),
    ("attach-detach", &["persistentvolumes", "volumeattachments"], plan_attachments),
    ("node lifecycle", &["nodes"], plan_node),
    ("node ipam", &["nodes"], plan_pod_cidrs),
    ("node ttl", &["nodes"], |ctx| Some(node_ttl::plan(&*ctx.own()?, 0))),
    ("taint eviction", &["pods"], |ctx| {
        let pod = ctx.own::<Pod>()?;
        Some(node_lifecycle::plan_eviction(&pod, &*ctx.get(node_name(&pod))?, LONG_AGO, ctx.now))
    }),
    ("pod gc", &["pods"], plan_pod_gc),
    ("namespace", &["namespaces"], plan_namespace),
    ("service account", &["namespaces"], |ctx| {
        let exists = |name: &str| find::<ServiceAccount>(ctx.objects, &ctx.key.name, name).is_some();
        Some(serviceaccount::plan(&*ctx.own()?, exists))
    }),
    ("root CA", &["namespaces"], |ctx| {
        Some(root_ca::plan(&*ctx.own()?, find(ctx.objects, &ctx.key.name, root_ca::NAME).as_deref(), "ca"))
    }),
    ("aggregation", &["clusterroles"], |ctx| Some(aggregation::plan(&*ctx.own()?, &ctx.list()))),
    ("token cleaner", &["secrets"], |ctx| Some(bootstrap_tokens::plan(&*ctx.own()?, ctx.now))),
    ("bootstrap signer", &["configmaps"], |ctx| {
        let secrets = ctx.list::<Secret>();
        let secrets = secrets.iter().map(|secret| &**secret);
        Some(bootstrap_tokens::plan_signatures(&*ctx.own()?, secrets, ctx.now, &|id, _, _| id.to_owned()))
    }),
    ("legacy tokens", &["secrets"], |ctx| {
        let secret = ctx.own::<Secret>()?;
        let is_unused =
            legacy_tokens::is_unused(&secret, &*ctx.get(legacy_tokens::account_of(&secret)?)?, YEAR, ctx.now);
        is_unused.then(|| legacy_tokens::plan(&secret, &ctx.list(), "2000-01-01", YEAR, ctx.now))
    }),
    ("token secrets", &["secrets"], |ctx| {
        let secret = ctx.own::<Secret>()?;
        let account = ctx.live(secret.annotation(token_secrets::ACCOUNT_NAME)?);
        Some(token_secrets::plan(account.as_deref(), &secret, "ca", &|_| Some("token".to_owned())))
    }),
    ("CSR approver", &["certificatesigningrequests"], plan_approval),
    ("CSR signer", &["certificatesigningrequests"], plan_signature),
    ("CSR cleaner", &["certificatesigningrequests"], |ctx| {
        Some(certificates::plan_cleanup(&*ctx.own()?, None, ctx.now))
    }),
    ("pod certificates", &["podcertificaterequests"], |ctx| Some(pod_certificates::plan(&*ctx.own()?, ctx.now))),
    ("trust bundle", &["clustertrustbundles"], |ctx| Some(trust_bundle::plan(&ctx.list(), "ca"))),
    ("migration", &["storageversionmigrations"], plan_migration),
    ("claims of pods", &["pods"], |ctx| {
        let view = resource_claim::PodView { pod: &*ctx.own()?, claims: &ctx.list(), templates: &ctx.list() };
        Some(resource_claim::plan_pod(&view))
    }),
    ("release of claims", &["resourceclaims"], |ctx| {
        Some(resource_claim::plan_claim(&*ctx.own()?, |name| ctx.live(name)))
    }),
    ("device taints", &["pods"], |ctx| {
        let view = device_taints::View { pod: &*ctx.own()?, claims: &ctx.list(), slices: &[], rules: &ctx.list() };
        Some(device_taints::plan(view, ctx.now))
    }),
    ("taint rules", &["devicetaintrules"], |ctx| {
        let pod = &|_: &str, name: &str| ctx.get(name);
        let view = device_taint_rules::View { rule: &*ctx.own()?, claims: &ctx.list(), slices: &[], pod, evicted: 0 };
        Some(device_taint_rules::plan(&view, ctx.now))
    }),
];

/// What the controllers remember, and lose in a crash.
#[derive(Default)]
pub struct Memory {
    pod_times: BTreeMap<ObjectKey, PodTimes>,
    evictions: disruption::Evictions,
    job_failures: BTreeMap<ObjectKey, job::Failures>,
    unneeded: BTreeMap<attach_detach::VolumeId, attach_detach::Unneeded>,
}

/// The input of one reconcile.
pub struct Context<'a> {
    pub key: &'a ObjectKey,
    /// The cache.
    pub objects: &'a Objects,
    /// For what a controller confirms with the server.
    pub api: &'a Api,
    /// A resource counts as discovered once it is listed here.
    pub monitors: &'a Cache,
    pub takes_unknown_for_absent: bool,
    /// How the previous plan of this key failed.
    pub failure: Option<Rejected>,
    pub now: Timestamp,
    pub memory: &'a mut Memory,
}

fn find<K: Object>(objects: &Objects, namespace: &str, name: &str) -> Option<Arc<K>> {
    objects.get(&Target::named::<K>(if K::NAMESPACED { namespace } else { "" }, name))?.typed()
}

impl Context<'_> {
    fn own<K: Object>(&self) -> Option<Arc<K>> {
        find(self.objects, &self.key.namespace, &self.key.name)
    }

    fn get<K: Object>(&self, name: &str) -> Option<Arc<K>> {
        find(self.objects, NAMESPACE, name)
    }

    fn live<K: Object>(&self, name: &str) -> Option<Arc<K>> {
        find(&self.api.objects, NAMESPACE, name)
    }

    fn list<K: Object>(&self) -> Vec<Arc<K>> {
        list(self.objects)
    }

    fn slices(&self) -> Vec<Arc<EndpointSlice>> {
        let mut slices = self.list::<EndpointSlice>();
        slices.retain(|slice| slice.label(endpointslice::SERVICE_NAME) == Some(&self.key.name));
        slices
    }

    /// Returns the pods, with the times that their nodes have reported moved to this machine's clock.
    fn pods_since(&mut self, since: Since) -> Vec<Arc<Pod>> {
        let mut pods = self.list();
        self.memory.pod_times.entry(self.key.clone()).or_default().correct(&mut pods, since, self.now, self.api.steady);
        pods
    }

    /// Returns `value` if the resource of `K` has been discovered.
    fn once_discovered<K: Object, T: Default>(&self, value: T) -> Lookup<T> {
        if self.monitors.has_listed(&gvr::<K>()) {
            Lookup::known(value)
        } else if self.takes_unknown_for_absent {
            Lookup::known(T::default())
        } else {
            Lookup::unknown()
        }
    }
}

fn plan_deployment(ctx: &mut Context<'_>) -> Option<Plan> {
    let name_taken = ctx.failure == Some(Rejected::AlreadyExists);
    let has_failed = name_taken || ctx.failure == Some(Rejected::Refused);
    let failure = has_failed.then(|| deployment::CreateFailure { message: "failed".to_owned(), name_taken });
    let view = deployment::View { deployment: &*ctx.own()?, sets: &ctx.list(), pods: &ctx.list(), failure };
    Some(deployment::plan(&view, ctx.now))
}

fn plan_replica_set(ctx: &mut Context<'_>) -> Option<Plan> {
    let set = ctx.own::<ReplicaSet>()?;
    let pods = if set.spec.min_ready_seconds > Some(0) { ctx.pods_since(Since::Ready) } else { ctx.list() };
    let failure = (ctx.failure == Some(Rejected::Refused)).then(|| "refused".to_owned());
    Some(replicaset::plan(&replicaset::View::of(&set, &pods, failure), ctx.now))
}

fn plan_replication_controller(ctx: &mut Context<'_>) -> Option<Plan> {
    let controller = ctx.own::<ReplicationController>()?;
    let view = replicaset::View {
        set: &replicaset::from_controller(&controller),
        about: ObjectRef::of(&*controller),
        owner: owner::controller_ref(&*controller),
        pods: &ctx.list(),
        siblings: Vec::new(),
        failure: None,
    };
    Some(replicaset::plan_controller(&controller, &view, ctx.now))
}

fn plan_stateful_set(ctx: &mut Context<'_>) -> Option<Plan> {
    let view = statefulset::View {
        set: &*ctx.own()?,
        pods: &ctx.list(),
        revisions: &ctx.list(),
        claims: &ctx.list(),
        failed_wait: &|_, _| None,
    };
    Some(statefulset::plan(&view, ctx.now))
}

fn plan_daemon_set(ctx: &mut Context<'_>) -> Option<Plan> {
    let view = daemonset::View {
        set: &*ctx.own()?,
        nodes: &ctx.list(),
        pods: &ctx.list(),
        revisions: &ctx.list(),
        failed_wait: &|_, _| None,
    };
    Some(daemonset::plan(&view, ctx.now))
}

/// There are no metrics, so an autoscaler only keeps its target within the bounds.
fn plan_autoscaler(ctx: &mut Context<'_>) -> Option<Plan> {
    let scaler = ctx.own::<HorizontalPodAutoscaler>()?;
    let scale = ctx.live::<ReplicationController>(&scaler.spec.scale_target_ref.name).and_then(|target| {
        let desired = target.spec.as_ref()?.replicas?;
        Some(autoscaling::Scale { target: Target::of(&*target), desired, actual: desired, selector: "app".to_owned() })
    });
    let view = autoscaling::View {
        scaler: &scaler,
        scale: scale.ok_or_else(|| "not found".to_owned()),
        pods: &[],
        usage: Ok(Vec::new()),
        samples: BTreeMap::new(),
        overlapping: Vec::new(),
        history: Default::default(),
        steady: ctx.api.steady,
        settings: Default::default(),
        version: Default::default(),
    };
    Some(autoscaling::plan(&view, ctx.now).0)
}

fn plan_quota(ctx: &mut Context<'_>) -> Option<Plan> {
    let count = |_: &str| ctx.once_discovered::<StatefulSet, _>(list::<StatefulSet>(&ctx.api.objects).len());
    Some(quota::plan(&quota::View { quota: &*ctx.own()?, objects: &|_, _| Vec::new(), count: &count }, ctx.now))
}

fn plan_budget(ctx: &mut Context<'_>) -> Option<Plan> {
    let budget = &*ctx.own()?;
    ctx.memory.evictions.observe(budget, ctx.api.steady);
    let scale_of =
        |owner: &OwnerReference| Some((owner.uid.clone(), ctx.live::<ReplicaSet>(&owner.name)?.spec.replicas?));
    // As for a custom resource, the scale needs discovery.
    let scale = |owner: &OwnerReference| ctx.once_discovered::<ReplicaSet, _>(scale_of(owner));
    let view = disruption::View { budget, pods: &ctx.list(), scale: &scale, evictions: &ctx.memory.evictions };
    Some(disruption::plan(&view, ctx.now))
}

fn plan_job(ctx: &mut Context<'_>) -> Option<Plan> {
    let job = &*ctx.own()?;
    let pods = &ctx.pods_since(Since::Finished);
    let failures = ctx.memory.job_failures.entry(ctx.key.clone()).or_default();
    failures.observe(job, pods, ctx.now, ctx.api.steady);
    Some(job::plan(&job::View { job, pods, failures }, ctx.now))
}

fn plan_job_orphan(ctx: &mut Context<'_>) -> Option<Plan> {
    let pod = ctx.own::<Pod>()?;
    let Some(owner) = owner::controller_of(&pod.metadata) else { return Some(job::plan_unowned(&pod)) };
    let exists = |uid: &str| ctx.get::<Job>(&owner.name).is_some_and(|job| job.uid() == uid);
    Some(job::plan_orphans(std::slice::from_ref(&pod), &owner.name, exists))
}

fn plan_endpoints(ctx: &mut Context<'_>) -> Option<Plan> {
    let service = ctx.own();
    let current = ctx.own();
    let view = endpoints::View {
        service: service.as_deref(),
        had_service: false,
        endpoints: current.as_deref(),
        pods: &ctx.list(),
    };
    Some(endpoints::plan(&view))
}

fn plan_slices(ctx: &mut Context<'_>) -> Option<Plan> {
    let view = endpointslice::View {
        service: &*ctx.own()?,
        slices: &ctx.slices(),
        pods: &ctx.list(),
        node: &|name| ctx.get(name),
        shares: None,
        endpoints_max: 2,
    };
    Some(endpointslice::plan(&view))
}

fn plan_claim(ctx: &mut Context<'_>) -> Option<Plan> {
    let claim = ctx.own::<PersistentVolumeClaim>()?;
    let named = claim.spec.as_ref()?.volume_name.as_deref().unwrap_or_default();
    if ctx.get::<PersistentVolume>(named).is_none() && ctx.live::<PersistentVolume>(named).is_some() {
        return None;
    }
    let view = volumes::ClaimView {
        claim: &claim,
        volumes: &ctx.list(),
        class: None,
        default_class: None,
        pods: &list(&ctx.api.objects),
        duties: volumes::Duties::ALL,
    };
    Some(volumes::plan_claim(&view))
}

fn claim_name(volume: &PersistentVolume) -> &str {
    volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.name.as_deref()).unwrap_or_default()
}

fn plan_volume(ctx: &mut Context<'_>) -> Option<Plan> {
    let volume = ctx.own::<PersistentVolume>()?;
    let uid = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_deref());
    let claim = ctx.live::<PersistentVolumeClaim>(claim_name(&volume)).filter(|claim| Some(claim.uid()) == uid);
    Some(volumes::plan_volume(&volume, claim.as_deref(), volumes::Duties::ALL))
}

/// A volume's handle is the name of its PV.
fn plan_attachments(ctx: &mut Context<'_>) -> Option<Plan> {
    let name = match ctx.own::<VolumeAttachment>() {
        Some(attachment) => attachment.spec.source.persistent_volume_name.clone()?,
        None => ctx.key.name.clone(),
    };
    let mut attachments = ctx.list::<VolumeAttachment>();
    attachments.retain(|attachment| attachment.spec.source.persistent_volume_name.as_ref() == Some(&name));

    let mut users = Vec::new();
    if let Some(volume) = ctx.get::<PersistentVolume>(&name)
        && let Some(claim) = ctx.get::<PersistentVolumeClaim>(claim_name(&volume))
        && claim.spec.as_ref()?.volume_name.as_ref() == Some(&name)
    {
        let pods =
            ctx.list::<Pod>().into_iter().filter(|pod| volumes::claims_of(pod).iter().any(|used| used == claim.name()));
        users.extend(pods.map(|pod| attach_detach::User { pod, volume: volume.clone() }));
    }

    let id = attach_detach::VolumeId { driver: "csi".to_owned(), handle: name };
    let view = attach_detach::View {
        id: &id,
        users: &users,
        attachments: &attachments,
        nodes: &ctx.list(),
        detaches_on_timeout: true,
    };
    Some(attach_detach::plan(&view, ctx.memory.unneeded.entry(id.clone()).or_default(), ctx.api.steady))
}

fn plan_node(ctx: &mut Context<'_>) -> Option<Plan> {
    let node = ctx.own::<Node>()?;
    let mut pods = ctx.list::<Pod>();
    pods.retain(|pod| node_name(pod) == node.name());
    let view = node_lifecycle::View {
        node: &node,
        last_heartbeat: if is_down(ctx.api, node.name()) { LONG_AGO } else { ctx.now },
        settings: Default::default(),
        pods: &pods,
        evictions: node_lifecycle::EvictionMode::Normal,
    };
    Some(node_lifecycle::plan(&view, ctx.now))
}

/// One plan covers all nodes.
fn plan_pod_cidrs(ctx: &mut Context<'_>) -> Option<Plan> {
    let ipam = node_ipam::NodeIpam { cluster_cidrs: vec!["10.0.0.0/16".parse().ok()?], ..Default::default() };
    Some(node_ipam::plan(&ipam, &ctx.list()))
}

fn plan_pod_gc(ctx: &mut Context<'_>) -> Option<Plan> {
    let pod = ctx.own::<Pod>()?;
    let node = ctx.live::<Node>(node_name(&pod));
    let missing = (node.is_none() && !node_name(&pod).is_empty()).then_some(LONG_AGO);
    Some(pod_gc::plan(&pod, node.as_deref(), missing, ctx.now))
}

/// The real controller deletes the content itself, and only its report is planned.
fn plan_namespace(ctx: &mut Context<'_>) -> Option<Plan> {
    let latest = ctx.live::<Namespace>(&ctx.key.name).filter(|latest| namespace::is_terminating(latest))?;
    let mut deletions = Plan::nothing();
    let mut content = namespace::Content::default();
    for (target, stored) in ctx.api.objects.iter().filter(|(target, _)| target.key.namespace == ctx.key.name) {
        let uid = stored.value.uid().to_owned();
        deletions.push_independent(Action::Delete {
            target: target.clone(),
            uid,
            version: None,
            grace_seconds: None,
            propagation: None,
            report: None,
        });
        content.remaining.push(namespace::Remaining { gvr: target.gvr.clone(), count: 1, finalizers: BTreeMap::new() });
    }
    deletions.join(namespace::mark(&latest).unwrap_or_else(|| namespace::plan(&latest, &content, ctx.now)));
    Some(deletions)
}

/// There is no cryptography, so every CSR counts as that of a node.
fn csr_info() -> certificates::CsrInfo {
    let organizations = vec!["system:nodes".to_owned()];
    certificates::CsrInfo { common_name: "system:node:node-0".to_owned(), organizations, ..Default::default() }
}

/// Every requester is authorized.
fn plan_approval(ctx: &mut Context<'_>) -> Option<Plan> {
    let request = ctx.own()?;
    let approval = *certificates::approvals(&request, &csr_info()).first()?;
    let object = certificates::approved(&request, approval, ctx.now).to_value();
    Some(Plan::from(vec![Action::Update { gvr: gvr::<CertificateSigningRequest>(), subresource: "approval", object }]))
}

fn plan_signature(ctx: &mut Context<'_>) -> Option<Plan> {
    let request = ctx.own()?;
    let updated = match certificates::to_sign(&request, &csr_info(), 3600)? {
        Ok(_) => certificates::signed(&request, "certificate".to_owned()),
        Err(why) => certificates::failed(&request, &why, ctx.now),
    };
    Some(Plan::from(vec![Action::update_status(&updated)]))
}

/// There are no objects to rewrite.
fn plan_migration(ctx: &mut Context<'_>) -> Option<Plan> {
    let all = ctx.list();
    let current = migration::current(&all, "secrets")?;
    Some(match migration::begun_at(current) {
        None => migration::begin(current, "1", ctx.now),
        Some(_) => migration::finish(current, None, None, ctx.now),
    })
}
