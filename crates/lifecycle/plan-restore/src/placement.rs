//! Chooses nodes for volumes that need a new one, by asking the scheduler's plugins where their pods can run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Result, Value, json};
use coracle_plan_recreate::remove;
use coracle_plan_scheduler::{ApiObject, Config, Simulation};

use crate::application::claims_used_by;
use crate::item::{full_name, has_finished};
use crate::local_volume::{LocalVolume, claims_of};
use crate::{Application, Applications};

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
    let former = Former::of(problem);
    let mut simulation = simulate_settled(problem, &former)?;
    let mut placed = Placed::default();
    problem.settled.iter().for_each(|(claim, node)| placed.add(claim, node, &former));

    let mut choices = BTreeMap::new();
    for claim in problem.unplaced {
        if choices.contains_key(claim) {
            continue;
        }
        let pod = former.user_of(claim);
        let mut claims = claims_of(&pod);
        claims.extend(former.companions(claim).cloned());
        let others = bind_other_volumes(&mut simulation, &claims, &former)?;
        let ApiObject::Pod(pending) = for_scheduler(&pod, None, &others)? else { continue };

        // All volumes of a pod must be on one node.
        let required = claims.iter().find_map(|claim| placed.nodes.get(claim));
        let mut reports = simulation.explain(&pending).nodes;
        reports
            .retain(|node| problem.candidates.contains(&node.name) && required.is_none_or(|name| *name == node.name));
        let load = |name: &String| placed.loads.get(name).copied().unwrap_or(0);
        let replicas_on = |name: &str| former.places.get(claim).map_or(0, |place| placed.replicas_on(name, place));
        let best = reports.into_iter().min_by_key(|node| {
            (node.rejections.len(), replicas_on(&node.name), load(&node.name), Reverse(node.total_score()))
        });
        let Some(best) = best else { continue };

        let obstacle = best.rejections.first().map(|rejection| rejection.messages().join(", "));
        if obstacle.is_none() {
            simulation.set(&for_scheduler(&pod, Some(&best.name), &[])?);
        }
        for claim in claims.into_iter().filter(|claim| former.unplaced.contains(claim)) {
            placed.add(&claim, &best.name, &former);
            choices.insert(claim, Choice { node: best.name.clone(), obstacle: obstacle.clone() });
        }
    }
    Ok(choices)
}

/// A volume's application, and the node that it was on.
type Place = (Application, String);

/// What is known of each PVC from before it lost its node.
#[derive(Default)]
struct Former<'a> {
    unplaced: BTreeSet<&'a String>,
    places: BTreeMap<String, Place>,
    /// A pod that uses it, or else a workload.
    users: BTreeMap<String, &'a Value>,
    /// The PVCs that have neither.
    idle: BTreeMap<Place, Vec<&'a String>>,
    /// Its PV, if that is not of `local-path`.
    other_volumes: BTreeMap<String, &'a Value>,
}

impl<'a> Former<'a> {
    fn of(problem: &Problem<'a>) -> Self {
        let mut former = Self { unplaced: problem.unplaced.iter().collect(), ..Self::default() };
        // The PVs that are restored come last, and so replace the present ones.
        let mut local = Vec::new();
        for volume in problem.cluster.iter().filter(|it| it.kind() == "PersistentVolume") {
            match LocalVolume::of(volume) {
                Some(volume) => local.push(volume),
                None => _ = former.other_volumes.insert(full_name(&volume["spec"]["claimRef"]), volume),
            }
        }
        let applications = Applications::find(&Vec::from_iter(&local), problem.workloads);
        former.places.extend(local.iter().map(|it| (it.claim.clone(), (applications.of(it), it.node.clone()))));

        let known = problem.settled.keys().chain(problem.unplaced).cloned().collect();
        let mut users = Vec::from_iter(problem.workloads.iter().filter(|it| !has_finished(it)));
        users.sort_by_key(|user| user.kind() != "Pod");
        for user in users {
            claims_used_by(user, &known).into_iter().for_each(|claim| _ = former.users.entry(claim).or_insert(user));
        }

        // An interrupted restore may have placed some of them already.
        let placed = problem.settled.iter().filter(|(_, node)| problem.candidates.contains(*node));
        for claim in placed.map(|(claim, _)| claim).chain(problem.unplaced) {
            if let (Some(place), None) = (former.places.get(claim), former.users.get(claim)) {
                former.idle.entry(place.clone()).or_default().push(claim);
            }
        }
        former
    }

    /// Returns the PVCs that stay together with one that has no pod.
    fn companions(&self, claim: &str) -> impl Iterator<Item = &'a String> {
        let place = if self.users.contains_key(claim) { None } else { self.places.get(claim) };
        place.and_then(|place| self.idle.get(place)).into_iter().flatten().copied()
    }

    /// Returns a pod that uses the PVC, which has no constraints if none is known.
    fn user_of(&self, claim: &str) -> Value {
        let (namespace, name) = claim.split_once('/').unwrap_or_default();
        let Some(&user) = self.users.get(claim) else {
            let spec = json!({"containers": [], "volumes": [volume_of(name, name)]});
            return json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
        };
        pod_of(user, name.rsplit('-').next().unwrap_or_default()).unwrap_or_else(|| user.clone())
    }
}

/// The volumes whose node is known.
#[derive(Default)]
struct Placed {
    /// By PVC.
    nodes: BTreeMap<String, String>,
    /// How many each node has.
    loads: BTreeMap<String, usize>,
    /// For an application and a node, how many have come from each former node.
    origins: BTreeMap<Place, BTreeMap<String, usize>>,
}

impl Placed {
    fn add(&mut self, claim: &str, node: &str, former: &Former<'_>) {
        self.nodes.insert(claim.to_owned(), node.to_owned());
        *self.loads.entry(node.to_owned()).or_default() += 1;
        if let Some((application, origin)) = former.places.get(claim).cloned() {
            *self.origins.entry((application, node.to_owned())).or_default().entry(origin).or_default() += 1;
        }
    }

    /// Counts the volumes on a node that may be replicas of one from this place.
    fn replicas_on(&self, node: &str, (application, origin): &Place) -> usize {
        let origins = self.origins.get(&(application.clone(), node.to_owned())).into_iter().flatten();
        origins.filter(|(other, _)| *other != origin).map(|(_, count)| count).sum()
    }
}

/// Binds those of a pod's PVCs whose PVs are not of `local-path`, which may tie it to some nodes. Returns them as its volumes.
fn bind_other_volumes(
    simulation: &mut Simulation,
    claims: &BTreeSet<String>,
    former: &Former<'_>,
) -> Result<Vec<Value>> {
    let mut volumes = Vec::new();
    for volume in claims.iter().filter_map(|claim| former.other_volumes.get(claim)) {
        let [namespace, name] = ["namespace", "name"].map(|field| volume.str_at(&["spec", "claimRef", field]));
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
fn simulate_settled(problem: &Problem<'_>, former: &Former<'_>) -> Result<Simulation> {
    let is_unplaced = |pod: &Value| claims_of(pod).iter().any(|claim| former.unplaced.contains(claim));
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

    for (claim, node) in problem.settled {
        if in_use.contains(claim) {
            continue;
        }
        let pod = former.user_of(claim);
        in_use.extend(claims_of(&pod));
        if !is_unplaced(&pod) {
            objects.push(for_scheduler(&pod, Some(node), &[])?);
        }
    }
    Ok(Simulation::new(&Config::default(), objects, 0))
}

/// Returns the pod that a workload would create, named with a StatefulSet's `ordinal`. It has no `kind`.
pub fn pod_of(workload: &Value, ordinal: &str) -> Option<Value> {
    let mut pod =
        workload.pointer("/spec/template").or_else(|| workload.pointer("/spec/jobTemplate/spec/template"))?.clone();
    let name = format!("{}-{ordinal}", workload.name());
    let templates = workload["spec"]["volumeClaimTemplates"].items().iter();
    let own = templates.map(|template| volume_of(template.name(), &format!("{}-{name}", template.name())));
    let own = Vec::from_iter(own);
    let names = BTreeSet::from_iter(own.iter().map(|volume| volume.str_at(&["name"])));
    let others = pod["spec"]["volumes"].items().iter().filter(|volume| !names.contains(volume.str_at(&["name"])));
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
