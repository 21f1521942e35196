//! `restore --namespace --replace`: runs the stages that `coracle_plan_restore::namespace::replace` plans.
//!
//! Nothing is stopped unless the plan can finish. A backup of the objects comes first. Together with the retained volumes,
//! it leads back to the state before.

mod condition;
mod record;
mod room;
mod way_back;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_api_meta::object::ObjectExt as _;
use coracle_bootstrap::DataDir;
use coracle_client::Client;
use coracle_plan_recreate::owners;
use coracle_plan_restore::item::NAMESPACES;
use coracle_plan_restore::namespace::replace::{Replacement, Unsaved, creations_to_try, is_unfinished};
use coracle_plan_restore::namespace::{self, Present};
use coracle_plan_restore::volumes::{Contents, Options};
use coracle_plan_restore::{Item, Plan, Report, Selection};
use coracle_storage::objects::{Keys, Object, Snapshot};
use jiff::Timestamp;

pub use self::condition::mark_finished;
use self::condition::mark_unfinished;
use self::record::{Directory, Record};
use self::way_back::WayBack;
use super::items_of;
use super::observe::{Part, api_of, is_related, read_present};
use crate::contents::Setup;
use crate::{Backup, Key, wait};

/// The second finds the pods that were created just before the quota, and the workloads that an operator made meanwhile.
const STOP_PASSES: usize = 2;
const RESUMED: &str = "This finishes an earlier attempt, whose pods have started. What has changed since stays, unless you run the command once more";

/// The namespace that is taken back to a backup.
#[derive(Clone, Copy)]
pub struct NamespaceTarget<'a> {
    /// Its name.
    pub name: &'a str,
    /// A client of its cluster.
    pub client: &'a Client,
    /// The data directory of a control plane of that cluster.
    pub data_dir: &'a DataDir,
    /// Given if the user accepts that some volumes cannot go back: the PVCs that go back beside them. An empty list means all.
    pub prefer_backup: Option<&'a [String]>,
    /// The file of `--encryption-provider-config`, if the cluster has one.
    pub encryption_config: Option<&'a Path>,
}

/// One attempt to replace a namespace.
struct Attempt<'a> {
    target: NamespaceTarget<'a>,
    selection: &'a Selection<'a>,
    directory: Directory,
    record: Record,
    stage: Stage,
    /// Whether it has found that it cannot finish, or must not begin.
    is_blocked: bool,
    /// Whether the backup is one that an earlier replacement took.
    leads_back: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Nothing was changed yet.
    New,
    /// An earlier attempt has ended while no pod could start.
    Fenced,
    /// An earlier attempt has let the pods start, and what they have written since must stay.
    Started,
    /// There is nothing to replace.
    NoNamespace,
}

impl Backup {
    /// Returns the steps that [`Self::replace_namespace`] is expected to take.
    pub fn preview_namespace(&mut self, target: NamespaceTarget<'_>) -> Result<Plan> {
        let contents = self.contents_for(target)?;
        let selection = self.select(target.client, &contents, target.name, true)?;
        Ok(Attempt::begin(self, target, &contents, &selection)?.1)
    }

    /// Takes a namespace back to the backup. Before its first change, it passes `announce` the backup that leads back, which
    /// `key` encrypts. Returns that file, unless nothing was replaced.
    pub fn replace_namespace(
        &mut self,
        target: NamespaceTarget<'_>,
        key: Option<&Key>,
        announce: &dyn Fn(&Path),
        report: &mut Report,
    ) -> Result<Option<PathBuf>> {
        let contents = self.contents_for(target)?;
        let selection = self.select(target.client, &contents, target.name, true)?;
        let _lock = Directory::new(target.data_dir, target.name).lock()?;

        let (mut attempt, preview) = Attempt::begin(self, target, &contents, &selection)?;
        if attempt.is_blocked {
            report.failures.extend(preview.report.failures);
            return Ok(None);
        }
        match attempt.stage {
            Stage::NoNamespace => return self.execute(target.client, preview, report).map(|()| None),
            Stage::New if preview.steps.is_empty() => {
                report.append(preview.report);
                return attempt.finish(report).map(|()| None);
            }
            Stage::Started => report.note(RESUMED),
            Stage::New | Stage::Fenced => {}
        }

        let way_back = attempt.open_way_back(key);
        let mut way_back = way_back.context("nothing was changed, because the present objects cannot be kept")?;
        attempt.directory.write(&attempt.record)?;
        mark_unfinished(target.client, target.name, contents.taken, false)?;
        announce(way_back.path());

        if attempt.stage != Stage::Started {
            attempt.clear(self, &mut way_back, report)?;
        }
        if report.failures.is_empty() {
            attempt.record.is_cleared = true;
            attempt.directory.write(&attempt.record)?;

            let present = read_present(target.client, &selection, &contents)?;
            self.execute(target.client, namespace::plan(&selection, &present, attempt.options()), report)?;
            if report.failures.is_empty() {
                // A PVC can also go back without a transfer, to a retained PV or to the copy of an earlier attempt.
                report.volumes = attempt.replacement(&[]).count_returning(&present.storage, attempt.options());
            }
        }
        attempt.finish(report)?;
        Ok(Some(way_back.path().to_owned()))
    }

    fn contents_for(&mut self, target: NamespaceTarget<'_>) -> Result<Contents> {
        self.take_contents(Part::Namespace(target.name), target.prefer_backup, target.encryption_config)
    }
}

impl<'a> Attempt<'a> {
    /// Finds out how far earlier attempts have come, and returns the steps that are left. It changes nothing.
    fn begin(
        backup: &Backup,
        target: NamespaceTarget<'a>,
        contents: &Contents,
        selection: &'a Selection<'a>,
    ) -> Result<(Self, Plan)> {
        let present = read_present(target.client, selection, contents)?;
        let objects = read_objects(target)?;
        let namespace = objects.iter().find(|it| it.collection == NAMESPACES && it.value.name() == target.name);
        let uid = namespace.map_or("", |item| item.value.uid());

        let directory = || Directory::new(target.data_dir, target.name);
        let earlier = directory().read()?.filter(|it| it.namespace_uid == uid);
        let is_same_backup = earlier.as_ref().is_some_and(|record| record.taken == contents.taken);
        let leads_back = directory().contains(&backup.location);
        let attempt = |record, stage| Self {
            target,
            selection,
            directory: directory(),
            record,
            stage,
            is_blocked: false,
            leads_back,
        };

        // Without the condition and with nothing left to create, that attempt was finished in another way.
        if let Some(record) = earlier.clone().filter(|it| it.is_cleared && is_same_backup && !present.is_fenced) {
            let mut resumed = attempt(record, Stage::Started);
            let mut rest = namespace::plan(selection, &present, resumed.options());
            let is_marked = namespace.is_some_and(|item| is_unfinished(&item.value));
            if is_marked || !rest.steps.is_empty() || !rest.report.failures.is_empty() {
                rest.report.note(RESUMED);
                resumed.block(&backup.lack_of_room(target.client, &rest), &mut rest);
                return Ok((resumed, rest));
            }
        }

        let stage = match &earlier {
            _ if namespace.is_none() => Stage::NoNamespace,
            Some(_) if present.is_fenced => Stage::Fenced,
            _ => Stage::New,
        };
        let is_resumed = is_same_backup && stage == Stage::Fenced;
        let record = match earlier {
            Some(record) if is_resumed => record,
            earlier => {
                let mut record = Record::new(uid, contents.taken, earlier.as_ref().map_or(0, |record| record.before));
                let replacement = Replacement::new(selection, &objects, record.seed);
                record.kept_claims = replacement.kept_claims(&present.storage, leads_back);
                record.copies = replacement.copy_names();
                if let Some(abandoned) = earlier
                    && stage == Stage::Fenced
                {
                    record.is_only_stopping = abandoned.is_only_stopping;
                    record.copies.extend(abandoned.copies);
                }
                record
            }
        };

        let mut attempt = attempt(record, stage);
        let missing = attempt.replacement(&objects).missing_volumes(&present.storage, attempt.options());
        let mut preview = attempt.preview(&objects, present);
        if preview.steps.is_empty() {
            return Ok((attempt, preview));
        }

        // The first attempt has asked about the missing volumes, and without a namespace nothing is replaced.
        if !is_resumed && stage != Stage::NoNamespace {
            attempt.block(&missing, &mut preview);
        }
        attempt.block(&backup.lack_of_room(target.client, &preview), &mut preview);
        if stage == Stage::New {
            attempt.try_writes(&mut preview);
        }
        Ok((attempt, preview))
    }

    /// Sends dry runs of what admission could refuse later. A new replacement begins only without any failure.
    fn try_writes(&mut self, preview: &mut Plan) {
        try_creations(self.target, preview);
        if let Err(error) = mark_unfinished(self.target.client, self.target.name, self.record.taken, true) {
            preview.report.fail(format!("{error:#}"));
        }
        self.is_blocked = !preview.report.failures.is_empty();
    }

    fn block(&mut self, reasons: &[String], plan: &mut Plan) {
        for reason in reasons {
            plan.report.fail(reason);
            self.is_blocked = true;
        }
    }

    /// Opens the backup from before the first attempt, or takes one.
    fn open_way_back(&mut self, key: Option<&'a Key>) -> Result<WayBack<'a>> {
        // The user may have deleted that file, or may use another key now.
        if self.stage != Stage::New
            && let Ok(way_back) = WayBack::open(self.target, self.directory.backup(self.record.before), key)
        {
            return Ok(way_back);
        }

        self.record.before = self.directory.take_backup(self.target.data_dir, key, self.record.before)?;
        self.record.is_only_stopping = true;
        WayBack::open(self.target, self.directory.backup(self.record.before), key)
    }

    /// Ends the replacement, unless something has failed.
    fn finish(&self, report: &Report) -> Result<()> {
        if report.failures.is_empty() {
            mark_finished(self.target.client, self.target.name)?;
            self.directory.finish()?;
        }
        Ok(())
    }

    fn preview(&self, objects: &[Item], present: Present) -> Plan {
        if self.stage == Stage::NoNamespace {
            let options = Options { prefer_backup: Some(&[]), kept_claims: None, ..self.options() };
            return namespace::plan(self.selection, &present, options);
        }
        self.replacement(objects).preview(present, self.options())
    }

    /// Stops the pods, and then reverts or deletes what differs. It ends at the first stage with a failure.
    fn clear(&mut self, backup: &Backup, way_back: &mut WayBack<'_>, report: &mut Report) -> Result<()> {
        let mut objects = read_objects(self.target)?;
        for _ in 0..STOP_PASSES {
            let plan = self.replacement(&objects).stop();
            if plan.steps.is_empty() {
                break;
            }
            self.save(&plan, &objects, way_back, backup, report)?;
            backup.execute(self.target.client, plan, report)?;
            if !report.failures.is_empty() {
                return Ok(());
            }
            objects = read_objects(self.target)?;
        }

        let plan = self.replacement(&objects).clear(&self.record.kept_claims);
        self.save(&plan, &objects, way_back, backup, report)?;
        self.record.is_only_stopping = false;
        self.directory.write(&self.record)?;
        backup.execute(self.target.client, self.replacement(&objects).discard(&self.record.copies), report)?;
        backup.execute(self.target.client, plan, report)
    }

    /// Saves the objects that a plan destroys, and that have been written since the way back was taken.
    fn save(
        &self,
        plan: &Plan,
        objects: &[Item],
        way_back: &mut WayBack<'_>,
        backup: &Backup,
        report: &mut Report,
    ) -> Result<()> {
        let Unsaved { mut created, mut changed } = self.replacement(objects).unsaved(plan, &way_back.items()?);
        if self.leads_back && backup.summary.created == way_back.taken() {
            // The user is returning to this very backup, so it must stay as it is.
            changed.append(&mut created);
        } else if self.record.is_only_stopping {
            created.append(&mut changed);
        }
        way_back.add(&created)?;

        // An earlier attempt may have written these versions, so they must not replace those of the way back.
        if let Some(example) = changed.first() {
            let number = self.directory.take_backup(self.target.data_dir, way_back.key, self.record.before)?;
            report.note(format!(
                "Objects such as {} have changed since an earlier attempt began. Their last versions are in {}",
                example.label(),
                self.directory.backup(number).display()
            ));
        }
        Ok(())
    }

    fn replacement<'b>(&'b self, objects: &'b [Item]) -> Replacement<'b> {
        Replacement::new(self.selection, objects, self.record.seed)
    }

    fn options(&self) -> Options<'_> {
        Options {
            copy_volumes: &[],
            prefer_backup: self.target.prefer_backup,
            now: Timestamp::now(),
            seed: self.record.seed,
            kept_claims: Some(&self.record.kept_claims),
            leads_back: self.leads_back,
        }
    }
}

/// Reports each object that admission would not let back in once it is deleted.
fn try_creations(target: NamespaceTarget<'_>, plan: &mut Plan) {
    let fence = namespace::replace::fence(target.name).key();
    let refusal = |item: &Item| {
        let mut wanted = item.value.clone();
        owners::forget(&mut wanted, &|_| true);
        // The server finds that the name is taken only after admission and validation.
        let error = wait(coracle_recreate::create(&api_of(target.client, item), &wanted, true)).err()?;
        // A quota still counts the object that this one replaces.
        let is_counted_twice = item.key() != fence && error.to_string().contains("exceeded quota");
        (!error.is_already_exists() && !is_counted_twice)
            .then(|| format!("{} cannot be created: {error}", item.label()))
    };

    let refusals = Vec::from_iter(creations_to_try(target.name, plan).into_iter().filter_map(refusal));
    refusals.into_iter().for_each(|text| plan.report.fail(text));
}

/// Reads the cluster's objects as a backup does: at one moment, and without a webhook that may be down.
fn read_objects(target: NamespaceTarget<'_>) -> Result<Vec<Item>> {
    let keys = Keys::load(Setup::read(target.data_dir)?.cluster_key()?, target.encryption_config)?;
    let snapshot = wait(Snapshot::read(target.data_dir)).context("read the store")?;
    related_items(&mut snapshot.objects(), &keys, target.name)
}

/// Decrypts those of a cluster's objects that the restore of a namespace may need.
fn related_items(all: &mut dyn Iterator<Item = Result<Object>>, keys: &Keys, namespace: &str) -> Result<Vec<Item>> {
    let mut objects = Vec::new();
    for object in all {
        let mut object = object?;
        if is_related(&object, namespace) {
            keys.decrypt(&mut object)?;
            objects.push(object);
        }
    }
    Ok(items_of(&objects))
}
