//! `coracle backup FILE`: asks the nodes what they have, and then copies all of it into one file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

use anyhow::{Context as _, Result, anyhow, ensure};
use coracle_api_meta::Gvr;
use coracle_api_meta::object::ObjectExt as _;
use coracle_bootstrap::DataDir;
use coracle_client::{Client, DynamicApi, ListParams};
use coracle_instance::nodes::AGENT_ANNOTATION;
use coracle_json::Value;
use coracle_storage::objects::Snapshot;
use indicatif::ProgressBar;

use crate::archive::{self, Section};
use crate::contents::Setup;
use crate::location::Reserve;
use crate::node::{self, Image, Request};
use crate::stream::progress;
use crate::volumes::{self, LocalVolume};
use crate::{Key, Location, Summary, tree, wait, wire};

/// The disk may be that of the cluster.
const RESERVE: Reserve = Reserve { percent: 2, bytes_max: 256 << 20 };

/// What a backup takes from the nodes.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// The volumes of `local-path`.
    pub volumes: bool,
    /// The images that were built or loaded.
    pub images: bool,
    /// Nodes whose volumes and images are left out.
    pub excluded_nodes: Vec<String>,
    /// PersistentVolumes that are left out.
    pub excluded_volumes: Vec<String>,
}

/// Writes a backup of the cluster in `data_dir` and reads it back. Returns its content and size. With `nodes`, the
/// cluster must be running. After a failure nothing is at `target`.
pub fn create(
    data_dir: &DataDir,
    target: &Location,
    key: Option<&Key>,
    nodes: Option<(&Client, &Selection)>,
) -> Result<(Summary, u64)> {
    let setup = Setup::read(data_dir)?;
    let write = || {
        let mut draft = target.create(RESERVE)?;
        let snapshot = wait(Snapshot::read(data_dir)).context("read the store")?;
        let plan =
            nodes.map(|(client, selection)| Plan::make(client, selection, &setup.settings.node_name)).transpose()?;
        let mut out = archive::Writer::new(&mut draft, key)?;
        setup.write(&snapshot, jiff::Timestamp::now(), &mut out)?;
        drop(snapshot);
        plan.as_ref().map(|plan| plan.copy(&mut out)).transpose()?;
        out.finish(plan.map(|plan| plan.omitted).unwrap_or_default())?;
        let mut summary = Summary::default();
        let bytes = draft.finish(&mut |input, bytes| {
            summary = Summary::read(Box::new(progress("verifying", bytes).wrap_read(input)), key, &mut drop)?;
            Ok(())
        })?;
        anyhow::Ok((summary, bytes))
    };
    write().with_context(|| format!("no backup was written to {target}"))
}

/// What is copied from which node.
struct Plan<'a> {
    client: &'a Client,
    /// Each group is of one node, and is copied while its pods are frozen.
    volumes: Vec<Vec<LocalVolume>>,
    images: Vec<(String, Vec<String>)>,
    /// An estimate.
    bytes: u64,
    omitted: Vec<String>,
}

impl<'a> Plan<'a> {
    /// Asks every node before any pod is frozen, so that one that is down costs no time.
    fn make(client: &'a Client, selection: &Selection, own_node: &str) -> Result<Self> {
        let list = |resource: &str| {
            wait(DynamicApi::all(client, &Gvr::new("", "v1", resource)).list(&ListParams::default())).map_err(|error| {
                anyhow!("--volumes and --images need a running cluster: list {resource}: {}", error.with_causes())
            })
        };
        let mut plan = Self { client, volumes: Vec::new(), images: Vec::new(), bytes: 0, omitted: Vec::new() };
        let (nodes, volumes) = (list("nodes")?, list("persistentvolumes")?);
        let wanted = select(selection, &nodes, &volumes, &mut plan.omitted)?;
        let (pods, mut images) = (if selection.volumes { list("pods")? } else { Vec::new() }, Vec::new());
        for (node, volumes) in wanted {
            let survey = node::survey(client, &node, volumes.iter().map(|volume| volume.dir.clone()).collect())
                .map_err(|error| anyhow!("node {node}: {error:#}: repair it, or pass --exclude-nodes {node}"))?;
            if let Some(LocalVolume { name, .. }) = volumes.iter().find(|volume| survey.missing.contains(&volume.dir)) {
                anyhow::bail!("node {node} has no directory of volume {name}: pass --exclude-volumes {name}");
            }
            plan.bytes = plan.bytes.saturating_add(survey.volume_bytes);
            let groups = volumes::group(&volumes.iter().collect::<Vec<_>>(), &pods);
            plan.volumes.extend(groups.into_iter().map(|group| group.into_iter().cloned().collect()));
            images.extend(selection.images.then_some((node, survey.images)));
        }
        images.sort_by_key(|(node, _)| node != own_node);
        let (images, bytes) = assign_images(images, &mut plan.omitted);
        Ok(Self { images, bytes: plan.bytes.saturating_add(bytes), ..plan })
    }

    fn copy(&self, out: &mut archive::Writer<'_>) -> Result<()> {
        let bar = progress("", self.bytes);
        self.volumes.iter().try_for_each(|group| self.copy_volumes(group, &bar, out))?;
        // A restore loads them in this order, so no worker's archive can take a name from this node's.
        for (node, tags) in self.images.iter().rev() {
            bar.set_message(format!("images of {node}"));
            let section = Section::Images { node: node.clone(), tags: tags.clone() };
            let copied = out.add(&section, &mut |body| {
                let response = node::call(self.client, node, &Request::Images { tags: tags.clone() })?;
                Ok(io::copy(&mut bar.wrap_read(response), body).map(drop)?)
            });
            copied.with_context(|| format!("copy the images of node {node}"))?;
        }
        Ok(())
    }

    fn copy_volumes(&self, group: &[LocalVolume], bar: &ProgressBar, out: &mut archive::Writer<'_>) -> Result<()> {
        let Some(first) = group.first() else { return Ok(()) };
        let action = |it: &LocalVolume| format!("copy volume {} of PVC {} from node {}", it.name, it.claim, it.node);
        let (dirs, claims) = group.iter().map(|volume| (volume.dir.clone(), volume.claim.clone())).unzip();
        let response = node::call(self.client, &first.node, &Request::Volumes { dirs, claims });
        let mut input =
            io::BufReader::with_capacity(wire::BUFFER_BYTES, bar.wrap_read(response.with_context(|| action(first))?));
        for volume in group {
            bar.set_message(format!("volume of {}", volume.claim));
            let section = Section::Volume { name: volume.name.clone() };
            let copied = out.add(&section, &mut |out| Ok(tree::scan(&mut Tee { input: &mut input, out }).map(drop)?));
            copied.with_context(|| action(volume))?;
        }
        wire::expect_end(&mut input).with_context(|| action(first))
    }
}

/// Returns the nodes to ask, each with its volumes, and adds to `omitted` what is left out.
fn select(
    selection: &Selection,
    nodes: &[Value],
    volumes: &[Value],
    omitted: &mut Vec<String>,
) -> Result<BTreeMap<String, Vec<LocalVolume>>> {
    let Selection { excluded_nodes, excluded_volumes, .. } = selection;
    let is_agent =
        |node: &&Value| selection.images && node.at(&["metadata", "annotations", AGENT_ANNOTATION]).is_some();
    let mut wanted: BTreeMap<_, _> =
        nodes.iter().filter(is_agent).map(|node| (node.name().to_owned(), Vec::new())).collect();
    let mut foreign = 0;
    for volume in volumes.iter().filter(|_| selection.volumes) {
        match LocalVolume::of(volume) {
            None => foreign += 1,
            Some(it) if excluded_volumes.contains(&it.name) || excluded_nodes.contains(&it.node) => {
                omitted.push(format!("volume {} of PVC {} on node {}", it.name, it.claim, it.node));
            }
            Some(it) => wanted.entry(it.node.clone()).or_default().push(it),
        }
    }
    omitted.extend((foreign > 0).then(|| format!("the data of {foreign} volumes that are not of local-path")));
    for name in excluded_volumes {
        ensure!(
            volumes.iter().any(|volume| volume.name() == name),
            "--exclude-volumes: there is no PersistentVolume {name}"
        );
    }
    for name in excluded_nodes {
        let has_volume = volumes.iter().filter_map(LocalVolume::of).any(|volume| volume.node == *name);
        ensure!(has_volume || nodes.iter().any(|node| node.name() == name), "--exclude-nodes: there is no node {name}");
        omitted.extend(wanted.remove(name).map(|_| format!("the images of node {name}")));
    }
    Ok(wanted)
}

/// Takes each tag from the first node that has it. Returns the tags by node, and the size of their images.
fn assign_images(nodes: Vec<(String, Vec<Image>)>, omitted: &mut Vec<String>) -> (Vec<(String, Vec<String>)>, u64) {
    let (mut taken, mut assigned, mut bytes) = (BTreeMap::<String, String>::new(), Vec::new(), 0_u64);
    for (node, images) in nodes {
        let (mut tags, mut counted) = (Vec::new(), BTreeSet::new());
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

/// Copies what is read.
struct Tee<'a> {
    input: &'a mut dyn Read,
    out: &'a mut dyn Write,
}

impl Read for Tee<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.out.write_all(&buffer[..count]).map(|()| count)
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;
    use crate::volumes::tests::volume;

    #[test]
    fn what_is_left_out_is_recorded_and_a_misspelled_name_is_an_error() -> Result<()> {
        let agent = |name: &str| json!({"metadata": {"name": name, "annotations": {AGENT_ANNOTATION: "1"}}});
        let nodes = [agent("one"), agent("two"), agent("down"), json!({"metadata": {"name": "simulated"}})];
        let volumes = [volume("a", "one"), volume("b", "one"), volume("c", "down"), json!({"spec": {"csi": {}}})];
        let (excluded_nodes, excluded_volumes) = (vec!["down".to_owned()], vec!["pv-b".to_owned()]);
        let (selection, mut omitted) =
            (Selection { volumes: true, images: true, excluded_nodes, excluded_volumes }, Vec::new());
        let wanted = select(&selection, &nodes, &volumes, &mut omitted)?;
        assert_eq!(
            wanted.iter().map(|(node, all)| (node.as_str(), all.len())).collect::<Vec<_>>(),
            [("one", 1), ("two", 0)]
        );
        let expected = [
            "volume pv-b of PVC shop/b on node one",
            "volume pv-c of PVC shop/c on node down",
            "the data of 1 volumes that are not of local-path",
            "the images of node down",
        ];
        assert_eq!(omitted, expected);
        assert!(select(&selection, &nodes, &volumes[..1], &mut omitted).is_err());
        Ok(())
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
