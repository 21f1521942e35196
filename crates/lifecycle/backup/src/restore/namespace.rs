//! `restore --namespace --replace`: runs the stages that `coracle_plan_restore::namespace::replace` plans.
//!
//! A backup of the objects comes first. Together with the retained volumes, it leads back to the state before.

mod record;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_api_meta::object::ObjectExt as _;
use coracle_bootstrap::DataDir;
use coracle_client::Client;
use coracle_plan_recreate::owners;
use coracle_plan_restore::item::NAMESPACES;
use coracle_plan_restore::namespace::replace::{Replacement, creations_to_try};
use coracle_plan_restore::namespace::{self, Present};
use coracle_plan_restore::volumes::{Contents, Options};
use coracle_plan_restore::{Item, Plan, Report, Selection};
use coracle_storage::objects::{Keys, Object, Snapshot};
use jiff::Timestamp;

use self::record::{Directory, Record};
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
    /// The PVCs that go back even beside a volume that cannot. An empty list means all.
    pub prefer_backup: Option<&'a [String]>,
    /// The file of `--encryption-provider-config`, if the cluster has one.
    pub encryption_config: Option<&'a Path>,
}

/// One attempt to replace a namespace.
struct Attempt<'a> {
    target: NamespaceTarget<'a>,
    selection: &'a Selection<'a>,
    record: Record,
    stage: Stage,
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
        let directory = Directory::new(target.data_dir, target.name);
        let _lock = directory.lock()?;

        let (mut attempt, preview) = Attempt::begin(self, target, &contents, &selection)?;
        match attempt.stage {
            Stage::NoNamespace => return self.execute(target.client, preview, report).map(|()| None),
            Stage::New if preview.steps.is_empty() || !preview.report.failures.is_empty() => {
                if preview.steps.is_empty() {
                    directory.finish()?;
                    report.append(preview.report);
                } else {
                    report.failures.extend(preview.report.failures);
                }
                return Ok(None);
            }
            Stage::New => {
                let taken = directory.take_backup(target.data_dir, key);
                attempt.record.before =
                    taken.context("nothing was changed, because the present objects cannot be kept")?;
            }
            Stage::Started => report.note(RESUMED),
            Stage::Fenced => {}
        }
        directory.write(&attempt.record)?;
        let before = directory.backup(attempt.record.before);
        announce(&before);

        if attempt.stage != Stage::Started {
            attempt.clear(self, report)?;
        }
        if report.failures.is_empty() {
            attempt.record.is_cleared = true;
            directory.write(&attempt.record)?;
            let present = read_present(target.client, &selection, &contents)?;
            self.execute(target.client, namespace::plan(&selection, &present, attempt.options()), report)?;
        }
        if report.failures.is_empty() {
            directory.finish()?;
        }
        Ok(Some(before))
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

        let directory = Directory::new(target.data_dir, target.name);
        let earlier = directory.read()?.filter(|it| it.namespace_uid == uid);
        let is_same_backup = earlier.as_ref().is_some_and(|record| record.taken == contents.taken);
        let leads_back = directory.contains(&backup.location);
        let attempt = |record, stage| Self { target, selection, record, stage, leads_back };

        // With nothing left to create, that attempt was finished in another way, and the user asks for a new one.
        if let Some(record) = earlier.clone().filter(|it| it.is_cleared && is_same_backup && !present.is_fenced) {
            let resumed = attempt(record, Stage::Started);
            let mut rest = namespace::plan(selection, &present, resumed.options());
            if !rest.steps.is_empty() || !rest.report.failures.is_empty() {
                rest.report.note(RESUMED);
                return Ok((resumed, rest));
            }
        }

        let stage = match &earlier {
            _ if namespace.is_none() => Stage::NoNamespace,
            Some(_) if present.is_fenced => Stage::Fenced,
            _ => Stage::New,
        };
        let record = match earlier {
            Some(record) if is_same_backup && stage != Stage::New => record,
            earlier => {
                let record = Record::new(uid, contents.taken, earlier.map_or(0, |record| record.before));
                let replacement = Replacement::new(selection, &objects, record.seed);
                Record { kept_claims: replacement.kept_claims(&present.storage, leads_back), ..record }
            }
        };

        let attempt = attempt(record, stage);
        let mut preview = attempt.preview(&objects, present);
        if stage == Stage::New {
            try_creations(target, &mut preview);
        }
        Ok((attempt, preview))
    }

    fn preview(&self, objects: &[Item], present: Present) -> Plan {
        if self.stage == Stage::NoNamespace {
            let options = Options { prefer_backup: Some(&[]), kept_claims: None, ..self.options() };
            return namespace::plan(self.selection, &present, options);
        }
        self.replacement(objects).preview(present, self.options())
    }

    /// Stops the pods, and then reverts or deletes what differs. It ends at the first stage with a failure.
    fn clear(&self, backup: &Backup, report: &mut Report) -> Result<()> {
        let mut objects = read_objects(self.target)?;
        for _ in 0..STOP_PASSES {
            let plan = self.replacement(&objects).stop();
            if plan.steps.is_empty() {
                break;
            }
            backup.execute(self.target.client, plan, report)?;
            if !report.failures.is_empty() {
                return Ok(());
            }
            objects = read_objects(self.target)?;
        }
        backup.execute(self.target.client, self.replacement(&objects).clear(&self.record.kept_claims), report)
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

    let mut objects = Vec::<Object>::new();
    for object in snapshot.objects() {
        let mut object = object?;
        if is_related(&object, target.name) {
            keys.decrypt(&mut object)?;
            objects.push(object);
        }
    }
    Ok(items_of(&objects))
}
