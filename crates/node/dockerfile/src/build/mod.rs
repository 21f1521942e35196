//! Executes the steps of a Dockerfile. Only the stages that the target needs are built, each on a thread of its own.

mod backend;
mod client;
mod copy;
mod destination;
mod files;
mod owner;
mod run;
mod slots;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

pub use backend::{Backend, BackendResult, Event};
pub use client::Client;
use coracle_image::{Digest, Draft, History, ImageRecord, ImageStore, Platform, Reference};
use coracle_tasks::locked;
use files::Files;
pub use run::{Command, Mount, MountSource};
use slots::{Slot, Slots};

use crate::error::invalid;
use crate::expand::expand;
use crate::parse::{Instruction, parse};
use crate::plan::{BuildArgs, Scope, Step};
use crate::{Dockerfile, Error, Result};

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The input of a build, apart from the Dockerfile.
#[derive(Default)]
pub struct Options {
    /// The directory that `COPY` reads; `None` for an empty one.
    pub context: Option<PathBuf>,
    /// Supplies the contexts, secrets and SSH agents that are not on this machine.
    pub client: Option<Arc<dyn Client>>,
    /// The name of the client's context that takes the place of `context`.
    pub client_context: Option<String>,
    /// Replaces the context's `.dockerignore`, if it exists.
    pub ignore_file: Option<PathBuf>,
    /// What stands in for the stages and images of these names.
    pub named_contexts: BTreeMap<String, NamedContext>,
    /// The stage to build instead of the last.
    pub target: Option<String>,
    /// The platform to build for instead of this machine's.
    pub platform: Option<Platform>,
    /// Values for `ARG` instructions, which override their defaults.
    pub build_args: BTreeMap<String, String>,
    /// Added to the image's labels.
    pub labels: BTreeMap<String, String>,
    /// The content of each secret, by ID.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// The socket of each SSH agent, by ID.
    pub ssh_agents: BTreeMap<String, PathBuf>,
    /// The names to give the image.
    pub tags: Vec<Reference>,
    /// Executes every step, and replaces its result in the cache.
    pub no_cache: bool,
    /// Like `no_cache`, for the stages of these names.
    pub no_cache_stages: Vec<String>,
}

/// A context in addition to the main one.
#[derive(Clone)]
pub enum NamedContext {
    /// A directory, with its own `.dockerignore`.
    Dir(PathBuf),
    /// The image of this name.
    Image(String),
    /// The context that the [`Client`] has under this name.
    Client(String),
    /// The result of another build.
    Built(Box<Draft>),
}

/// The result of a build, which is not in the store's index yet.
#[derive(Clone)]
pub struct Outcome {
    /// The files and the configuration.
    pub draft: Draft,
    /// The value of `SOURCE_DATE_EPOCH`.
    time: Option<jiff::Timestamp>,
}

impl Outcome {
    /// Adds the image to the store. Blocks.
    pub fn finish(self, names: &[Reference]) -> Result<ImageRecord> {
        Ok(match self.time {
            Some(time) => self.draft.finish_at(time, names)?,
            None => self.draft.finish(names)?,
        })
    }
}

/// Executes a Dockerfile. A build that fails adds nothing to the store but cache entries. Blocks.
pub fn build(store: &ImageStore, dockerfile: &Dockerfile, options: &Options, backend: &dyn Backend) -> Result<Outcome> {
    let count = dockerfile.stages.len();
    let find = |name: &String, role: &str| {
        dockerfile.find_stage(name, count).ok_or_else(|| invalid!("{role} stage {name:?} could not be found"))
    };
    let target = options.target.as_ref().map_or(Ok(count - 1), |name| find(name, "target"))?;
    options.no_cache_stages.iter().try_for_each(|name| find(name, "uncached").map(drop))?;
    let platform = options.platform.clone().unwrap_or_else(Platform::native);
    let target_name = dockerfile.stages[target].name.as_deref().unwrap_or("default");
    let mut args = BuildArgs::new(options.build_args.clone(), &platform, target_name);
    for instruction in &dockerfile.global_args {
        args.declare_global(instruction).map_err(|error| error.at(&dockerfile.name, instruction.line))?;
    }
    let time = args.source_date()?;
    let builder = Builder {
        store,
        dockerfile,
        options,
        backend,
        args,
        platform,
        context: Files::context(options.context.as_deref(), options.ignore_file.as_deref())?,
        stages: dockerfile.stages.iter().map(|_| OnceLock::new()).collect(),
        images: Mutex::default(),
        emptied_caches: Mutex::default(),
        slots: Slots::default(),
        step_count: AtomicUsize::new(0),
        first_error: Mutex::default(),
    };
    let mut draft = builder.build_all(target)?;
    draft.config.config.labels.extend(options.labels.clone());
    if let Some(Platform { os, architecture, variant }) = options.platform.clone() {
        (draft.config.os, draft.config.architecture, draft.config.variant) = (os, architecture, variant);
    }
    let unused = builder.args.unused().join(", ");
    if !unused.is_empty() {
        backend.report(Event::Warning(&format!("no ARG instruction uses the build arguments {unused}")));
    }
    Ok(Outcome { draft, time })
}

struct Builder<'a> {
    store: &'a ImageStore,
    dockerfile: &'a Dockerfile,
    options: &'a Options,
    backend: &'a dyn Backend,
    args: BuildArgs,
    platform: Platform,
    context: Files,
    /// The result of each stage, or `None` if it has failed.
    stages: Vec<OnceLock<Option<(Draft, Scope)>>>,
    /// The images in use, by name and platform.
    images: Mutex<BTreeMap<(String, Platform), Arc<Mutex<Option<Draft>>>>>,
    /// The cache mounts that a step without a cache has emptied.
    emptied_caches: Mutex<BTreeSet<String>>,
    slots: Slots,
    step_count: AtomicUsize,
    first_error: Mutex<Option<Error>>,
}

/// A stage that is being built.
struct Progress {
    index: usize,
    /// For display; empty if the Dockerfile has one stage.
    name: String,
    platform: Platform,
    uses_cache: bool,
}

/// An instruction that is being executed.
struct Current {
    /// Identifies it in events.
    step: usize,
    history: History,
    uses_cache: bool,
}

impl Builder<'_> {
    fn build_all(&self, target: usize) -> Result<Draft> {
        let is_replaced = |name: &str| self.named_context(name).is_some();
        let needed = self.dockerfile.needed_by(target, &self.args.global, &is_replaced);
        let result = std::thread::scope(|scope| {
            for index in needed {
                // A stage without a thread is built by the first that needs it.
                std::thread::Builder::new().spawn_scoped(scope, move || drop(self.stage(index))).ok();
            }
            self.stage(target)
        });
        locked(&self.first_error).take().map_or_else(|| result.map(|(draft, _)| draft), Err)
    }

    /// Builds a stage, or waits for the thread that does. A failure goes to `first_error` and stops the other stages.
    fn stage(&self, index: usize) -> Result<(Draft, Scope)> {
        let record = |error| {
            locked(&self.first_error).get_or_insert(error);
            self.backend.cancel();
        };
        self.stages[index].get_or_init(|| self.build_stage(index).map_err(record).ok()).clone().ok_or(Error::Canceled)
    }

    fn build_stage(&self, index: usize) -> Result<(Draft, Scope)> {
        let Dockerfile { name: file, stages, .. } = self.dockerfile;
        let stage = &stages[index];
        let at_from = |error: Error| error.at(file, stage.from.line);
        let is_named = |name: &String| stage.name.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name));
        let progress = Progress {
            index,
            name: stage.name.clone().or((stages.len() > 1).then(|| format!("stage-{index}"))).unwrap_or_default(),
            platform: self.platform_of(&stage.from).map_err(at_from)?,
            uses_cache: !self.options.no_cache && !self.options.no_cache_stages.iter().any(is_named),
        };
        if let Some(name) = stage.name.as_ref().filter(|name| self.named_context(name).is_some()) {
            return Ok((self.image(name, &progress.platform).map_err(at_from)?, Scope::default()));
        }
        let (mut draft, mut scope) = self.base(&progress).map_err(at_from)?;
        for trigger in std::mem::take(&mut draft.config.config.on_build) {
            for instruction in parse("ONBUILD", &trigger).map_err(|error| at_from(invalid!("{error}")))? {
                let text = format!("ONBUILD {}", instruction.text);
                match self.execute(&progress, &instruction, (1, &text), &mut draft, &mut scope) {
                    Err(Error::Canceled) => return Err(Error::Canceled),
                    result => result.map_err(|error| at_from(invalid!("{text}: {error}")))?,
                }
            }
        }
        for (instruction, number) in stage.instructions.iter().zip(2..) {
            let result = self.execute(&progress, instruction, (number, &instruction.text), &mut draft, &mut scope);
            result.map_err(|error| error.at(file, instruction.line))?;
        }
        Ok((draft, scope))
    }

    fn platform_of(&self, from: &Instruction) -> Result<Platform> {
        let text = from.flag("platform").map(|text| expand(text, from.escape, &self.args.global)).transpose()?;
        Ok(text.filter(|text| !text.is_empty()).map_or_else(|| Ok(self.platform.clone()), |it| Platform::parse(&it))?)
    }

    /// Executes the `FROM` instruction of a stage.
    fn base(&self, progress: &Progress) -> Result<(Draft, Scope)> {
        let stage = &self.dockerfile.stages[progress.index];
        let name = expand(&stage.base, stage.from.escape, &self.args.global)?;
        if name.is_empty() {
            return Err(invalid!("the base name {} is empty", stage.base));
        }
        let parent = self.dockerfile.find_stage(&name, progress.index).map(|parent| self.stage(parent)).transpose()?;
        let step = self.start(progress, 1, &stage.from.text)?;
        let base = match parent {
            Some((draft, scope)) => {
                let scope = scope.inherit(&draft.config);
                Ok((draft, scope))
            }
            None => self.image(&name, &progress.platform).map(|draft| (draft, Scope::default())),
        };
        let (mut draft, scope) = self.finish(step, base)?;

        let environment = &mut draft.config.config.env;
        if !environment.iter().any(|variable| variable.starts_with("PATH=")) {
            environment.push(DEFAULT_PATH.to_owned());
        }
        Ok((draft, scope))
    }

    /// Reports an instruction and returns the number that identifies it, unless the build is to stop.
    fn start(&self, progress: &Progress, number: usize, text: &str) -> Result<usize> {
        self.check_canceled()?;
        let step = self.step_count.fetch_add(1, Ordering::Relaxed);
        let total = self.dockerfile.stages[progress.index].instructions.len() + 1;
        self.backend.report(Event::Started { step, stage: &progress.name, number, total, text });
        Ok(step)
    }

    fn check_canceled(&self) -> Result<()> {
        if self.backend.is_canceled() { Err(Error::Canceled) } else { Ok(()) }
    }

    /// Passes the result of the backend on. What fails after a cancellation has failed because of it.
    fn backend_result<T>(&self, result: BackendResult<T>) -> Result<T> {
        self.check_canceled()?;
        result.map_err(Error::Backend)
    }

    /// Returns the context that stands in for a stage or an image. `a`, `a:latest` and `docker.io/library/a` are one name.
    fn named_context(&self, name: &str) -> Option<&NamedContext> {
        let reference = Reference::parse(name).ok();
        let is_same = |other: &str| {
            other.eq_ignore_ascii_case(name) || (reference.is_some() && Reference::parse(other).ok() == reference)
        };
        self.options.named_contexts.iter().find(|(other, _)| is_same(other)).map(|(_, context)| context)
    }

    fn image(&self, name: &str, platform: &Platform) -> Result<Draft> {
        let entry = locked(&self.images).entry((name.to_owned(), platform.clone())).or_default().clone();
        let mut entry = locked(&entry);
        if let Some(draft) = entry.as_ref() {
            return Ok(draft.clone());
        }
        let pull =
            |name: &str| Result::Ok(self.store.draft(Some(&self.backend_result(self.backend.image(name, platform))?))?);
        let draft = match self.named_context(name) {
            _ if name == "scratch" => self.store.draft(None)?,
            Some(NamedContext::Dir(dir)) => self.image_of(&Files::context(Some(dir), None)?)?,
            Some(NamedContext::Client(name)) => self.image_of(&self.client_files(name, None, &["."])?)?,
            Some(NamedContext::Built(draft)) => Draft::clone(draft),
            Some(NamedContext::Image(name)) if name == "scratch" => self.store.draft(None)?,
            Some(NamedContext::Image(name)) => pull(name)?,
            None => pull(name)?,
        };
        Ok(entry.insert(draft).clone())
    }

    /// Returns the files that `--from` names. Those outside of `paths` may be missing.
    fn files(&self, progress: &Progress, from: Option<&str>, paths: &[&str]) -> Result<Files> {
        let name = match (from, &self.options.client_context) {
            (None, None) => return Ok(self.context.clone()),
            (None, Some(name)) => return self.client_files(name, self.options.ignore_file.as_deref(), paths),
            (Some(name), _) => name,
        };
        match self.named_context(name) {
            Some(NamedContext::Dir(dir)) => return Files::context(Some(dir), None),
            Some(NamedContext::Client(name)) => return self.client_files(name, None, paths),
            _ => {}
        }

        let draft = match self.dockerfile.find_source(name, progress.index)? {
            Some(index) => self.stage(index)?.0,
            None => self.image(name, &self.platform)?,
        };
        Ok(Files::image(name, &draft))
    }

    fn execute(
        &self,
        progress: &Progress,
        instruction: &Instruction,
        (number, text): (usize, &str),
        draft: &mut Draft,
        scope: &mut Scope,
    ) -> Result<()> {
        let step = scope.plan(instruction, &mut draft.config, &self.args)?;
        // Other stages first, so that their progress is not reported as part of this step.
        let sources = step.sources().into_iter().map(|(from, paths)| self.files(progress, from, &paths));
        let sources = sources.collect::<Result<Vec<_>>>()?;

        let started = self.start(progress, number, text)?;
        let current = Current {
            step: started,
            history: History { created_by: instruction.text.clone(), ..History::default() },
            uses_cache: progress.uses_cache,
        };
        let result = match &step {
            Step::None => {
                draft.config.history.push(History { empty_layer: true, ..current.history });
                Ok(())
            }
            Step::CreateDir(path) => self.create_dir(path, draft, current),
            Step::Copy(step) => self.copy(step, &sources[0], draft, current),
            Step::Run(step) => self.run(step, &sources, draft, current),
        };
        self.finish(started, result)
    }

    /// Reports the end of an instruction, and passes its result on.
    fn finish<T>(&self, step: usize, result: Result<T>) -> Result<T> {
        self.backend.report(Event::Finished { step, error: result.as_ref().err() });
        result
    }

    /// Adds the result of an earlier step with the same key, or else returns the slot in which to execute this one.
    fn use_cache(&self, draft: &mut Draft, current: &Current, key: &Digest) -> Result<Option<Slot<'_>>> {
        let slot = self.slots.take(cache_key(&(draft.chain_id(), key)));
        self.check_canceled()?;
        if current.uses_cache && draft.add_cached(&current.history, key)? {
            self.backend.report(Event::Cached { step: current.step });
            return Ok(None);
        }
        Ok(Some(slot))
    }

    fn create_dir(&self, path: &Path, draft: &mut Draft, current: Current) -> Result<()> {
        let (tree, user) = (draft.tree(), draft.config.config.user.clone());
        let (path, key) = (tree.resolve(path)?, cache_key(&("WORKDIR", path, &user)));
        if path.as_os_str().is_empty() || tree.get(&path)?.is_some_and(|node| node.is_dir()) {
            draft.config.history.push(History { empty_layer: true, ..current.history });
        } else if let Some(_slot) = self.use_cache(draft, &current, &key)? {
            let owner = Some(user.as_str()).filter(|user| !user.is_empty()).map(|user| owner::resolve(&tree, user));
            let owner = owner.transpose()?;
            draft.add_layer(current.history, |writer| {
                destination::Destination::new(writer, &tree, owner, None).create_dirs(&path).map(|()| Some(key))
            })?;
        }
        Ok(())
    }
}

/// Returns a key for everything that a step's result depends on, apart from the layers below it. A change in the
/// `Debug` format costs one cache miss.
fn cache_key(inputs: &impl std::fmt::Debug) -> Digest {
    Digest::of(format!("{inputs:?}").as_bytes())
}
