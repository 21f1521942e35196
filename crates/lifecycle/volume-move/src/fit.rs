//! Asks the scheduler's own planner whether all users of some volumes could run on a node that had those.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use coracle_api_meta::ObjectExt as _;
use coracle_backup::claims_of;
use coracle_client::Client;
use coracle_json::{Value, json};
use coracle_plan_scheduler::{ApiObject, Config, Simulation};
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::api;
use crate::workload::User;

/// The cluster as it is once the users' pods have stopped.
pub(crate) struct Fit {
    simulation: Simulation,
    volumes: Vec<Value>,
    pods: Vec<Candidate>,
    nodes: Vec<Arc<Node>>,
    /// What it cannot know.
    pub warnings: BTreeSet<String>,
}

struct Candidate {
    label: String,
    pod: Arc<Pod>,
    /// It has a node now, and so must run beside the others that have.
    is_placed: bool,
    /// Another scheduler places it, or none does.
    is_foreign: bool,
}

impl Fit {
    /// `volumes` are the PVs that move.
    pub fn read(client: &Client, volumes: Vec<Value>, users: &[User]) -> Result<Self> {
        let mut cluster = Vec::new();
        for (api_version, plural) in
            ApiObject::RESOURCES.iter().chain(&[("resource.k8s.io/v1", "resourceclaimtemplates")])
        {
            let group = api_version.split_once('/').map_or("", |(group, _)| group);
            match api::list(client, &format!("{plural}.{group}"), "") {
                // The API group is turned off.
                Err(error) if error.downcast_ref().is_some_and(coracle_client::Error::is_not_found) => {}
                objects => cluster.extend(objects?),
            }
        }
        Self::new(&crate::profiles::read(client)?, cluster, volumes, users)
    }

    fn new(config: &Config, mut cluster: Vec<Value>, volumes: Vec<Value>, users: &[User]) -> Result<Self> {
        let leaving: BTreeSet<&str> = users.iter().map(|user| user.present.uid()).collect();
        cluster.retain(|it| it.kind() != "Pod" || (api::is_active(it) && !leaving.contains(it.uid())));
        for claim in cluster.iter_mut().filter(|it| it.kind() == "ResourceClaim") {
            if claim["status"]["reservedFor"].items().iter().all(|pod| leaving.contains(pod.str_at(&["uid"]))) {
                claim["status"] = json!({});
            }
        }

        let mut pods = Vec::new();
        let mut warnings = BTreeSet::new();
        let is_moved =
            |claim: &String| volumes.iter().filter_map(coracle_backup::LocalVolume::of).any(|it| it.claim == *claim);
        for (index, user) in users.iter().enumerate().filter(|(_, user)| claims_of(&user.pod).iter().any(is_moved)) {
            let mut pod = prepare(user, index, &mut cluster);
            let scheduler = pod["spec"]["schedulerName"].as_str().unwrap_or("default-scheduler");
            let has_no_profile = config.profiles.iter().all(|profile| profile.name != scheduler);
            if has_no_profile {
                warnings.insert(format!("the scheduler {scheduler} cannot be asked, so Coracle's own was"));
                pod["spec"]["schedulerName"] = json!(config.profiles.first().map(|profile| profile.name.as_str()));
            }
            if let Some(ApiObject::Pod(pod)) = ApiObject::from_value(&pod)? {
                let is_foreign = has_no_profile || pinned_node(&pod).is_some();
                pods.push(Candidate { label: user.label.clone(), pod, is_placed: user.node().is_some(), is_foreign });
            }
        }

        let objects = cluster.iter().filter_map(|object| ApiObject::from_value(object).transpose());
        let objects = objects.collect::<Result<Vec<_>, _>>()?;
        let nodes =
            objects.iter().filter_map(|it| if let ApiObject::Node(node) = it { Some(node.clone()) } else { None });
        let nodes = nodes.collect();
        Ok(Self { simulation: Simulation::new(config, objects, 0), volumes, pods, nodes, warnings })
    }

    /// Returns how well each node suits the first pod.
    pub fn scores(&self) -> Result<BTreeMap<String, i64>> {
        let simulation = self.with_volumes_on(None)?;
        let reports = self.pods.iter().take(1).flat_map(|first| simulation.explain(&first.pod).nodes);
        Ok(reports.map(|report| (report.name.clone(), report.total_score())).collect())
    }

    /// Returns why some pod could not run on `node` without preempting another.
    pub fn obstacle(&self, node: &str) -> Result<Option<String>> {
        let empty = self.with_volumes_on(Some(node))?;
        let mut filled = empty.clone();

        // One may have an affinity for another, so the order is not known.
        let mut waiting = Vec::from_iter(self.pods.iter().filter(|it| it.is_placed));
        while let Some(index) = waiting.iter().position(|it| it.rejection(&filled, node).is_none()) {
            let pod = &waiting.remove(index).pod;
            if pinned_node(pod).is_some() {
                filled.set(&pod.clone().into());
            } else {
                filled.schedule(pod);
            }
        }

        // A pod that does not run now may be meant to run beside those, or in their place.
        let idle = self.pods.iter().filter(|it| !it.is_placed && it.rejection(&empty, node).is_some());
        Ok(waiting.into_iter().chain(idle).find_map(|it| {
            Some(format!("its pod cannot run on node {node}: {}: {}", it.label, it.rejection(&filled, node)?))
        }))
    }

    /// Returns why an extender rejects some pod on `node`. Only a control plane has their addresses and credentials.
    pub fn ask_extenders(&self, scheduler: &coracle_scheduler::Config, name: &str) -> Option<String> {
        let node = self.nodes.iter().find(|node| node.metadata.name.as_deref() == Some(name))?;
        self.pods.iter().filter(|it| !it.is_foreign).find_map(|it| {
            let rejection = api::wait(scheduler.extender_rejection(it.pod.clone(), node.clone()))?;
            Some(format!("its pod cannot run on node {name}: {}: {rejection}", it.label))
        })
    }

    fn with_volumes_on(&self, node: Option<&str>) -> Result<Simulation> {
        let mut simulation = self.simulation.clone();
        for mut volume in self.volumes.iter().cloned() {
            match node {
                Some(node) => coracle_backup::move_to(&mut volume, Path::new("/"), node),
                None => volume["spec"]["nodeAffinity"] = Value::Null,
            }
            ApiObject::from_value(&volume)?.iter().for_each(|volume| simulation.set(volume));
        }
        Ok(simulation)
    }
}

impl Candidate {
    fn rejection(&self, simulation: &Simulation, node: &str) -> Option<String> {
        if let Some(pinned) = pinned_node(&self.pod).filter(|pinned| *pinned != node) {
            return Some(format!("its template has nodeName: {pinned}"));
        }

        let explanation = simulation.explain(&self.pod);
        match explanation.nodes.iter().find(|report| report.name == node) {
            Some(report) => report.rejections.first().map(|rejection| rejection.messages().join(", ")),
            None => Some(explanation.message.unwrap_or_else(|| "the node is gone".to_owned())),
        }
    }
}

fn pinned_node(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

/// Does for a new pod what controllers do before it is scheduled.
fn prepare(user: &User, index: usize, cluster: &mut Vec<Value>) -> Value {
    let namespace = user.pod.namespace();
    let find = |kind: &str, name: &Value| {
        cluster.iter().find(|it| it.kind() == kind && *name == it.name() && it.namespace() == namespace)
    };
    let mut pod = user.pod.clone();
    pod["metadata"]["name"] = json!(format!("moved:{index}"));
    pod["spec"]["schedulingGates"] = Value::Null;

    // A PVC that is created with the pod follows it to any node.
    let is_new = |volume: &Value| match &volume["persistentVolumeClaim"]["claimName"] {
        name if name.is_null() => !volume["ephemeral"].is_null(),
        name => find("PersistentVolumeClaim", name).is_none(),
    };
    pod["spec"]["volumes"] =
        Vec::from_iter(pod["spec"]["volumes"].items().iter().filter(|it| !is_new(it)).cloned()).into();

    let mut claims = Vec::new();
    for entry in pod["spec"]["resourceClaims"].as_array_mut().into_iter().flatten() {
        let Some(template) = find("ResourceClaimTemplate", &entry["resourceClaimTemplateName"]) else { continue };
        let name = format!("moved:{index}:{}", claims.len());
        let metadata = json!({"namespace": namespace, "name": name, "uid": name});
        let spec = &template["spec"]["spec"];
        claims.push(
            json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": metadata, "spec": spec}),
        );
        *entry = json!({"name": entry["name"], "resourceClaimName": name});
    }
    cluster.extend(claims);
    pod
}
