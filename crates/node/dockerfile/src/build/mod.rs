//! Executes the steps of a Dockerfile. A stage is built when another first needs it, so unused stages are skipped.

mod copy;
mod files;
mod owner;
mod run;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use coracle_image::{Digest, Draft, History, ImageRecord, ImageStore, Reference};
use files::Files;
pub use run::{Command, Mount, MountSource};

use crate::error::invalid;
use crate::expand::expand;
use crate::parse::{Instruction, parse};
use crate::plan::{BuildArgs, Scope, Step};
use crate::{Dockerfile, Error, Result, check_platform};

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The result of a [`Backend`]'s operation, whose errors the build only displays.
pub type BackendResult<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// What a build needs from outside the image store.
pub trait Backend {
    /// Returns an image of the store, after pulling it if necessary.
    fn image(&mut self, name: &str) -> BackendResult<ImageRecord>;
    /// Downloads the source of an `ADD` and verifies it.
    fn download(&mut self, url: &str, checksum: Option<&Digest>, file: File) -> BackendResult<()>;
    /// Runs a command in a container and returns its exit code.
    fn run(&mut self, command: Command) -> BackendResult<i32>;
    /// Returns the paths that [`Self::run`] creates as mount points in every container.
    fn mount_points(&self) -> Vec<PathBuf>;
    /// Shows progress to the user.
    fn report(&mut self, event: Event<'_>);
}

/// The progress of a build.
#[derive(Debug, Clone, Copy)]
pub enum Event<'a> {
    /// An instruction starts. `stage` is empty if the Dockerfile has only one.
    Started {
        /// The name of the instruction's stage.
        stage: &'a str,
        /// Its position in the stage, where `FROM` is 1.
        number: usize,
        /// The number of instructions in the stage.
        total: usize,
        /// The instruction, for display.
        text: &'a str,
    },
    /// The instruction's result was in the cache.
    Cached,
    /// A problem that does not stop the build.
    Warning(&'a str),
}

/// The input of a build, apart from the Dockerfile.
#[derive(Default)]
pub struct Options {
    /// The directory that `COPY` reads; `None` for an empty one.
    pub context: Option<PathBuf>,
    /// Replaces the context's `.dockerignore`, if it exists.
    pub ignore_file: Option<PathBuf>,
    /// The stage to build instead of the last.
    pub target: Option<String>,
    /// Values for `ARG` instructions, which override their defaults.
    pub build_args: BTreeMap<String, String>,
    /// Added to the image's labels.
    pub labels: BTreeMap<String, String>,
    /// The content of each secret, by ID.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// The names to give the image.
    pub tags: Vec<Reference>,
    /// Executes every step, and replaces its result in the cache.
    pub no_cache: bool,
}

/// Builds an image and adds it to the store. A build that fails adds nothing but cache entries. Blocks.
pub fn build(
    store: &ImageStore,
    dockerfile: &Dockerfile,
    options: &Options,
    backend: &mut dyn Backend,
) -> Result<ImageRecord> {
    let target = match &options.target {
        Some(name) => {
            dockerfile.find_stage(name).ok_or_else(|| invalid!("target stage {name:?} could not be found"))?
        }
        None => dockerfile.stages.len() - 1,
    };
    let mut args = BuildArgs::new(options.build_args.clone(), coracle_host::info::architecture());
    for instruction in &dockerfile.global_args {
        args.declare_global(instruction).map_err(|error| error.at(&dockerfile.name, instruction.line))?;
    }
    let context = Files::context(options.context.as_deref(), options.ignore_file.as_deref())?;
    let mut builder = Builder {
        store,
        dockerfile,
        options,
        backend,
        args,
        context,
        stages: BTreeMap::new(),
        images: BTreeMap::new(),
    };
    let (mut draft, _) = builder.stage(target)?;
    draft.config.config.labels.extend(options.labels.clone());
    let unused = builder.args.unused().join(", ");
    if !unused.is_empty() {
        builder.backend.report(Event::Warning(&format!("no ARG instruction uses the build arguments {unused}")));
    }
    Ok(draft.finish(&options.tags)?)
}

struct Builder<'a> {
    store: &'a ImageStore,
    dockerfile: &'a Dockerfile,
    options: &'a Options,
    backend: &'a mut dyn Backend,
    args: BuildArgs,
    context: Files,
    /// The finished stages, by index.
    stages: BTreeMap<usize, (Draft, Scope)>,
    /// The images in use, by name.
    images: BTreeMap<String, Draft>,
}

impl Builder<'_> {
    fn stage(&mut self, index: usize) -> Result<(Draft, Scope)> {
        if let Some(finished) = self.stages.get(&index) {
            return Ok(finished.clone());
        }
        let Dockerfile { name: file, stages, .. } = self.dockerfile;
        let stage = &stages[index];
        let name = stage.name.clone().or((stages.len() > 1).then(|| format!("stage-{index}"))).unwrap_or_default();
        let total = stage.instructions.len() + 1;
        let started = |number, text| Event::Started { stage: &name, number, total, text };

        let at_from = |error: Error| error.at(file, stage.from.line);
        let (mut draft, mut scope) = self.base(index, started(1, &stage.from.text)).map_err(at_from)?;
        for trigger in std::mem::take(&mut draft.config.config.on_build) {
            for instruction in parse("ONBUILD", &trigger).map_err(|error| at_from(invalid!("{error}")))? {
                let text = format!("ONBUILD {}", instruction.text);
                let event = Event::Started { stage: &name, number: 1, total, text: &text };
                let result = self.execute(index, &instruction, &mut draft, &mut scope, event);
                result.map_err(|error| at_from(invalid!("{text}: {error}")))?;
            }
        }
        for (instruction, number) in stage.instructions.iter().zip(2..) {
            let result = self.execute(index, instruction, &mut draft, &mut scope, started(number, &instruction.text));
            result.map_err(|error| error.at(file, instruction.line))?;
        }
        self.stages.insert(index, (draft.clone(), scope.clone()));
        Ok((draft, scope))
    }

    /// Executes the `FROM` instruction of a stage.
    fn base(&mut self, index: usize, started: Event<'_>) -> Result<(Draft, Scope)> {
        let stage = &self.dockerfile.stages[index];
        let expand = |text: &str| expand(text, stage.from.escape, &self.args.global);
        if let Some(platform) = stage.from.flag("platform").map(expand).transpose()?.filter(|it| !it.is_empty()) {
            check_platform(&platform)?;
        }
        let name = expand(&stage.base)?;
        if name.is_empty() {
            return Err(invalid!("the base name {} is empty", stage.base));
        }
        let parent = self.dockerfile.find_stage(&name).filter(|parent| *parent < index);
        let parent = parent.map(|parent| self.stage(parent)).transpose()?;
        self.backend.report(started);
        let (mut draft, scope) = match parent {
            Some((draft, scope)) => (draft, scope.inherit()),
            None => (self.image(&name)?, Scope::default()),
        };
        let environment = &mut draft.config.config.env;
        if !environment.iter().any(|variable| variable.starts_with("PATH=")) {
            environment.push(DEFAULT_PATH.to_owned());
        }
        Ok((draft, scope))
    }

    fn image(&mut self, name: &str) -> Result<Draft> {
        if let Some(draft) = self.images.get(name) {
            return Ok(draft.clone());
        }
        let record = (name != "scratch").then(|| self.backend.image(name)).transpose().map_err(Error::Backend)?;
        let draft = self.store.draft(record.as_ref())?;
        self.images.insert(name.to_owned(), draft.clone());
        Ok(draft)
    }

    /// Returns the files that `--from` names in the stage `current`.
    fn files(&mut self, current: usize, from: Option<&str>) -> Result<Files> {
        let Some(name) = from else { return Ok(self.context.clone()) };
        let draft = match name.parse().ok().or_else(|| self.dockerfile.find_stage(name)) {
            Some(index) if index < current => self.stage(index)?.0,
            Some(_) => return Err(invalid!("the stage {name} must be defined before this one")),
            None => self.image(name)?,
        };
        Ok(Files::image(name, &draft))
    }

    fn execute(
        &mut self,
        stage: usize,
        instruction: &Instruction,
        draft: &mut Draft,
        scope: &mut Scope,
        started: Event<'_>,
    ) -> Result<()> {
        let step = scope.plan(instruction, &mut draft.config, &mut self.args)?;
        let history = History { created_by: instruction.text.clone(), ..History::default() };
        // Other stages first, so that their progress is not reported as part of this step.
        let sources = step.sources().into_iter().map(|from| self.files(stage, from)).collect::<Result<Vec<_>>>()?;
        self.backend.report(started);
        match &step {
            Step::None => draft.config.history.push(History { empty_layer: true, ..history }),
            Step::CreateDir(path) => self.create_dir(path, draft, history)?,
            Step::Copy(step) => self.copy(step, &sources[0], draft, history)?,
            Step::Run(step) => self.run(step, &sources, draft, history)?,
        }
        Ok(())
    }

    /// Adds the result of an earlier step with the same key, if there is one.
    fn use_cache(&mut self, draft: &mut Draft, history: &History, key: &Digest) -> Result<bool> {
        let is_cached = !self.options.no_cache && draft.add_cached(history, key)?;
        if is_cached {
            self.backend.report(Event::Cached);
        }
        Ok(is_cached)
    }

    fn create_dir(&mut self, path: &Path, draft: &mut Draft, history: History) -> Result<()> {
        let (tree, user) = (draft.tree(), draft.config.config.user.clone());
        let (path, key) = (tree.resolve(path)?, cache_key(&("WORKDIR", path, &user)));
        if path.as_os_str().is_empty() || tree.get(&path)?.is_some_and(|node| node.is_dir()) {
            draft.config.history.push(History { empty_layer: true, ..history });
        } else if !self.use_cache(draft, &history, &key)? {
            let owner = Some(user.as_str()).filter(|user| !user.is_empty()).map(|user| owner::resolve(&tree, user));
            let owner = owner.transpose()?;
            draft.add_layer(history, |writer| {
                copy::Destination::new(writer, &tree, owner, None).create_dirs(&path).map(|()| Some(key))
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
