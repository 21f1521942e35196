//! Executes the steps of a Dockerfile. Only the stages that the target needs are built, each on a thread of its own.

mod backend;
mod client;
mod copy;
mod destination;
mod files;
mod inputs;
mod outcome;
mod owner;
mod run;
mod slots;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

pub use backend::{Backend, BackendResult, Event};
pub use client::Client;
use coracle_image::{Digest, Draft, History, ImageConfig, ImageStore, InlineCache, Platform, Reference};
use coracle_tasks::locked;
use files::Files;
use inputs::ContextId;
pub use outcome::{Format, Outcome};
pub use run::{Command, Mount, MountSource};
use slots::{Slot, Slots};

use crate::error::invalid;
use crate::expand::expand;
use crate::parse::{Instruction, boolean, parse};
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
    /// The images whose inline caches are used.
    pub cache_from: Vec<String>,
    /// Gives the image an inline cache, as the build argument `BUILDKIT_INLINE_CACHE` does.
    pub exports_cache: bool,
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
    let inline_cache = args.setting("BUILDKIT_INLINE_CACHE").map(boolean).transpose();
    let inline_cache = inline_cache.map_err(|error| invalid!("BUILDKIT_INLINE_CACHE: {error}"))?;
    let mut builder = Builder {
        store,
        dockerfile,
        options,
        backend,
        args,
        platform,
        contexts: BTreeMap::new(),
        imported_cache: InlineCache::default(),
        stages: dockerfile.stages.iter().map(|_| OnceLock::new()).collect(),
        images: Mutex::default(),
        emptied_caches: Mutex::default(),
        slots: Slots::default(),
        step_count: AtomicUsize::new(0),
        first_error: Mutex::default(),
    };
    builder.resolve_inputs(target)?;
    builder.in_parallel(target, &|index| builder.stage(index).map(drop))?;

    let (mut draft, _) = builder.stage(target)?;
    draft.exports_cache = options.exports_cache || inline_cache == Some(true);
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
    /// What the steps read of each context. It does not change.
    contexts: BTreeMap<ContextId, Files>,
    imported_cache: InlineCache,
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
    /// Visits the stage `target` and those that it needs. Returns the first error.
    fn in_parallel(&self, target: usize, visit: &(dyn Fn(usize) -> Result<()> + Sync)) -> Result<()> {
        let is_replaced = |name: &str| self.named_context(name).is_some();
        let needed = self.dockerfile.needed_by(target, &self.args.global, &is_replaced);
        let result = std::thread::scope(|scope| {
            for index in needed {
                // A stage without a thread is built by the first that needs it.
                std::thread::Builder::new().spawn_scoped(scope, move || drop(visit(index))).ok();
            }
            visit(target)
        });
        locked(&self.first_error).take().map_or(result, Err)
    }

    /// Records the failure of a stage, and stops the others.
    fn fail(&self, error: Error) {
        locked(&self.first_error).get_or_insert(error);
        self.backend.cancel();
    }

    /// Builds a stage, or waits for the thread that does.
    fn stage(&self, index: usize) -> Result<(Draft, Scope)> {
        let build = || self.build_stage(index).map_err(|error| self.fail(error)).ok();
        self.stages[index].get_or_init(build).clone().ok_or(Error::Canceled)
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
        self.for_each_instruction(
            index,
            std::mem::take(&mut draft.config.config.on_build),
            &mut |instruction, label| self.execute(&progress, instruction, label, &mut draft, &mut scope),
        )?;
        Ok((draft, scope))
    }

    /// Visits the triggers of a stage's base and then its own instructions, each with its number and text for display.
    fn for_each_instruction(
        &self,
        index: usize,
        triggers: Vec<String>,
        visit: &mut dyn FnMut(&Instruction, (usize, &str)) -> Result<()>,
    ) -> Result<()> {
        let file = &self.dockerfile.name;
        let stage = &self.dockerfile.stages[index];
        let at_from = |error: Error| error.at(file, stage.from.line);
        for trigger in triggers {
            for instruction in parse("ONBUILD", &trigger).map_err(|error| at_from(invalid!("{error}")))? {
                let text = format!("ONBUILD {}", instruction.text);
                match visit(&instruction, (1, &text)) {
                    Err(Error::Canceled) => return Err(Error::Canceled),
                    result => result.map_err(|error| at_from(invalid!("{text}: {error}")))?,
                }
            }
        }
        for (instruction, number) in stage.instructions.iter().zip(2..) {
            visit(instruction, (number, &instruction.text)).map_err(|error| error.at(file, instruction.line))?;
        }
        Ok(())
    }

    fn platform_of(&self, from: &Instruction) -> Result<Platform> {
        let text = from.flag("platform").map(|text| expand(text, from.escape, &self.args.global)).transpose()?;
        Ok(text.filter(|text| !text.is_empty()).map_or_else(|| Ok(self.platform.clone()), |it| Platform::parse(&it))?)
    }

    fn base_name(&self, index: usize) -> Result<String> {
        let stage = &self.dockerfile.stages[index];
        let name = expand(&stage.base, stage.from.escape, &self.args.global)?;
        if name.is_empty() {
            return Err(invalid!("the base name {} is empty", stage.base));
        }
        Ok(name)
    }

    /// Executes the `FROM` instruction of a stage.
    fn base(&self, progress: &Progress) -> Result<(Draft, Scope)> {
        let stage = &self.dockerfile.stages[progress.index];
        let name = self.base_name(progress.index)?;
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

        set_default_path(&mut draft.config);
        draft.imported_cache = self.imported_cache.clone();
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
        let context = self.context_id(Some(name)).filter(|_| name != "scratch");
        let name = match self.named_context(name).filter(|_| name != "scratch") {
            Some(NamedContext::Built(draft)) => return Ok(Draft::clone(draft)),
            Some(NamedContext::Image(name)) => name,
            _ => name,
        };

        // All spellings of a name must mean one image.
        let key = Reference::parse(name)
            .ok()
            .filter(|_| context.is_none())
            .map_or_else(|| name.to_owned(), |it| it.to_string());
        let entry = locked(&self.images).entry((key, platform.clone())).or_default().clone();
        let mut entry = locked(&entry);
        let draft = match (entry.as_ref(), context) {
            (Some(draft), _) => return Ok(draft.clone()),
            (None, Some(id)) => self.image_of(&self.context(&id)?)?,
            (None, None) if name == "scratch" => self.store.draft(None)?,
            (None, None) => self.pull(name, platform)?,
        };
        Ok(entry.insert(draft).clone())
    }

    fn pull(&self, name: &str, platform: &Platform) -> Result<Draft> {
        Ok(self.store.draft(Some(&self.backend_result(self.backend.image(name, platform))?))?)
    }

    /// Returns the files that `--from` names.
    fn files(&self, progress: &Progress, from: Option<&str>) -> Result<Files> {
        let Some(name) = from else { return self.context(&ContextId::Main) };
        if let Some(id) = self.context_id(from) {
            return self.context(&id);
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
        let sources = step.sources().into_iter().map(|(from, _)| self.files(progress, from));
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
        let tree = draft.tree();
        let user = draft.config.config.user.clone();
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

fn set_default_path(image: &mut ImageConfig) {
    if !image.config.env.iter().any(|variable| variable.starts_with("PATH=")) {
        image.config.env.push(DEFAULT_PATH.to_owned());
    }
}

/// Returns a key for everything that a step's result depends on, apart from the steps before it. A change in the
/// `Debug` format costs one cache miss.
fn cache_key(inputs: &impl std::fmt::Debug) -> Digest {
    Digest::of(format!("{inputs:?}").as_bytes())
}
