//! Decides what is copied from which node, and what is left out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use coracle_api_meta::Gvr;
use coracle_api_meta::object::ObjectExt as _;
use coracle_client::{Client, DynamicApi, ListParams};
use coracle_instance::nodes::AGENT_ANNOTATION;
use coracle_json::{Value, json};
use coracle_plan_restore::item::{NODES, VOLUMES, full_name, has_finished};
use coracle_storage::objects::Snapshot;
use coracle_volumes::VolumeId;

use super::hooks::Hooks;
use super::{Selection, file_system_freeze};
use crate::archive::{Gaps, Section};
use crate::node::{self, ContainerVolume, Image, Survey};
use crate::volumes::{self, LocalVolume};
use crate::{Application, Applications, wait};

#[derive(Default)]
pub(super) struct Plan {
    pub batches: Vec<Batch>,
    /// The volumes whose nodes lack their directories.
    pub missing: Vec<Item>,
    pub hooked_pods: Vec<HookedPod>,
    /// The tags, by the node that they are taken from.
    pub images: Vec<(String, Vec<String>)>,
    /// An estimate.
    pub bytes: u64,
    pub gaps: Gaps,
    pub frozen_time_max: Option<Duration>,
    pub pause_time_max: Option<Duration>,
    pub namespace_time_max: Option<Duration>,
    applications: Applications,
    /// The names of the PVs that have lost their PVC.
    released: BTreeSet<String>,
}

/// Volumes of one node that are copied as of the same moment.
pub(super) struct Batch {
    pub node: String,
    /// `None` for the volumes of containers.
    pub application: Option<Application>,
    pub items: Vec<Item>,
}

/// A running pod with backup hooks.
pub(super) struct HookedPod {
    /// `NAMESPACE/NAME`.
    pub name: String,
    pub uid: String,
    pub node: String,
    pub claims: BTreeSet<String>,
    pub application: Application,
    pub hooks: Hooks,
}

pub(super) struct Item {
    pub id: VolumeId,
    pub claim: Option<String>,
    pub section: Section,
    /// Names it for the user.
    pub label: String,
}

impl Item {
    fn of(volume: &LocalVolume) -> Self {
        let section = Section::Volume { name: volume.name.clone() };
        Self {
            id: VolumeId::Claim(volume.dir.clone()),
            claim: Some(volume.claim.clone()),
            section,
            label: label(volume),
        }
    }
}

fn label(LocalVolume { name, claim, node, .. }: &LocalVolume) -> String {
    format!("volume {name} of PVC {claim} on node {node}")
}

impl Plan {
    /// Asks every node what it has.
    pub fn make(client: &Client, selection: &Selection, snapshot: &Snapshot, own_node: &str) -> Result<Self> {
        let list = |group: &str, resource: &str| {
            wait(DynamicApi::all(client, &Gvr::new(group, "v1", resource)).list(&ListParams::default())).map_err(
                |error| anyhow!("volumes and images need a running cluster: list {resource}: {}", error.with_causes()),
            )
        };
        let nodes = match list("", "nodes") {
            Err(error) if selection.allows_stopped_cluster => return Ok(Self::without_nodes(snapshot, &error)),
            nodes => nodes?,
        };
        let volumes = list("", "persistentvolumes")?;
        let mut objects = Vec::new();
        if selection.volumes {
            objects.extend(custom_resources(snapshot));
            for (group, resource) in Applications::RESOURCES {
                objects.extend(list(group, resource)?);
            }
        }
        let applications = Applications::connect(&Vec::from_iter(objects.iter().chain(&volumes)));
        let pods = Vec::from_iter(objects.into_iter().filter(|object| object.kind() == "Pod" && !has_finished(object)));

        let Selection { frozen_time_max, pause_time_max, namespace_time_max, .. } = *selection;
        let mut plan = Self { frozen_time_max, pause_time_max, namespace_time_max, applications, ..Self::default() };
        let released = volumes.iter().filter(|volume| volume["status"]["phase"] == "Released");
        plan.released = released.map(|volume| volume.name().to_owned()).collect();
        plan.add_hooks(&pods, &volumes, selection);
        plan.gaps.omitted.extend(describe_host_paths(&pods));
        let mut images = Vec::new();
        let mut names: BTreeSet<String> = volumes.iter().map(|volume| volume.name().to_owned()).collect();
        let mut has_all_names = true;
        for (node, volumes) in select(selection, &nodes, &volumes, &mut plan.gaps.omitted)? {
            match node::survey(client, &node, volumes.iter().map(|volume| volume.dir.clone()).collect()) {
                Ok(survey) => {
                    plan.add_claims(&node, &volumes, &survey, &pods);
                    plan.add_containers(&node, &survey.container_volumes, selection);
                    names.extend(survey.container_volumes.into_iter().flatten().map(|volume| volume.name));
                    images.extend(selection.images.then_some((node, survey.images)));
                }
                Err(error) => {
                    plan.add_unreachable(&node, &volumes, selection, &format!("{error:#}"));
                    has_all_names = false;
                }
            }
        }
        for name in selection.excluded_volumes.iter().filter(|_| has_all_names) {
            ensure!(
                names.contains(name),
                "--exclude-volumes: there is no PersistentVolume {name}, and no such volume of containers"
            );
        }

        images.sort_by_key(|(node, _)| node != own_node);
        let (images, bytes) = assign_images(images, &mut plan.gaps.omitted);
        Ok(Self { images, bytes: plan.bytes.saturating_add(bytes), ..plan })
    }

    /// Takes only the objects. They are all that a cluster without Nodes and PVs has.
    fn without_nodes(snapshot: &Snapshot, error: &anyhow::Error) -> Self {
        let mut plan = Self::default();
        if snapshot.versions().any(|(collection, ..)| [NODES, VOLUMES].contains(&collection)) {
            plan.gaps.failed.push(format!("all {error:#}: start it, or pass --file for the objects alone"));
        }
        plan
    }

    fn add_hooks(&mut self, pods: &[Value], volumes: &[Value], selection: &Selection) {
        let freezable = file_system_freeze::claims_with_own_file_system(volumes);
        for pod in pods.iter().filter(|pod| pod["status"]["phase"] == "Running" && Hooks::are_in(pod)) {
            let name = full_name(&pod["metadata"]);
            let node = pod.str_at(&["spec", "nodeName"]).to_owned();
            let label = format!("the hooks of pod {name}");
            let hooks = Hooks::of(pod).and_then(|hooks| {
                hooks.pre.iter().try_for_each(|hook| file_system_freeze::check(&hook.exec, pod, &freezable))?;
                Ok(hooks)
            });
            match hooks {
                _ if !selection.hooks => self.gaps.omitted.push(format!("{label}: pass --hooks to run them")),
                _ if selection.excluded_nodes.contains(&node) => self.gaps.omitted.push(label),
                Err(error) => self.gaps.failed.push(format!("{label}: {error:#}")),
                Ok(hooks) => {
                    let application = self.applications.of_object(pod);
                    let claims = volumes::claims_of(pod);
                    self.hooked_pods.push(HookedPod {
                        name,
                        uid: pod.uid().to_owned(),
                        node,
                        claims,
                        application,
                        hooks,
                    });
                }
            }
        }
    }

    fn add_unreachable(&mut self, node: &str, volumes: &[LocalVolume], selection: &Selection, error: &str) {
        let lost = volumes.iter().map(label).chain(selection.images.then(|| format!("the images of node {node}")));
        self.gaps.failed.extend(lost.map(|what| format!("{what}: {error}: repair it, or pass --exclude-nodes {node}")));
        // Most nodes have none, so this alone is no failure.
        self.gaps
            .omitted
            .extend(selection.volumes.then(|| format!("any volumes of containers on node {node}: {error}")));
    }

    fn add_claims(&mut self, node: &str, volumes: &[LocalVolume], survey: &Survey, pods: &[Value]) {
        let (missing, present): (Vec<_>, Vec<_>) =
            volumes.iter().partition(|volume| survey.missing.contains(&volume.dir));
        self.missing.extend(missing.into_iter().map(Item::of));
        self.bytes = self.bytes.saturating_add(survey.volume_bytes);

        // A newer PVC may have the same name, and two batches of one pause cannot both freeze its pod.
        let (released, bound): (Vec<_>, Vec<_>) = present.into_iter().partition(|it| self.released.contains(&it.name));
        for volume in released {
            let application = Some(Application { owner: None, ..self.applications.of(volume) });
            self.batches.push(Batch { node: node.to_owned(), application, items: vec![Item::of(volume)] });
        }

        for group in volumes::group(&bound, pods) {
            let application = group.first().map(|volume| self.applications.of(volume));
            let items = group.into_iter().map(Item::of).collect();
            self.batches.push(Batch { node: node.to_owned(), application, items });
        }
    }

    fn add_containers(&mut self, node: &str, listed: &Result<Vec<ContainerVolume>, String>, selection: &Selection) {
        let Gaps { omitted, failed, .. } = &mut self.gaps;
        let volumes = match listed {
            _ if !selection.volumes => return,
            Err(error) => return failed.push(format!("the volumes of containers on node {node}: {error}")),
            Ok(volumes) => volumes,
        };

        // Each group has the containers that use any of its volumes.
        let mut groups = Vec::<(BTreeSet<&String>, Vec<Item>)>::new();
        let mut seen = BTreeSet::new();
        for ContainerVolume { name, record, bytes, users, shadowed } in
            volumes.iter().filter(|volume| seen.insert(&volume.name))
        {
            let label = format!("container volume {name} on node {node}");
            omitted.extend(shadowed.as_ref().map(|dir| format!("{}, which has the name of {label}", dir.display())));
            if selection.excluded_volumes.contains(name) {
                omitted.push(label);
                continue;
            }
            let Some((record, fields)) =
                record.as_ref().and_then(|text| Some((text, coracle_json::from_str::<Value>(text).ok()?)))
            else {
                failed.push(format!("{label}: its volume.json is damaged"));
                continue;
            };
            omitted.extend(fields["options"]["device"].as_str().map(|dir| format!("the host's {dir}, behind {label}")));

            let section =
                Section::ContainerVolume { node: node.to_owned(), name: name.clone(), record: record.clone() };
            let mut items = vec![Item { id: VolumeId::Container(name.clone()), claim: None, section, label }];
            let mut all_users = BTreeSet::from_iter(users);
            for (other_users, other_items) in
                groups.extract_if(.., |(known, _)| users.iter().any(|id| known.contains(id)))
            {
                all_users.extend(other_users);
                items.extend(other_items);
            }
            groups.push((all_users, items));
            self.bytes = self.bytes.saturating_add(*bytes);
        }
        let batch = |(_, items)| Batch { node: node.to_owned(), application: None, items };
        self.batches.extend(groups.into_iter().map(batch));
    }
}

/// Returns the kind and the metadata of each custom resource that is not encrypted at rest.
fn custom_resources(snapshot: &Snapshot) -> impl Iterator<Item = Value> {
    let custom = snapshot.versions().filter(|(collection, ..)| coracle_plan_recreate::is_custom(collection));
    custom.filter_map(|(.., text)| {
        let mut object: Value = coracle_json::from_slice(text).ok()?;
        object.remove_meta("managedFields");
        Some(json!({"kind": object.kind(), "metadata": object["metadata"]}))
    })
}

/// Returns whether a volume has lost its PVC, and either awaits its deletion or has lost its Node too.
fn is_abandoned(volume: &Value, node: &str, nodes: &[Value]) -> bool {
    let is_kept =
        volume["spec"]["persistentVolumeReclaimPolicy"] != "Delete" && nodes.iter().any(|known| known.name() == node);
    matches!(volume.str_at(&["status", "phase"]), "Released" | "Failed") && !is_kept
}

fn describe_foreign(volume: &Value) -> String {
    let reference = &volume["spec"]["claimRef"];
    let claim = if reference.is_null() { String::new() } else { format!(" of PVC {}", full_name(reference)) };
    format!("volume {}{claim}: it is not of local-path", volume.name())
}

/// Names the `hostPath` volumes that may hold data, in one line for each namespace.
fn describe_host_paths(pods: &[Value]) -> Vec<String> {
    let mut paths = BTreeMap::<_, BTreeSet<_>>::new();
    for pod in pods {
        for source in pod["spec"]["volumes"].items().iter().filter_map(|volume| volume.get("hostPath")) {
            if !matches!(source.str_at(&["type"]), "Socket" | "CharDevice" | "BlockDevice") {
                paths.entry(pod.namespace()).or_default().insert(source.str_at(&["path"]));
            }
        }
    }

    let line = |(namespace, paths)| {
        format!("the hostPath volumes of namespace {namespace}: {}", Vec::<&str>::from_iter(paths).join(", "))
    };
    paths.into_iter().map(line).collect()
}

/// Returns the nodes to ask, each with its volumes, and adds to `omitted` what is left out.
fn select(
    selection: &Selection,
    nodes: &[Value],
    volumes: &[Value],
    omitted: &mut Vec<String>,
) -> Result<BTreeMap<String, Vec<LocalVolume>>> {
    let Selection { excluded_nodes, excluded_volumes, .. } = selection;
    let is_agent = |node: &&Value| node.at(&["metadata", "annotations", AGENT_ANNOTATION]).is_some();
    let mut wanted: BTreeMap<_, _> =
        nodes.iter().filter(is_agent).map(|node| (node.name().to_owned(), Vec::new())).collect();
    for volume in volumes.iter().filter(|_| selection.volumes) {
        match LocalVolume::of(volume) {
            None => omitted.push(describe_foreign(volume)),
            Some(it) if excluded_volumes.contains(&it.name) || excluded_nodes.contains(&it.node) => {
                omitted.push(label(&it));
            }
            Some(it) if is_abandoned(volume, &it.node, nodes) => {
                omitted.push(format!("{}: it is released", label(&it)))
            }
            Some(it) => wanted.entry(it.node.clone()).or_default().push(it),
        }
    }
    for name in excluded_nodes {
        let has_volume = volumes.iter().filter_map(LocalVolume::of).any(|volume| volume.node == *name);
        ensure!(has_volume || nodes.iter().any(|node| node.name() == name), "--exclude-nodes: there is no node {name}");
        if wanted.remove(name).is_some() {
            omitted.extend(selection.images.then(|| format!("the images of node {name}")));
            omitted.extend(selection.volumes.then(|| format!("any volumes of containers on node {name}")));
        }
    }
    Ok(wanted)
}

/// Takes each tag from the first node that has it. Returns the tags by node, and the size of their images.
fn assign_images(nodes: Vec<(String, Vec<Image>)>, omitted: &mut Vec<String>) -> (Vec<(String, Vec<String>)>, u64) {
    let mut taken = BTreeMap::<String, String>::new();
    let mut assigned = Vec::new();
    let mut bytes = 0_u64;
    for (node, images) in nodes {
        let mut tags = Vec::new();
        let mut counted = BTreeSet::new();
        for (image, tag) in images.iter().flat_map(|image| image.tags.iter().map(move |tag| (image, tag))) {
            match taken.get(tag) {
                Some(id) if *id == image.id => {}
                Some(_) => {
                    omitted.push(format!("image {tag} of node {node}: another node has another image of that name"))
                }
                None if !image.can_save => {
                    omitted.push(format!("image {tag} of node {node}: load it again to include it"))
                }
                None => {
                    taken.insert(tag.clone(), image.id.clone());
                    tags.push(tag.clone());
                    bytes = bytes.saturating_add(if counted.insert(&image.id) { image.bytes } else { 0 });
                }
            }
        }
        assigned.extend((!tags.is_empty()).then_some((node, tags)));
    }
    (assigned, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::tests::volume;

    #[test]
    fn what_is_left_out_is_recorded_and_a_misspelled_name_is_an_error() -> Result<()> {
        let agent = |name: &str| json!({"metadata": {"name": name, "annotations": {AGENT_ANNOTATION: "1"}}});
        let nodes = [agent("one"), agent("two"), agent("down"), json!({"metadata": {"name": "simulated"}})];
        let foreign = json!({"metadata": {"name": "disk"}, "spec": {"claimRef": {"namespace": "shop", "name": "d"}}});
        let volumes = [volume("a", "one"), volume("b", "one"), volume("c", "down"), foreign];
        let excluded_nodes = vec!["down".to_owned()];
        let excluded_volumes = vec!["pv-b".to_owned()];
        let selection =
            Selection { volumes: true, images: true, excluded_nodes, excluded_volumes, ..Selection::default() };
        let mut omitted = Vec::new();
        let wanted = select(&selection, &nodes, &volumes, &mut omitted)?;
        assert_eq!(
            wanted.iter().map(|(node, all)| (node.as_str(), all.len())).collect::<Vec<_>>(),
            [("one", 1), ("two", 0)]
        );
        let expected = [
            "volume pv-b of PVC shop/b on node one",
            "volume pv-c of PVC shop/c on node down",
            "volume disk of PVC shop/d: it is not of local-path",
            "the images of node down",
            "any volumes of containers on node down",
        ];
        assert_eq!(omitted, expected);
        assert!(select(&selection, &nodes[..1], &volumes[..1], &mut omitted).is_err());
        Ok(())
    }

    #[test]
    fn host_paths_are_named_once_for_each_namespace() {
        let pod = |path: &str, kind: &str| json!({"metadata": {"namespace": "shop"}, "spec": {"volumes": [{"hostPath": {"path": path, "type": kind}}, {}]}});
        let pods = [pod("/srv/b", ""), pod("/srv/a", "Directory"), pod("/srv/b", ""), pod("/run/a.sock", "Socket")];
        assert_eq!(describe_host_paths(&pods), ["the hostPath volumes of namespace shop: /srv/a, /srv/b"]);
    }

    #[test]
    fn a_released_volume_is_wanted_only_while_it_is_retained_on_a_node() -> Result<()> {
        let selection = Selection { volumes: true, ..Selection::default() };
        for (phase, policy, node, is_wanted) in [
            ("Released", "Delete", "one", false),
            ("Released", "Retain", "gone", false),
            ("Released", "Retain", "one", true),
            ("Bound", "Delete", "gone", true),
        ] {
            let mut volume = volume("a", node);
            volume["status"] = json!({"phase": phase});
            volume["spec"]["persistentVolumeReclaimPolicy"] = json!(policy);
            let mut omitted = Vec::new();
            let wanted = select(&selection, &[json!({"metadata": {"name": "one"}})], &[volume], &mut omitted)?;
            assert_eq!((!wanted.is_empty(), omitted.is_empty()), (is_wanted, is_wanted), "{phase} {policy} {node}");
        }
        Ok(())
    }

    #[test]
    fn a_node_reports_missing_volumes() -> Result<()> {
        let sent =
            r#"{"volumeBytes":1,"missing":["pv-b_shop_b"],"images":[],"containerVolumes":{"Ok":[]},"canPause":true}"#;
        let survey: Survey = coracle_json::from_str(sent)?;
        let volumes = ["a", "b"].map(|claim| LocalVolume::of(&volume(claim, "one")).expect("local"));
        let mut plan = Plan::default();
        plan.add_claims("one", &volumes, &survey, &[]);
        assert_eq!(plan.batches.len(), 1);
        assert_eq!(
            Vec::from_iter(plan.missing.iter().map(|item| &item.label)),
            ["volume pv-b of PVC shop/b on node one"]
        );
        Ok(())
    }

    #[test]
    fn volumes_that_share_a_container_are_copied_together() {
        let volume = |(name, users): (&str, &str)| {
            let users = users.split_whitespace().map(str::to_owned).collect();
            ContainerVolume { name: name.to_owned(), record: Some("{}".to_owned()), bytes: 0, users, shadowed: None }
        };
        let volumes = [("a", "1"), ("b", "2"), ("c", ""), ("d", "1 2"), ("a", ""), ("e", "")].map(volume);
        let selection = Selection { volumes: true, excluded_volumes: vec!["e".to_owned()], ..Selection::default() };
        let mut plan = Plan::default();
        plan.add_containers("one", &Ok(volumes.into()), &selection);
        assert_eq!(Vec::from_iter(plan.batches.iter().map(|batch| batch.items.len())), [1, 3]);
        assert_eq!(plan.gaps.omitted, ["container volume e on node one"]);
    }

    #[test]
    fn each_tag_is_taken_once_and_from_the_first_node() {
        let image = |id: &str, tags: &str, can_save| Image {
            id: id.to_owned(),
            tags: tags.split(' ').map(str::to_owned).collect(),
            bytes: 10,
            can_save,
        };
        let own = ("own".to_owned(), vec![image("1", "a b", true), image("2", "old", false)]);
        let worker = ("worker".to_owned(), vec![image("1", "a", true), image("3", "b c", true)]);
        let mut omitted = Vec::new();
        let (assigned, bytes) = assign_images(vec![own, worker], &mut omitted);
        assert_eq!(format!("{assigned:?} {bytes}"), r#"[("own", ["a", "b"]), ("worker", ["c"])] 20"#);
        assert!(omitted[0].starts_with("image old of node own") && omitted[1].starts_with("image b of node worker"));
    }
}
