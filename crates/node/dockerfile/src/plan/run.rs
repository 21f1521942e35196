//! Plans `RUN` and its mounts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coracle_image::ProcessConfig;

use super::config::{command, in_shell};
use super::{Input, parse_mode};
use crate::Result;
use crate::error::invalid;
use crate::expand::Variables;

/// Where a heredoc that begins with `#!` is mounted.
const SCRIPT_PATH: &str = "/.heredoc";

/// The network of a `RUN` instruction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Network {
    /// That of containers.
    #[default]
    Default,
    /// The host's own network namespace.
    Host,
    /// Only a loopback interface.
    None,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RunStep {
    pub arguments: Vec<String>,
    pub environment: Variables,
    pub user: String,
    pub working_dir: String,
    pub mounts: Vec<MountSpec>,
    pub network: Network,
}

impl RunStep {
    /// Returns `from` and `source` of each bind mount.
    pub fn binds(&self) -> impl Iterator<Item = (Option<&str>, &str)> {
        self.mounts.iter().filter_map(|mount| match &mount.kind {
            MountKind::Bind { from, source } => Some((from.as_deref(), source.as_str())),
            _ => None,
        })
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MountSpec {
    pub kind: MountKind,
    /// Absolute. `None` for a secret that is only an environment variable.
    pub target: Option<PathBuf>,
    pub read_only: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MountKind {
    Bind { from: Option<String>, source: String },
    Cache { id: String, is_exclusive: bool, permissions: Permissions },
    Secret { id: String, variable: Option<String>, is_required: bool, permissions: Permissions },
    Tmpfs { size: Option<u64> },
    Script(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Permissions {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

pub(super) fn plan(input: &Input<'_>, config: &ProcessConfig) -> Result<RunStep> {
    let instruction = input.instruction;
    let mount = |(_, value): &(String, String)| {
        parse_mount(&input.expand(value)?, input).map_err(|error| invalid!("--mount={value}: {error}"))
    };
    let mut mounts =
        instruction.flags.iter().filter(|(name, _)| name == "mount").map(mount).collect::<Result<Vec<_>>>()?;
    let is_only_a_heredoc = match input.words().as_slice() {
        [word] => word.starts_with("<<"),
        [operator, _] => ["<<", "<<-"].contains(operator),
        _ => false,
    };
    let arguments = match instruction.heredocs.as_slice() {
        [] => command(&instruction.arguments, config),
        [script] if is_only_a_heredoc && script.content.starts_with("#!") => {
            let kind = MountKind::Script(script.content.clone());
            mounts.push(MountSpec { kind, target: Some(SCRIPT_PATH.into()), read_only: true });
            vec![SCRIPT_PATH.to_owned()]
        }
        [script] if is_only_a_heredoc => in_shell(&script.content, config),
        _ => in_shell(&instruction.with_heredocs(&instruction.arguments), config),
    };
    if arguments.is_empty() {
        return Err(invalid!("RUN requires a command"));
    }
    let network = match input.flag("network")?.as_deref() {
        None | Some("default") => Network::Default,
        Some("host") => Network::Host,
        Some("none") => Network::None,
        Some(other) => return Err(invalid!("--network={other} must be default, none or host")),
    };
    let (user, working_dir) = (config.user.clone(), input.in_working_dir(""));
    let working_dir = format!("/{}", working_dir.display());
    Ok(RunStep { arguments, environment: input.variables.clone(), user, working_dir, mounts, network })
}

/// The options of a mount that have not been used yet.
struct MountOptions(BTreeMap<String, String>);

impl MountOptions {
    /// Takes the option that has one of these names.
    fn text(&mut self, names: &[&str]) -> Option<String> {
        names.iter().find_map(|name| self.0.remove(*name))
    }

    fn parsed<T: std::str::FromStr>(&mut self, names: &[&str]) -> Result<Option<T>> {
        self.text(names).map(|text| text.parse().map_err(|_| invalid!("invalid value {text:?}"))).transpose()
    }

    fn read_only(&mut self, default: bool) -> Result<bool> {
        let writable = self.parsed::<bool>(&["rw", "readwrite"])?;
        Ok(self.parsed(&["ro", "readonly"])?.or(writable.map(|writable| !writable)).unwrap_or(default))
    }

    fn permissions(&mut self, default_mode: u32) -> Result<Permissions> {
        let mode = self.text(&["mode"]).as_deref().map_or(Ok(default_mode), parse_mode)?;
        Ok(Permissions { uid: self.parsed(&["uid"])?.unwrap_or(0), gid: self.parsed(&["gid"])?.unwrap_or(0), mode })
    }
}

fn parse_mount(text: &str, input: &Input<'_>) -> Result<MountSpec> {
    let pairs = text.split(',').filter(|it| !it.is_empty()).map(|it| it.split_once('=').unwrap_or((it, "true")));
    let mut options = MountOptions(pairs.map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned())).collect());
    let target = options.text(&["target", "dst", "destination"]);
    let mut target = target.map(|target| Path::new("/").join(input.in_working_dir(&target)));
    let (kind, read_only) = match options.text(&["type"]).as_deref().unwrap_or("bind") {
        "bind" => {
            let source = options.text(&["source", "src"]).unwrap_or_default();
            (MountKind::Bind { from: options.text(&["from"]), source }, options.read_only(true)?)
        }
        "cache" => {
            let is_exclusive = match options.text(&["sharing"]).as_deref() {
                None | Some("shared") => false,
                Some("locked" | "private") => true,
                Some(_) => return Err(invalid!("sharing must be shared, private or locked")),
            };
            let id = options.text(&["id"]).or_else(|| Some(target.as_ref()?.display().to_string())).unwrap_or_default();
            (MountKind::Cache { id, is_exclusive, permissions: options.permissions(0o755)? }, options.read_only(false)?)
        }
        "secret" => (parse_secret(&mut options, &mut target)?, true),
        "tmpfs" => (MountKind::Tmpfs { size: options.text(&["size"]).as_deref().map(parse_size).transpose()? }, false),
        other => return Err(invalid!("the type {other} is not supported: use bind, cache, secret or tmpfs")),
    };
    if let Some(name) = options.0.keys().next() {
        return Err(invalid!("the option {name} is not supported for this type"));
    }
    if target.as_ref().map_or(!matches!(kind, MountKind::Secret { .. }), |target| target.parent().is_none()) {
        return Err(invalid!("it needs a target other than /"));
    }
    Ok(MountSpec { kind, target, read_only })
}

fn parse_secret(options: &mut MountOptions, target: &mut Option<PathBuf>) -> Result<MountKind> {
    let file_name = || Some(target.as_ref()?.file_name()?.to_str()?.to_owned());
    let id = options.text(&["id", "source", "src"]).or_else(file_name).ok_or_else(|| invalid!("it needs an id"))?;
    let variable = options.text(&["env"]);
    if target.is_none() && variable.is_none() {
        *target = Some(Path::new("/run/secrets").join(id.rsplit('/').next().unwrap_or_default()));
    }
    let is_required = options.parsed(&["required"])?.unwrap_or(false);
    Ok(MountKind::Secret { id, variable, is_required, permissions: options.permissions(0o400)? })
}

fn parse_size(text: &str) -> Result<u64> {
    let lower = text.to_ascii_lowercase();
    let digits = lower.trim_end_matches(char::is_alphabetic);
    let unit = lower[digits.len()..].trim_end_matches('b').trim_end_matches('i');
    let power = ["", "k", "m", "g", "t"].iter().position(|known| *known == unit);
    let size = power.and_then(|power| digits.parse::<u64>().ok()?.checked_mul(1 << (10 * power)));
    size.ok_or_else(|| invalid!("{text:?} is not a size such as 64m"))
}
