//! Resolves the inputs of a build before its first step: each image, and one version of each context.
//!
//! Sources may depend on a base's variables and triggers, so all stages are planned once on configurations alone.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use coracle_image::{ImageConfig, InlineCache, Platform};
use coracle_tasks::locked;

use super::files::Files;
use super::{Builder, Event, NamedContext, set_default_path};
use crate::error::invalid;
use crate::pattern::clean;
use crate::plan::{Scope, Step};
use crate::{Error, Result};

/// Identifies a context that consists of files.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ContextId {
    Main,
    Dir(PathBuf),
    Client(String),
}

struct Survey<'a> {
    builder: &'a Builder<'a>,
    /// The state at the end of each stage, or `None` if it has failed.
    stages: Vec<OnceLock<Option<(ImageConfig, Scope)>>>,
    sources: Mutex<BTreeMap<ContextId, BTreeSet<String>>>,
}

impl Builder<'_> {
    /// Fills `images`, `contexts` and `imported_cache` with all that the stage `target` needs.
    pub(super) fn resolve_inputs(&mut self, target: usize) -> Result<()> {
        let stages = self.stages.iter().map(|_| OnceLock::new()).collect();
        let survey = Survey { builder: self, stages, sources: Mutex::default() };
        self.in_parallel(target, &|index| survey.stage(index).map(drop))?;
        if self.options.platform.is_some() {
            self.check_base_platform(target)?;
        }

        let sources = std::mem::take(&mut *locked(&survey.sources));
        for (id, sources) in sources {
            let files = self.read_context(&id, covering_paths(&sources))?;
            self.contexts.insert(id, files);
        }
        self.imported_cache = self.import_cache()?;
        self.args.renew_budget();
        Ok(())
    }

    /// Returns the context that `--from` names, or `None` for a stage or an image.
    pub(super) fn context_id(&self, from: Option<&str>) -> Option<ContextId> {
        let Some(name) = from else { return Some(ContextId::Main) };
        match self.named_context(name)? {
            NamedContext::Dir(dir) => Some(ContextId::Dir(dir.clone())),
            NamedContext::Client(name) => Some(ContextId::Client(name.clone())),
            NamedContext::Image(_) | NamedContext::Built(_) => None,
        }
    }

    /// Returns the files of a context, which are none if no step reads it.
    pub(super) fn context(&self, id: &ContextId) -> Result<Files> {
        self.contexts.get(id).cloned().map_or_else(|| Files::context(None, None), Ok)
    }

    /// Fails if a stage descends from an image of the wrong platform, because the result would get a false label.
    fn check_base_platform(&self, index: usize) -> Result<()> {
        let stage = &self.dockerfile.stages[index];
        let name = match stage.name.as_ref().filter(|name| self.named_context(name).is_some()) {
            Some(replaced) => replaced.clone(),
            None => self.base_name(index)?,
        };
        if let Some(parent) = self.dockerfile.find_stage(&name, index) {
            return self.check_base_platform(parent);
        }
        if name == "scratch" || !matches!(self.named_context(&name), None | Some(NamedContext::Image(_))) {
            return Ok(());
        }

        let platform = self.platform_of(&stage.from)?;
        match platform.mismatch(&name, &self.image(&name, &platform)?.config) {
            Some(reason) => Err(invalid!("the base {reason}").at(&self.dockerfile.name, stage.from.line)),
            None => Ok(()),
        }
    }

    fn read_context(&self, id: &ContextId, paths: Vec<String>) -> Result<Files> {
        let ignore_file = self.options.ignore_file.as_deref();
        let local = match (id, &self.options.client_context) {
            (ContextId::Main, Some(name)) => return self.client_files(name, ignore_file, paths),
            (ContextId::Client(name), _) => return self.client_files(name, None, paths),
            (ContextId::Main, None) => Files::context(self.options.context.as_deref(), ignore_file)?,
            (ContextId::Dir(dir), _) => Files::context(Some(dir), None)?,
        };
        local.snapshot(self.store, &paths, self.options.no_cache, &|| self.check_canceled())
    }

    /// An image that is missing is no error, as in the first build of a pipeline.
    fn import_cache(&self) -> Result<InlineCache> {
        let mut cache = InlineCache::default();
        for name in self.options.cache_from.iter().filter(|_| !self.options.no_cache) {
            let warn = |reason: &str| {
                self.backend.report(Event::Warning(&format!("no cache is imported from {name}: {reason}")))
            };
            match self.pull(name, &self.platform) {
                Ok(image) if image.config.inline_cache.is_empty() => {
                    warn("Coracle has not built it with --cache-to type=inline")
                }
                Ok(image) => cache.import(&image),
                Err(Error::Canceled) => return Err(Error::Canceled),
                Err(error) => warn(&error.to_string()),
            }
        }
        Ok(cache)
    }
}

impl Survey<'_> {
    fn stage(&self, index: usize) -> Result<(ImageConfig, Scope)> {
        let plan = || self.plan_stage(index).map_err(|error| self.builder.fail(error)).ok();
        self.stages[index].get_or_init(plan).clone().ok_or(Error::Canceled)
    }

    fn plan_stage(&self, index: usize) -> Result<(ImageConfig, Scope)> {
        let builder = self.builder;
        let stage = &builder.dockerfile.stages[index];
        let at_from = |error: Error| error.at(&builder.dockerfile.name, stage.from.line);
        let platform = builder.platform_of(&stage.from).map_err(at_from)?;
        if let Some(name) = stage.name.as_ref().filter(|name| builder.named_context(name).is_some()) {
            return self.image(name, &platform).map_err(at_from);
        }

        let name = builder.base_name(index).map_err(at_from)?;
        let (mut config, scope) = match builder.dockerfile.find_stage(&name, index) {
            Some(parent) => self.stage(parent)?,
            None => self.image(&name, &platform).map_err(at_from)?,
        };
        let mut scope = scope.inherit(&config);
        set_default_path(&mut config);

        builder.for_each_instruction(index, std::mem::take(&mut config.config.on_build), &mut |instruction, _| {
            self.add_sources(index, &scope.plan(instruction, &mut config, &builder.args)?)
        })?;
        Ok((config, scope))
    }

    fn image(&self, name: &str, platform: &Platform) -> Result<(ImageConfig, Scope)> {
        let Some(id) = self.builder.context_id(Some(name)) else {
            return Ok((self.builder.image(name, platform)?.config, Scope::default()));
        };
        locked(&self.sources).entry(id).or_default().insert(".".to_owned());
        Ok(Default::default())
    }

    fn add_sources(&self, stage: usize, step: &Step) -> Result<()> {
        for (from, paths) in step.sources() {
            match (self.builder.context_id(from), from) {
                (Some(id), _) if !paths.is_empty() => {
                    locked(&self.sources).entry(id).or_default().extend(paths.into_iter().map(str::to_owned));
                }
                (None, Some(name)) => match self.builder.dockerfile.find_source(name, stage)? {
                    Some(index) => drop(self.stage(index)?),
                    None => drop(self.image(name, &self.builder.platform)?),
                },
                _ => {}
            }
        }
        Ok(())
    }
}

/// Returns patterns that match at least `sources`, or none for the whole context.
fn covering_paths(sources: &BTreeSet<String>) -> Vec<String> {
    let mut paths = BTreeSet::new();
    for source in sources {
        let mut names = Vec::new();
        for name in clean(Path::new(source)).iter().filter_map(|name| name.to_str()) {
            // With `--parents`, this matches at any depth.
            if name.contains("**") {
                paths.insert(names.join("/"));
            }
            names.push(covering_name(name));
        }
        paths.insert(names.join("/"));
    }
    if paths.contains("") { Vec::new() } else { paths.into_iter().collect() }
}

/// Puts `*` in the place of all that a client could read as another pattern than the builder does.
fn covering_name(name: &str) -> String {
    let plain = name.split(['[', '\\', '!']).next().and_then(|start| start.split("**").next());
    match plain.filter(|start| !start.starts_with(char::is_whitespace)).map_or("", str::trim_end) {
        whole if whole == name => name.to_owned(),
        start => format!("{}*", start.trim_end_matches('*')),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn asks_for_no_less_than_the_sources() {
        for (source, expected) in [
            ("./a/", "a z"),
            ("../b*.json", "b*.json z"),
            ("c/[id].js", "c/* z"),
            ("yarn.loc[k]", "yarn.loc* z"),
            ("a*[b]/c ", "a*/c* z"),
            ("d/./e/**/f", "d/e d/e/*/f z"),
            ("!a", "* z"),
            (".", ""),
            ("/", ""),
            ("**/a", ""),
        ] {
            assert_eq!(covering_paths(&[source, "z"].map(str::to_owned).into()).join(" "), expected, "{source}");
        }
    }
}
