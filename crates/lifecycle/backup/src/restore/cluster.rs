//! Makes a data directory from a backup. The settings are written last, so that until then it has no cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use coracle_api_meta::ObjectExt as _;
use coracle_bootstrap::{ClusterSettings, DataDir};
use coracle_files::{Durability, Replace};
use coracle_format::human_size;
use coracle_instance::names::LOCAL_NODE_FILE;
use coracle_json::Value;
use coracle_plan_restore::item::{CLAIMS, NODES, VOLUMES, full_name};
use coracle_plan_restore::replace::plan_without_present;
use coracle_plan_restore::{Leftover, Report};
use coracle_storage::objects::{Keys, Object, write_store};
use coracle_volumes::VolumeId;
use coracle_well_known::volume_dirs;

use super::journal::{Journal, create_dir};
use super::relocate::{self, Machine};
use super::succession::{Fate, Succession};
use super::survivors::Survivors;
use super::transfer::{Delivery, Source};
use super::{items_of, parse_all, replace, roles};
use crate::contents::Setup;
use crate::volumes::LocalVolume;
use crate::wire::printable;
use crate::{Backup, wait};

/// The machine on which a cluster is restored, and what the user asks for.
#[derive(Debug, Clone, Copy)]
pub struct Target<'a> {
    /// It must be locked, and have no cluster.
    pub data_dir: &'a DataDir,
    /// `--node-name`.
    pub node_name: Option<&'a str>,
    /// The name that a new node has on this machine by default.
    pub host_name: &'a str,
    /// Whether this machine runs pods.
    pub has_node: bool,
    /// Whether the command is `init`, which expects other machines.
    pub is_init: bool,
    /// Whether the other nodes stay. `None`: if they have survived, as far as can be told.
    pub keep_nodes: Option<bool>,
    /// The volumes whose data is not unpacked.
    pub excluded_volumes: &'a [String],
    /// Whether the images are left out.
    pub exclude_images: bool,
    /// Whether a volume may lack the extended attributes that its file system refuses.
    pub skip_refused_xattrs: bool,
    /// The file of `--encryption-provider-config`, if the backup's cluster had one.
    pub encryption_config: Option<&'a Path>,
}

/// The volumes that this machine gets.
#[derive(Default)]
struct Arrivals {
    deliveries: Vec<Delivery>,
    /// The node and the path of each PV whose data it then has.
    places: BTreeMap<String, (String, PathBuf)>,
    /// The names of the PVs whose present data was lost with their machine.
    lost: BTreeSet<String>,
}

impl Arrivals {
    /// Changes the objects so that they do not mislead the pods or volumes that have outlived their store, if any have.
    fn protect_survivors(
        &mut self,
        objects: Vec<Object>,
        setup: &Setup,
        data_dir: &DataDir,
        succession: &Succession,
        report: &mut Report,
    ) -> Vec<Object> {
        let unpacked = BTreeSet::from_iter(self.deliveries.iter().filter_map(|delivery| match &delivery.source {
            Source::Claim(name) => Some(name.as_str()),
            Source::Container { .. } => None,
        }));
        if !succession.keeps_others && unpacked.len() == self.places.len() {
            return objects;
        }

        let saved = items_of(&objects);
        let roles = roles::read(setup, &saved, data_dir, &self.lost, report);
        let mut plan = plan_without_present(&saved, &unpacked, &roles, jiff::Timestamp::now());
        // The cluster must start, because the user repairs these losses through its API.
        plan.report.notes.append(&mut plan.report.losses);
        report.append(plan.report);

        self.deliveries.retain(|it| !matches!(&it.source, Source::Claim(name) if plan.withheld.contains(name)));
        for Delivery { label, .. } in self.deliveries.iter().filter(|_| succession.keeps_others) {
            report.note(format!(
                "The backup fills {label}. If it has moved to a node that was not asked, that has newer data, which \
                 `coracle restore BACKUP --volumes` names once the node is Ready"
            ));
        }
        replace::apply(&plan.changes, objects, Vec::new())
    }
}

/// The name of the PV of each PVC. A released PV still names its PVC, and a newer PVC may have the same name.
struct Bindings(BTreeMap<String, String>);

impl Bindings {
    fn of(claims: &[Value]) -> Self {
        let binding = |claim: &Value| (full_name(&claim["metadata"]), claim.str_at(&["spec", "volumeName"]).to_owned());
        Self(claims.iter().map(binding).collect())
    }

    fn has(&self, volume: &LocalVolume) -> bool {
        self.0.get(&volume.claim) == Some(&volume.name)
    }

    fn label(&self, volume: &LocalVolume) -> String {
        if self.has(volume) {
            format!("PVC {}", volume.claim)
        } else {
            format!("The unused PersistentVolume {}", volume.name)
        }
    }

    fn describe_missing(&self, volume: &LocalVolume) -> String {
        let missing = format!("{}: its data is not restored", self.label(volume));
        if self.has(volume) { format!("{missing}, so its pods wait for node {}", volume.node) } else { missing }
    }
}

impl Backup {
    /// Returns the settings of the backup's cluster.
    #[must_use]
    pub fn settings(&self) -> &ClusterSettings {
        &self.summary.setup.settings
    }

    /// Makes this machine the control plane of the backup's cluster. Returns what the user must know. Fails if a volume
    /// or an undamaged image cannot be restored, and then there is still no cluster.
    pub fn restore_cluster(mut self, target: Target<'_>) -> Result<Vec<String>> {
        let summary = &mut self.summary;
        let excluded = target.excluded_volumes;
        let is_known = |name: &String| {
            summary.volumes.contains_key(name) || summary.container_volumes.keys().any(|(_, known)| known == name)
        };
        if let Some(name) = excluded.iter().find(|name| !is_known(name)) {
            bail!("--exclude-volumes: the backup has no data of a PersistentVolume {name}");
        }
        summary.volumes.retain(|name, _| !excluded.contains(name));
        summary.container_volumes.retain(|(_, name), _| !excluded.contains(name));
        ensure!(!target.data_dir.exists(), "{} has a cluster already", target.data_dir.root().display());

        let mut journal = Journal::begin(target.data_dir)?;
        let mut report = Report::default();
        let restored = self.unpack_cluster(target, &mut journal, &mut report);
        let cleaned = if restored.is_ok() { journal.finish() } else { journal.take_back() };
        restored.and(cleaned).map(|()| report.notes)
    }

    fn unpack_cluster(&mut self, target: Target<'_>, journal: &mut Journal<'_>, report: &mut Report) -> Result<()> {
        let data_dir = target.data_dir;
        let moves = self.paths_to_write(data_dir, report)?;
        let (keys, objects) = self.take_objects(target.encryption_config)?;
        let nodes = parse_all(&objects, NODES)?;
        let succession = Succession::find(self.settings(), &nodes, &target);
        succession.describe(&nodes, report);
        for claim in parse_all(&objects, CLAIMS)?.iter().filter(|claim| claim.is_deleting()) {
            report.note(format!("PVC {} was being deleted, and is kept", full_name(&claim["metadata"])));
        }

        let mut arrivals = self.find_claims(&objects, &nodes, &succession, data_dir, report)?;
        let objects = arrivals.protect_survivors(objects, &self.summary.setup, data_dir, &succession, report);
        if !arrivals.deliveries.is_empty() {
            report.notes.extend(self.summary.hook_warnings(None));
        }
        arrivals.deliveries.extend(self.find_container_volumes(&succession, data_dir, report));
        let machine = Machine { succession: &succession, has_node: target.has_node, volumes: &arrivals.places };
        let objects =
            objects.into_iter().filter_map(|object| machine.adapt(object).transpose()).collect::<Result<_>>()?;
        self.write_dir(&data_dir.restoring(), &keys, objects)?;

        for (name, address) in &succession.local_nodes {
            let record = succession.data_dir_of(name, data_dir).root().join(LOCAL_NODE_FILE);
            if !record.exists() {
                journal.record(&record)?;
            }
            coracle_local_nodes::register(data_dir, name, *address)?;
        }
        self.unpack_volumes(&arrivals.deliveries, &succession, journal, report)?;
        let remedy = "to continue without them, pass --skip-refused-xattrs";
        ensure!(target.skip_refused_xattrs || report.losses.is_empty(), "{}: {remedy}", report.losses.join("; "));
        report.notes.append(&mut report.losses);

        if !target.exclude_images {
            self.load_images(data_dir, &|node| succession.fate(node) != Fate::Stays, report)?;
            let remedy = "to continue without images, pass --exclude-images";
            ensure!(report.failures.is_empty(), "{}: {remedy}", report.failures.join("; "));
            report.notes.append(&mut report.losses);
        }

        moves.iter().try_for_each(|path| journal.move_into_place(path))?;
        let settings = relocate::settings(self.unstarted_settings(), &succession, &nodes)?;
        Ok(coracle_bootstrap::save_settings(data_dir, &settings)?)
    }

    /// Returns the store and the files, relative to the data directory. Fails if another store or key is in the way.
    fn paths_to_write(&self, data_dir: &DataDir, report: &mut Report) -> Result<Vec<PathBuf>> {
        let files =
            self.summary.setup.files.iter().map(|file| (Path::new(&file.dir).join(&file.name), Some(&file.content)));
        let mut paths = Vec::new();
        for (relative, content) in std::iter::once((PathBuf::from("store"), None)).chain(files) {
            let path = data_dir.root().join(&relative);
            if path.symlink_metadata().is_err() {
                paths.push(relative);
            } else if !std::fs::read(&path).is_ok_and(|present| Some(&present) == content) {
                let remedy = "a restore overwrites nothing: choose another --data-dir";
                ensure!(path.starts_with(data_dir.manifests()), "{} exists, and {remedy}", path.display());
                report.note(format!("{} differs from the backup, and stays as it is", path.display()));
            }
        }
        Ok(paths)
    }

    fn find_claims(
        &self,
        objects: &[Object],
        nodes: &[Value],
        succession: &Succession,
        data_dir: &DataDir,
        report: &mut Report,
    ) -> Result<Arrivals> {
        let volumes = Vec::from_iter(parse_all(objects, VOLUMES)?.iter().filter_map(LocalVolume::of));
        let bindings = Bindings::of(&parse_all(objects, CLAIMS)?);
        let asked = if volumes.is_empty() { &[] } else { nodes };
        let survivors = Survivors::ask(&self.summary.setup, asked, &volumes, succession, report);
        let taken = self.summary.created;
        let report_copies = |volume: &LocalVolume, report: &mut Report| {
            let copies = survivors.leftovers(volume, succession, data_dir);
            let older = Vec::from_iter(copies.iter().map(|copy| copy.describe(taken)));
            let newer = Leftover::choose(copies, self.summary.volumes.contains_key(&volume.name).then_some(taken));
            match &newer {
                Some(copy) => report.note(format!("PVC {}: {}", volume.claim, copy.advice(volume, taken))),
                None => {
                    older.iter().for_each(|copy| report.note(format!("PVC {} also has the copy {copy}", volume.claim)))
                }
            }
            newer.is_some()
        };

        let mut arrivals = Arrivals::default();
        for volume in volumes {
            let Some(node) = succession.heir_of(&volume.node) else {
                if survivors.has_lost(&volume) {
                    report_copies(&volume, report);
                }
                continue;
            };
            let path = volume_dirs::path(&succession.data_dir_of(node, data_dir).volumes(), &volume.dir);
            let is_saved = self.summary.volumes.contains_key(&volume.name);
            if !path.is_dir() && report_copies(&volume, report) {
                // This ends a move that the backup has recorded, which could remove that copy.
                arrivals.places.insert(volume.name.clone(), (node.to_owned(), path));
                continue;
            }

            arrivals.lost.extend((!path.is_dir()).then(|| volume.name.clone()));
            match (path.is_dir(), is_saved) {
                (true, true) => {
                    let label = bindings.label(&volume);
                    report.note(format!("{label} keeps the data that has survived in {}", path.display()));
                }
                (true, false) => {}
                (false, true) => {
                    let moved = LocalVolume { node: node.to_owned(), ..volume.clone() };
                    arrivals.deliveries.push(Delivery::of_claim(&volume.name, &moved));
                }
                (false, false) => {
                    report.note(bindings.describe_missing(&volume));
                    continue;
                }
            }
            arrivals.places.insert(volume.name.clone(), (node.to_owned(), path));
        }
        Ok(arrivals)
    }

    fn find_container_volumes(
        &self,
        succession: &Succession,
        data_dir: &DataDir,
        report: &mut Report,
    ) -> Vec<Delivery> {
        let mut saved = Vec::from_iter(self.summary.container_volumes.keys());
        // This machine's own volumes keep their names.
        saved.sort_by_key(|(node, _)| succession.fate(node) == Fate::Gone);

        let mut taken = BTreeSet::new();
        let mut deliveries = Vec::new();
        for (from, name) in saved {
            let Some(node) = succession.heir_of(from) else { continue };
            let mut new_name = name.clone();
            while !taken.insert((node, new_name.clone())) {
                new_name = format!("{new_name}-{from}");
            }
            if new_name != *name {
                report.note(format!("Volume {name} of node {from} is now named {new_name}"));
            }

            let delivery = Delivery::of_container(from, name, node, &new_name);
            match crate::node::volumes_of(&succession.data_dir_of(node, data_dir)).has_files(&delivery.id) {
                true => report.note(format!("Volume {new_name} exists, so it keeps its present data")),
                false => deliveries.push(delivery),
            }
        }
        deliveries
    }

    fn unpack_volumes(
        &self,
        deliveries: &[Delivery],
        succession: &Succession,
        journal: &mut Journal<'_>,
        report: &mut Report,
    ) -> Result<()> {
        let data_dir = journal.data_dir();
        self.check_space(deliveries, &data_dir.volumes())?;
        self.deliver(
            deliveries,
            &mut |delivery| {
                let volumes = crate::node::volumes_of(&succession.data_dir_of(&delivery.node, data_dir));
                let incoming = volumes.receive(&delivery.id)?;
                let mut path = volumes.path(&delivery.id)?;
                if matches!(delivery.id, VolumeId::Container(_)) && !volumes.exists(&delivery.id) {
                    // Its record is beside its files.
                    path.pop();
                }
                // A volume in the user's engine stays if the restore fails, because a container may be using it by then.
                if path.starts_with(data_dir.root()) {
                    journal.record(&path)?;
                }
                Ok(Box::new(incoming))
            },
            &mut |delivery, outcome| {
                let received = outcome.map_err(|error| unfit(delivery, &format!("{error:#}")))?;
                delivery.losses(&received).into_iter().for_each(|loss| report.lose(loss));
                Ok(())
            },
        )
    }

    /// Fails before the disk is filled, if it is too small for the PVs.
    fn check_space(&self, deliveries: &[Delivery], dir: &Path) -> Result<()> {
        let claims = deliveries
            .iter()
            .filter(|it| matches!(&it.id, VolumeId::Claim(dir) if volume_dirs::disk_of(dir).is_none()));
        let sizes = Vec::from_iter(claims.map(|delivery| (delivery, self.usage(&delivery.source).bytes)));
        let Some(&(largest, size)) = sizes.iter().max_by_key(|(_, size)| *size) else { return Ok(()) };
        let needed = sizes.iter().map(|(_, size)| *size).fold(0, u64::saturating_add);

        let coracle_volumes::Space { total, free } = coracle_volumes::Space::at(dir)?;
        if needed <= free || total == 0 {
            return Ok(());
        }

        let [size, needed, free] = [size, needed, free].map(human_size);
        let dir = dir.display();
        Err(unfit(
            largest,
            &format!("it takes {size} of the {needed} that the volumes need, and {dir} has {free} free"),
        ))
    }

    /// The settings of a copy that has data, and no resources on any host yet.
    fn unstarted_settings(&self) -> ClusterSettings {
        ClusterSettings { instance: String::new(), root: PathBuf::new(), begun: true, ..self.settings().clone() }
    }

    fn write_dir(&self, dir: &Path, keys: &Keys, objects: Vec<Object>) -> Result<()> {
        create_dir(dir)?;
        for file in &self.summary.setup.files {
            let path = dir.join(&file.dir).join(&file.name);
            create_dir(&dir.join(&file.dir))?;
            let replace = Replace::new(&path, Durability::Whole).via(dir.join("file")).mode(file.mode);
            replace.write(&file.content).with_context(|| format!("write {}", path.display()))?;
        }
        wait(write_store(&DataDir::new(dir).store(), keys, self.summary.revision, objects))
    }
}

fn unfit(delivery: &Delivery, reason: &str) -> anyhow::Error {
    let (Source::Claim(name) | Source::Container { name, .. }) = &delivery.source;
    let [label, name] = [&delivery.label, name].map(|text| printable(text));
    anyhow!("unpack {label}: {reason}: to continue without it, pass --exclude-volumes {name}")
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;
    use crate::volumes::tests::volume;

    #[test]
    fn a_released_volume_is_not_taken_for_the_volume_of_a_newer_pvc() {
        let old = LocalVolume::of(&volume("data", "lost")).expect("local");
        for (volume_name, expected) in [
            ("pv-data", "PVC shop/data: its data is not restored, so its pods wait for node lost"),
            ("pv-newer", "The unused PersistentVolume pv-data: its data is not restored"),
        ] {
            let claim = json!({"metadata": {"namespace": "shop", "name": "data"}, "spec": {"volumeName": volume_name}});
            assert_eq!(Bindings::of(&[claim]).describe_missing(&old), expected);
        }
    }
}
