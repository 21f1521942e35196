//! Chooses nodes for volumes that need a new one, by asking the scheduler's plugins where their pods can run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Result, Value, json};
use coracle_plan_recreate::{elements, remove};
use coracle_plan_scheduler::{ApiObject, Config, Simulation};

use crate::Applications;
use crate::item::has_finished;
use crate::local_volume::{LocalVolume, claims_of};

/// PVCs are named `NAMESPACE/NAME`.
pub struct Problem<'a> {
    /// The Nodes, Namespaces, Pods and PVs of the running cluster, and the PVs that are restored.
    pub cluster: &'a [Value],
    /// The nodes that can receive a volume.
    pub candidates: &'a BTreeSet<String>,
    /// The pods and workloads that may use the PVCs, and the PVCs themselves for their owners.
    pub workloads: &'a [Value],
    /// The PVCs whose node is known.
    pub settled: &'a BTreeMap<String, String>,
    /// Those that need a node.
    pub unplaced: &'a [String],
}

/// Where a volume goes.
#[derive(Debug, Clone)]
pub struct Choice {
    /// The best of the candidates.
    pub node: String,
    /// Why the pod cannot run even there.
    pub obstacle: Option<String>,
}

/// Returns a choice for each unplaced PVC, unless there is no candidate.
pub fn place(problem: &Problem<'_>) -> Result<BTreeMap<String, Choice>> {
    let mut simulation = simulate_settled(problem)?;
    let mut nodes = problem.settled.clone();
    let mut choices = BTreeMap::new();
    let former = Former::of(problem);
    for claim in problem.unplaced {
        if choices.contains_key(claim) {
            continue;
        }
        let pod = user_of(claim, problem.workloads);
        let claims = &claims_of(&pod) | &former.companions(claim, problem);
        let others = bind_other_volumes(&mut simulation, &claims, problem.cluster)?;
        let ApiObject::Pod(pending) = for_scheduler(&pod, None, &others)? else { continue };

        // All volumes of a pod must be on one node.
        let required = claims.iter().find_map(|claim| nodes.get(claim));
        let mut reports = simulation.explain(&pending).nodes;
        reports
            .retain(|node| problem.candidates.contains(&node.name) && required.is_none_or(|name| *name == node.name));
        let load = |name: &String| nodes.values().filter(|node| *node == name).count();
        let replicas_on = |name: &String| {
            nodes.iter().filter(|(other, node)| *node == name && former.stay_apart(claim, other)).count()
        };
        let best = reports.into_iter().min_by_key(|node| {
            (node.rejections.len(), replicas_on(&node.name), load(&node.name), Reverse(node.total_score()))
        });
        let Some(best) = best else { continue };

        let obstacle = best.rejections.first().map(|rejection| rejection.messages().join(", "));
        if obstacle.is_none() {
            simulation.set(&for_scheduler(&pod, Some(&best.name), &[])?);
        }
        for claim in claims.into_iter().filter(|claim| problem.unplaced.contains(claim)) {
            nodes.insert(claim.clone(), best.name.clone());
            choices.insert(claim, Choice { node: best.name.clone(), obstacle: obstacle.clone() });
        }
    }
    Ok(choices)
}

/// Where the volumes were before they lost their node.
struct Former {
    /// By PVC.
    volumes: BTreeMap<String, LocalVolume>,
    applications: Applications,
}

impl Former {
    fn of(problem: &Problem<'_>) -> Self {
        // The PVs that are restored come last, and so replace the present ones.
        let local = problem.cluster.iter().filter_map(LocalVolume::of);
        let volumes = BTreeMap::from_iter(local.map(|volume| (volume.claim.clone(), volume)));
        Self { applications: Applications::find(&Vec::from_iter(volumes.values()), problem.workloads), volumes }
    }

    /// Returns the PVCs that stay together with one that has no pod.
    fn companions(&self, claim: &str, problem: &Problem<'_>) -> BTreeSet<String> {
        let is_idle = |claim: &str| find_user(claim, problem.workloads).is_none();
        let Some(own) = self.volumes.get(claim).filter(|_| is_idle(claim)) else { return BTreeSet::new() };

        // An interrupted restore may have placed some of them already.
        let placed = problem.settled.iter().filter(|(_, node)| problem.candidates.contains(*node));
        let others = placed.map(|(claim, _)| claim).chain(problem.unplaced).filter_map(|claim| self.volumes.get(claim));
        let together = others.filter(|other| self.applications.stay_together(own, other) && is_idle(&other.claim));
        together.map(|other| other.claim.clone()).collect()
    }

    fn stay_apart(&self, one: &str, other: &str) -> bool {
        self.volumes
            .get(one)
            .zip(self.volumes.get(other))
            .is_some_and(|(one, other)| self.applications.stay_apart(one, other))
    }
}

/// Binds those of a pod's PVCs whose PVs are not of `local-path`, which may tie it to some nodes. Returns them as its volumes.
fn bind_other_volumes(simulation: &mut Simulation, claims: &BTreeSet<String>, cluster: &[Value]) -> Result<Vec<Value>> {
    let mut volumes = Vec::new();
    for volume in cluster.iter().filter(|it| it.kind() == "PersistentVolume") {
        let [namespace, name] = ["namespace", "name"].map(|field| volume.str_at(&["spec", "claimRef", field]));
        if !claims.contains(&format!("{namespace}/{name}")) || LocalVolume::of(volume).is_some() {
            continue;
        }

        let metadata =
            json!({"namespace": namespace, "name": name, "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        let spec = json!({"volumeName": volume.name()});
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec});
        ApiObject::from_value(&claim)?.iter().for_each(|claim| simulation.set(claim));
        volumes.push(volume_of(name, name));
    }
    Ok(volumes)
}

/// Returns the cluster as it will be once the pods of the settled PVCs run.
fn simulate_settled(problem: &Problem<'_>) -> Result<Simulation> {
    let is_unplaced = |pod: &Value| claims_of(pod).iter().any(|claim| problem.unplaced.contains(claim));
    let mut objects = Vec::new();
    let mut in_use = BTreeSet::new();
    for object in problem.cluster {
        if object.kind() != "Pod"
            || !(object["spec"]["nodeName"].is_null() || has_finished(object) || is_unplaced(object))
        {
            in_use.extend(claims_of(object));
            objects.extend(ApiObject::from_value(object)?);
        }
    }

    for (claim, node) in problem.settled.iter().filter(|(claim, _)| !in_use.contains(*claim)) {
        let pod = user_of(claim, problem.workloads);
        if !is_unplaced(&pod) {
            objects.push(for_scheduler(&pod, Some(node), &[])?);
        }
    }
    Ok(Simulation::new(&Config::default(), objects, 0))
}

/// Returns a pod that uses the PVC, which has no constraints if none is known.
fn user_of(claim: &str, workloads: &[Value]) -> Value {
    let (namespace, name) = claim.split_once('/').unwrap_or_default();
    find_user(claim, workloads).unwrap_or_else(|| {
        json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"containers": [], "volumes": [volume_of(name, name)]}})
    })
}

/// Returns a pod of the backup that uses the PVC, or one that a workload would create.
fn find_user(claim: &str, workloads: &[Value]) -> Option<Value> {
    let (namespace, name) = claim.split_once('/').unwrap_or_default();
    let ordinal = name.rsplit('-').next().unwrap_or_default();
    let of_namespace = || workloads.iter().filter(|workload| workload.namespace() == namespace);
    let uses_claim = |pod: &Value| claims_of(pod).contains(claim);

    let saved = of_namespace().find(|pod| uses_claim(pod) && !has_finished(pod)).cloned();
    saved.or_else(|| of_namespace().filter_map(|workload| pod_of(workload, ordinal)).find(uses_claim))
}

/// Returns the pod that a workload would create, named with a StatefulSet's `ordinal`. It has no `kind`.
pub fn pod_of(workload: &Value, ordinal: &str) -> Option<Value> {
    let mut pod =
        workload.pointer("/spec/template").or_else(|| workload.pointer("/spec/jobTemplate/spec/template"))?.clone();
    let name = format!("{}-{ordinal}", workload.name());
    let templates = elements(&workload["spec"]["volumeClaimTemplates"]);
    let own = templates.map(|template| volume_of(template.name(), &format!("{}-{name}", template.name())));
    let own = Vec::from_iter(own);
    let others = elements(&pod["spec"]["volumes"]).filter(|volume| own.iter().all(|it| it["name"] != volume["name"]));
    pod["spec"]["volumes"] = Vec::from_iter(others.chain(&own).cloned()).into();
    pod["metadata"]["namespace"] = json!(workload.namespace());
    pod["metadata"]["name"] = json!(name);
    Some(pod)
}

fn volume_of(name: &str, claim: &str) -> Value {
    json!({"name": name, "persistentVolumeClaim": {"claimName": claim}})
}

/// Leaves out what refers to objects that do not exist yet.
fn for_scheduler(pod: &Value, node: Option<&str>, volumes: &[Value]) -> Result<ApiObject> {
    let metadata = json!({"namespace": pod.namespace(), "name": pod.name(), "labels": pod["metadata"]["labels"]});
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod["spec"]});
    remove(&mut pod, "/spec", &["resourceClaims", "schedulingGates", "schedulerName"]);
    pod["spec"]["volumes"] = volumes.to_vec().into();
    pod["spec"]["nodeName"] = json!(node);
    let Some(pod) = ApiObject::from_value(&pod)? else { unreachable!("the scheduler knows pods") };
    Ok(pod)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_volume::HOST_NAME;

    /// Places PVCs of a StatefulSet that has no pods. They must be apart, and cannot run on the node `a`.
    fn check(settled: &[(&str, &str)], unplaced: &[&str], expected: &str) {
        let node = |name: &str| {
            let metadata = json!({"name": name, "labels": {HOST_NAME: name, "ssd": (name != "a").to_string()}});
            json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": {"allocatable": {"pods": "9"}}})
        };
        let apart = json!([{"topologyKey": HOST_NAME, "labelSelector": {"matchLabels": {"app": "db"}}}]);
        let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": apart}});
        let set = json!({"metadata": {"namespace": "shop", "name": "db"}, "spec": {
            "volumeClaimTemplates": [{"metadata": {"name": "data"}}, {"metadata": {"name": "log"}}],
            "template": {
                "metadata": {"labels": {"app": "db"}},
                "spec": {"containers": [], "nodeSelector": {"ssd": "true"}, "affinity": affinity},
            },
        }});
        let unplaced = Vec::from_iter(unplaced.iter().map(|claim| format!("shop/{claim}")));
        let mut manual = crate::fixtures::volume("log-db-7", "c");
        manual["metadata"]["annotations"] = json!({});
        let former = [("idle-1", "lost"), ("idle-1-wal", "lost"), ("idle-2", "gone"), ("idle-2-wal", "gone")];
        let former = former.map(|(claim, node)| crate::fixtures::volume(claim, node));
        let problem = Problem {
            cluster: &[[node("a"), node("b"), node("c"), manual], former].concat(),
            candidates: &["a", "b", "c"].map(str::to_owned).into(),
            workloads: &[set],
            settled: &settled.iter().map(|(claim, node)| (format!("shop/{claim}"), (*node).to_owned())).collect(),
            unplaced: &unplaced,
        };

        let choices = place(&problem).expect("valid objects");

        let shown = unplaced
            .iter()
            .map(|claim| &choices[claim])
            .map(|it| if it.obstacle.is_some() { "none" } else { &it.node });
        assert_eq!(Vec::from_iter(shown).join(" "), expected);
    }

    #[test]
    fn volumes_go_where_their_pods_can_run() {
        check(&[], &["data-db-0", "data-db-1", "log-db-1", "log-db-0"], "b c c b");
        check(&[("data-db-0", "b"), ("x", "c"), ("y", "c")], &["data-db-1"], "c");
        check(&[("data-db-0", "c")], &["log-db-0"], "c");
        check(&[], &["data-db-0", "data-db-1", "data-db-2"], "b c none");
        check(&[], &["data-db-7"], "c");
        check(&[], &["unused"], "a");
    }

    #[test]
    fn volumes_without_a_pod_stay_together_or_apart_as_they_were() {
        check(&[], &["idle-1", "idle-2", "idle-1-wal", "idle-2-wal"], "a b a b");
        check(&[("idle-1", "c")], &["idle-1-wal"], "c");
        check(&[("idle-1", "a"), ("v", "b"), ("w", "b"), ("x", "c"), ("y", "c"), ("z", "c")], &["idle-2"], "b");
    }
}
