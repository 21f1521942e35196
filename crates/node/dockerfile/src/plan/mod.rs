//! Expands an instruction, applies it to the image configuration and returns what must be done to the files.

mod config;
mod copy;
mod mode;
mod mount;
mod run;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

pub(crate) use copy::{CopyStep, Source};
use coracle_image::{ImageConfig, Platform};
use coracle_tasks::locked;
pub(crate) use mode::Mode;
pub use mount::Permissions;
pub(crate) use mount::{MountKind, MountSpec};
pub use run::Network;
pub(crate) use run::RunStep;

use crate::Result;
use crate::error::invalid;
use crate::expand::{Budget, Variables, expand, split_words};
use crate::parse::{Instruction, boolean, parse};
use crate::pattern::clean;

/// The instructions that `commit --change` accepts.
const CHANGEABLE: [&str; 11] = [
    "CMD",
    "ENTRYPOINT",
    "ENV",
    "EXPOSE",
    "HEALTHCHECK",
    "LABEL",
    "ONBUILD",
    "STOPSIGNAL",
    "USER",
    "VOLUME",
    "WORKDIR",
];
/// Build arguments that `RUN` gets without an `ARG`, in upper or lower case. They are not part of cache keys.
const PROXY_ARGS: [&str; 5] = ["HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "NO_PROXY", "ALL_PROXY"];
/// The build argument that sets the time of the image.
const SOURCE_DATE_ARG: &str = "SOURCE_DATE_EPOCH";

/// What an instruction does to the files.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    None,
    /// Create this directory, relative to the root.
    CreateDir(PathBuf),
    Copy(CopyStep),
    Run(RunStep),
}

impl Step {
    /// Returns the stage or image that a copy, or each mount that has one, reads, with the paths in it. `None` stands for
    /// the build context.
    pub fn sources(&self) -> Vec<(Option<&str>, Vec<&str>)> {
        match self {
            Self::None | Self::CreateDir(_) => Vec::new(),
            Self::Copy(step) => {
                let paths = step.sources.iter().filter_map(|source| match source {
                    Source::Path(path) => Some(path.as_str()),
                    _ => None,
                });
                vec![(step.from.as_deref(), paths.collect())]
            }
            Self::Run(step) => {
                step.mounts.iter().filter_map(MountSpec::input).map(|(from, path)| (from, vec![path])).collect()
            }
        }
    }
}

/// The build arguments of a whole build.
#[derive(Debug, Default)]
pub(crate) struct BuildArgs {
    given: Variables,
    /// Those declared before the first `FROM`, and those that describe the platform.
    pub global: Variables,
    declared: Mutex<BTreeSet<String>>,
    budget: Budget,
}

impl BuildArgs {
    pub fn new(given: Variables, target: &Platform, target_stage: &str) -> Self {
        let mut global = Variables::from([("TARGETSTAGE".to_owned(), target_stage.to_owned())]);
        for (prefix, platform) in [("BUILD", &Platform::native()), ("TARGET", target)] {
            let full = platform.to_string();
            let Platform { os, architecture, variant } = platform;
            let none = String::new();
            let values =
                [("PLATFORM", &full), ("OS", os), ("OSVERSION", &none), ("ARCH", architecture), ("VARIANT", variant)];
            global.extend(values.map(|(name, value)| (format!("{prefix}{name}"), value.clone())));
        }
        for (name, value) in &mut global {
            if let Some(given) = given.get(name) {
                value.clone_from(given);
            }
        }
        Self { given, global, ..Self::default() }
    }

    /// Allows the instructions to be expanded a second time.
    pub fn renew_budget(&mut self) {
        self.budget = Budget::default();
    }

    /// Returns an argument that configures the builder itself, unless it is empty.
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.given.get(name).or(self.global.get(name)).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub fn source_date(&self) -> Result<Option<jiff::Timestamp>> {
        let parse = |text: &str| {
            let time = text.parse().ok().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
            time.ok_or_else(|| invalid!("{SOURCE_DATE_ARG}={text} is not a number of seconds since 1970"))
        };
        self.setting(SOURCE_DATE_ARG).map(parse).transpose()
    }

    /// Applies an `ARG` instruction that precedes the first stage.
    pub fn declare_global(&mut self, instruction: &Instruction) -> Result<()> {
        let values = self.declare(instruction, self.global.clone())?;
        self.global.extend(values);
        Ok(())
    }

    /// Returns the values of the arguments that an `ARG` instruction declares.
    fn declare(&self, instruction: &Instruction, mut variables: Variables) -> Result<Variables> {
        let mut values = Variables::new();
        for word in split_words(&instruction.arguments, instruction.escape) {
            let (name, default) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
            if name.is_empty() {
                return Err(invalid!("ARG names cannot be blank: write NAME=VALUE without spaces"));
            }
            let value = match (self.given.get(name), default) {
                (Some(value), _) => Some(value.clone()),
                (None, Some(default)) => Some(self.budget.spend(expand(default, instruction.escape, &variables)?)?),
                (None, None) => self.global.get(name).cloned(),
            };
            locked(&self.declared).insert(name.to_owned());
            if let Some(value) = value {
                variables.insert(name.to_owned(), value.clone());
                values.insert(name.to_owned(), value);
            }
        }
        Ok(values)
    }

    pub fn proxies(&self) -> impl Iterator<Item = (&String, &String)> {
        self.given.iter().filter(|(name, _)| is_proxy_arg(name))
    }

    /// Returns the given arguments that no `ARG` instruction has declared.
    pub fn unused(&self) -> Vec<&str> {
        self.given
            .keys()
            .filter(|name| !locked(&self.declared).contains(*name) && !self.global.contains_key(*name))
            .filter(|name| !is_proxy_arg(name) && !name.starts_with("BUILDKIT_") && *name != SOURCE_DATE_ARG)
            .map(String::as_str)
            .collect()
    }
}

fn is_proxy_arg(name: &str) -> bool {
    PROXY_ARGS.contains(&name.to_ascii_uppercase().as_str())
}

/// The state of a stage that is not part of its image.
#[derive(Debug, Clone, Default)]
pub(crate) struct Scope {
    /// The arguments that no later `ENV` has replaced.
    args: Variables,
    /// Whether `CMD` was set in this stage. An inherited one is reset by `ENTRYPOINT`.
    has_cmd: bool,
}

impl Scope {
    /// Returns the scope of a stage that is based on this one, whose environment it starts with.
    pub fn inherit(&self, image: &ImageConfig) -> Self {
        let mut args = self.args.clone();
        args.retain(|name, _| !environment(image).any(|(other, _)| other == *name));
        Self { args, has_cmd: false }
    }

    pub fn plan(&mut self, instruction: &Instruction, image: &mut ImageConfig, args: &BuildArgs) -> Result<Step> {
        let variables: Variables = environment(image).chain(self.args.clone()).collect();
        let input = Input {
            instruction,
            variables: &variables,
            working_dir: image.config.working_dir.clone(),
            budget: args.budget.clone(),
        };
        match instruction.keyword {
            "RUN" => return run::plan(&input, &image.config).map(Step::Run),
            "COPY" | "ADD" => return copy::plan(&input).map(Step::Copy),
            "WORKDIR" => {
                let path = input.in_working_dir(&input.expand(&instruction.arguments)?);
                image.config.working_dir = format!("/{}", path.display());
                return Ok(Step::CreateDir(path));
            }
            "ARG" => self.args.extend(args.declare(instruction, variables.clone())?),
            "ENV" => {
                for (name, value) in config::pairs(&input)? {
                    self.args.remove(&name);
                    config::set_variable(&mut image.config.env, &name, &value);
                }
            }
            "ENTRYPOINT" if !self.has_cmd => {
                config::apply(&input, image)?;
                image.config.cmd.clear();
            }
            keyword => {
                config::apply(&input, image)?;
                self.has_cmd |= keyword == "CMD";
            }
        }
        Ok(Step::None)
    }
}

fn environment(image: &ImageConfig) -> impl Iterator<Item = (String, String)> {
    let pairs = image.config.env.iter().filter_map(|variable| variable.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned()))
}

/// An instruction with what its arguments depend on.
struct Input<'a> {
    instruction: &'a Instruction,
    variables: &'a Variables,
    working_dir: String,
    budget: Budget,
}

impl Input<'_> {
    fn expand(&self, text: &str) -> Result<String> {
        self.budget.spend(expand(text, self.instruction.escape, self.variables)?)
    }

    /// Returns the expanded value of a flag, unless it is absent or empty.
    fn flag(&self, name: &str) -> Result<Option<String>> {
        let value = self.instruction.flag(name).map(|value| self.expand(value)).transpose()?;
        Ok(value.filter(|value| !value.is_empty()))
    }

    fn boolean_flag(&self, name: &str) -> Result<Option<bool>> {
        self.flag(name)?.map(|value| boolean(&value).map_err(|error| invalid!("--{name}: {error}"))).transpose()
    }

    /// Returns the expanded values of a flag that may be repeated.
    fn flag_values(&self, name: &str) -> Result<Vec<String>> {
        self.instruction.flag_values(name).map(|value| self.expand(value)).collect()
    }

    fn words(&self) -> Vec<&str> {
        split_words(&self.instruction.arguments, self.instruction.escape)
    }

    /// Returns a path of the image, relative to its root.
    fn in_working_dir(&self, path: &str) -> PathBuf {
        clean(&Path::new(&self.working_dir).join(path))
    }
}

/// Applies instructions that change only the configuration, as `commit --change` does.
pub fn apply_changes(image: &mut ImageConfig, changes: &[String]) -> Result<()> {
    let mut scope = Scope::default();
    let args = BuildArgs::default();
    for instruction in parse("--change", &changes.join("\n"))? {
        if !CHANGEABLE.contains(&instruction.keyword) {
            return Err(invalid!("{} is not a valid change command", instruction.keyword));
        }
        scope.plan(&instruction, image, &args).map_err(|error| error.at("--change", instruction.line))?;
    }
    Ok(())
}

/// Fails unless `platform`, such as `linux/amd64`, has the architecture of this machine.
pub fn check_platform(platform: &str) -> Result<()> {
    if Platform::parse(platform).is_ok_and(|platform| platform.is_native()) {
        return Ok(());
    }
    Err(invalid!("the platform {platform} is not supported: this machine is {}", Platform::native()))
}
