//! The configuration file of `up`, `init` and `join`. Its keys become flags before the command line is parsed, so both have
//! one definition and one validation.
//!
//! The command line wins over a file of kubeadm, and that over Coracle's own file.

mod file;
pub mod internals;
pub mod keys;
mod kubeadm;
mod last_start;
mod merge;
pub mod paths;
pub mod registries;
mod repeated;
pub mod restored;
pub mod schema;
pub mod show;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_bootstrap::{DataDir, RunningFlags, Setting, Source};
use coracle_http_client::url::hide_userinfo;

pub use self::keys::Kind;
pub use self::kubeadm::command_line::strip_from_reset;
pub use self::merge::resolve;
pub use self::repeated::check_keeps_protections;
use crate::flags::agent_kubelet::name_of;
use crate::settings::{Declare as _, Lifetime, Repeater, Settings, Stored, protections};

const DEFAULT_FILE: &str = "/etc/coracle/config.yaml";
const VARIABLE: &str = "CORACLE_CONFIG";
/// The keys whose values are never shown or stored.
pub const SECRETS: [&str; 4] = ["token", "discovery-token", "tls-bootstrap-token", "certificate-key"];
const MASK: &str = "<hidden>";

static CURRENT: OnceLock<Resolved> = OnceLock::new();
/// Replaces [`CURRENT`] once `--from` has added the settings of a backup.
static RESTORED: OnceLock<Resolved> = OnceLock::new();

#[derive(Debug, Args)]
pub struct ConfigFlags {
    /// Configuration file with a key for each flag, or for `init` and `join` a file of kubeadm; empty for none. Flags
    /// override it [default: $CORACLE_CONFIG, or /etc/coracle/config.yaml if it exists; ~/.config/coracle/config.yaml for
    /// users other than root].
    #[arg(id = "config", long = "config", value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    #[arg(lifetime = Lifetime::Run)]
    _config: Option<String>,
    /// Checks the settings and the host, prints the settings and changes nothing.
    #[arg(long, lifetime = Lifetime::Run)]
    pub dry_run: bool,
}

/// Which of Coracle's own files is read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// The usual place, which need not exist.
    Default(PathBuf),
    /// A file that the user named.
    Chosen(PathBuf),
    /// No file.
    None,
}

impl Location {
    /// Returns the location that applies without `--config`.
    pub fn from_environment() -> Self {
        match std::env::var_os(VARIABLE) {
            Some(path) => Self::chosen(Path::new(&path)),
            // Unit tests must not depend on the machine's file.
            None if cfg!(test) => Self::None,
            None if coracle_instance::is_root() && !coracle_rootless::is_inside() => Self::Default(DEFAULT_FILE.into()),
            None => std::env::var_os("HOME")
                .map_or(Self::None, |home| Self::Default(Path::new(&home).join(".config/coracle/config.yaml"))),
        }
    }

    fn chosen(path: &Path) -> Self {
        // Only an empty path cannot be made absolute, unless the working directory is gone.
        match std::path::absolute(path) {
            _ if path.as_os_str().is_empty() => Self::None,
            absolute => Self::Chosen(absolute.unwrap_or_else(|_| path.to_owned())),
        }
    }

    /// Returns the file's text, or `None` if no file applies.
    fn read(&self) -> Result<Option<String>> {
        match self {
            Self::Default(path) => file::read(path),
            Self::Chosen(path) => file::read(path)?
                .map(Some)
                .with_context(|| format!("there is no configuration file {}", path.display())),
            Self::None => Ok(None),
        }
    }

    fn path(&self) -> Option<&Path> {
        match self {
            Self::Default(path) | Self::Chosen(path) => Some(path),
            Self::None => None,
        }
    }
}

/// A command line, merged with its files.
#[derive(Debug, Clone)]
pub struct Resolved {
    /// The command to run. A file can turn `join` into that of a control plane.
    pub kind: Kind,
    /// The arguments for clap.
    pub arguments: Vec<String>,
    /// What was given but has no effect.
    pub warnings: Vec<String>,
    /// The files that were read.
    pub files: Vec<PathBuf>,
    settings: Vec<Setting>,
    /// The keys of the settings that come from the last start.
    kept: Vec<String>,
    /// The keys of the settings that `flags.json` keeps, and that have the same value as in the last start.
    unchanged: Vec<String>,
    /// The keys of the protections that the command line ends with an empty value.
    ended: Vec<String>,
    /// Those of them that a file has which each start reads.
    ended_in_file: Vec<String>,
    location: Location,
    file_hash: String,
    /// Whether the file of `up` or `init` says how to join another cluster.
    describes_join: bool,
}

impl Resolved {
    /// Makes this the configuration of the process.
    pub fn install(self) {
        // The command line is resolved once.
        let _ = CURRENT.set(self);
    }

    /// Returns the settings without their secrets.
    pub fn record(&self) -> RunningFlags {
        let mut settings = self.settings.clone();
        for setting in &mut settings {
            setting.values = setting.values.iter().map(|value| without_secrets(&setting.key, value)).collect();
        }
        RunningFlags {
            pid: std::process::id(),
            command: self.kind.name().to_owned(),
            file: self.location.path().map(Path::to_owned),
            file_hash: self.file_hash.clone(),
            settings,
            kept: self.kept.clone(),
            ..RunningFlags::default()
        }
    }

    fn is_from_file(&self, key: &str) -> bool {
        self.settings.iter().any(|setting| setting.key == key && matches!(setting.source, Source::File(_)))
    }

    fn for_later_starts(&self, mut flags: Vec<String>, repeater: Repeater) -> Vec<String> {
        let keys = keys::Keys::of(self.kind);
        let is_repeated = |key: &str| keys.declaration(key).lifetime.is_repeated_by(repeater);
        flags.retain(|flag| is_repeated(name_of(flag)) && !self.is_from_file(name_of(flag)));

        // `--demo=false` has left no trace in the parsed flags.
        for setting in self.settings.iter().filter(|it| it.source == Source::CommandLine && it.values == ["false"]) {
            if keys.is_switch(&setting.key) && is_repeated(&setting.key) {
                flags.push(format!("--{}=false", setting.key));
            }
        }
        flags.extend(self.ended_in_file.iter().map(|key| format!("--{key}=")));
        match &self.location {
            Location::Default(_) => {}
            chosen => flags.push(format!("--config={}", chosen.path().unwrap_or(Path::new("")).display())),
        }
        flags
    }
}

fn current() -> Option<&'static Resolved> {
    RESTORED.get().or(CURRENT.get())
}

/// Turns the parsed flags into those of a service or a restart, which reads Coracle's own file again.
pub fn for_later_starts(flags: Vec<String>, repeater: Repeater) -> Vec<String> {
    match current() {
        Some(current) => current.for_later_starts(flags, repeater),
        None => flags,
    }
}

/// Returns whether the value of a key comes from a file that is read at each start.
pub fn is_from_file(key: &str) -> bool {
    current().is_some_and(|current| current.is_from_file(key))
}

/// Returns whether a start that omits a setting has the value of the last start.
pub fn is_kept(key: &str) -> bool {
    current().is_some_and(|current| {
        matches!(keys::Keys::of(current.kind).declaration(key).lifetime, Lifetime::Kept(_) | Lifetime::Fixed(_))
    })
}

/// Returns whether the configuration file of a running process is as it was at the start.
pub fn has_same_file(running: &RunningFlags) -> bool {
    let is_same = |path| file::read(path).is_ok_and(|text| file::hash(text.as_deref()) == running.file_hash);
    running.file.as_deref().is_none_or(is_same)
}

/// Returns whether this start's own command line has a flag.
pub fn is_on_command_line(key: &str) -> bool {
    current().is_some_and(|current| {
        let is_flag = current.settings.iter().any(|it| it.key == key && it.source == Source::CommandLine);
        is_flag && !current.kept.iter().any(|kept| kept == key)
    })
}

/// Returns whether a setting that `flags.json` keeps is as in the last start, or absent from both.
pub fn is_unchanged(key: &str) -> bool {
    current().is_some_and(|current| current.unchanged.iter().any(|it| it == key))
}

/// Returns the settings of this process, given the flags that stand for its `--kubelet-config`.
pub fn settings_with(kubelet_flags: &[String], stored: &Stored) -> Settings {
    Settings::resolve(&current().map(Resolved::record).unwrap_or_default(), kubelet_flags, stored)
}

/// Returns the files that this process has read.
pub fn files() -> &'static [PathBuf] {
    current().map_or(&[], |current| &current.files)
}

/// Returns the flags of a process without their secrets, given its command line and its record.
fn all_flags(command_line: &[String], record: Option<RunningFlags>) -> Vec<(String, String)> {
    let mut record = record.unwrap_or_default();
    record.settings.retain(|setting| setting.source != Source::CommandLine);
    let mut flags = [record.pairs(), crate::flags::upstream::given(command_line)].concat();
    for (name, value) in &mut flags {
        *value = without_secrets(name, value);
    }
    flags
}

/// Returns the value of a key as it may be shown or stored.
fn without_secrets(key: &str, value: &str) -> String {
    if SECRETS.contains(&key) { MASK.to_owned() } else { hide_userinfo(value) }
}

/// Returns the flags of this process without their secrets, for `/flagz`.
pub fn own_flags() -> Vec<(String, String)> {
    let arguments = std::env::args_os().skip(2).map(|argument| argument.to_string_lossy().into_owned());
    all_flags(&arguments.collect::<Vec<_>>(), current().map(Resolved::record))
}

/// Returns what this process was given. A separate component has no such settings.
pub fn settings() -> Settings {
    Settings::given(&current().map(Resolved::record).unwrap_or_default())
}

/// Returns what the process that holds the lock was given.
pub fn record_of(pid: u32, data_dir: &DataDir) -> Result<RunningFlags> {
    if let Some(record) = RunningFlags::load(data_dir) {
        return Ok(record);
    }
    // A separate component leaves no record, nor does a start on a full disk.
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).context("read the cluster's flags")?;
    let words = String::from_utf8_lossy(&line).split_terminator('\0').map(str::to_owned).collect();
    let (_, settings) = merge::scan(&keys::Keys::of(Kind::Init), words);
    Ok(RunningFlags { pid, settings, ..RunningFlags::default() })
}

/// Leaves the flags in the locked data directory, for the commands that inspect this process and for the next start.
/// Returns those of the last start, after a warning for each protection that this one drops.
pub fn record(data_dir: &DataDir) -> Option<RunningFlags> {
    let last = compare_with_last_start(data_dir);
    let current = current()?;
    save(&RunningFlags { inputs: current.inputs(), withheld: current.withheld(), ..current.record() }, data_dir);
    last
}

/// Puts back what [`record`] replaced, so that a start which failed does not count as the last one.
pub fn undo_record(last: Option<RunningFlags>, data_dir: &DataDir) {
    if let Some(last) = last {
        save(&last, data_dir);
    }
}

/// Warns of each protection of the last start that this one drops, and returns the last start's flags.
pub fn compare_with_last_start(data_dir: &DataDir) -> Option<RunningFlags> {
    let Some(last) = RunningFlags::last(data_dir) else {
        let path = data_dir.root().join("flags.json");
        if path.exists() {
            let path = path.display();
            complain!("coracle: warning: {path} is unreadable: check that this start has the last one's protections");
        }
        return None;
    };
    for warning in protections::dropped(&Settings::given(&last), &settings()) {
        complain!("coracle: warning: {warning}");
    }
    Some(last)
}

fn save(record: &RunningFlags, data_dir: &DataDir) {
    if let Err(error) = record.save(data_dir) {
        tracing::warn!(%error, "failed to record the flags: `config show` and `doctor --security` will miss the file's");
    } else if last_start::is_needed_by_next_start(record) {
        for path in [&data_dir.root().join("flags.json"), data_dir.root()] {
            if let Err(error) = std::fs::File::open(path).and_then(|file| file.sync_all()) {
                tracing::warn!(%error, "failed to sync the flags: a start after a power failure needs the --backup-* flags");
            }
        }
    }
}

/// Fails if a new cluster would be created on a machine whose file says to join one.
pub fn check_is_not_for_join(data_dir: &DataDir) -> Result<()> {
    let Some(current) = current().filter(|current| current.describes_join) else { return Ok(()) };
    let file = current.location.path().unwrap_or(Path::new("")).display();
    ensure!(data_dir.exists(), "{file} says which cluster to join: run `coracle join`, or ignore it with --config=");
    Ok(())
}

/// Returns whether this process can open each file that its settings name as an input.
pub fn can_read_input_files() -> bool {
    let Some(current) = current() else { return true };
    let keys = keys::Keys::of(current.kind);
    let inputs = current.settings.iter().filter(|setting| keys.is_input_file(&setting.key));
    inputs.flat_map(|setting| &setting.values).all(|path| path.is_empty() || std::fs::File::open(path).is_ok())
}

/// Ends a dry run: checks that the files to read exist, and prints the settings.
pub fn finish_dry_run(data_dir: &DataDir) -> Result<std::process::ExitCode> {
    let current = current().context("this command has no settings")?;
    let keys = keys::Keys::of(current.kind);
    let is_input = |key: &str| keys.is_input_file(key) || key == "container-runtime-endpoint";
    for setting in current.settings.iter().filter(|setting| is_input(&setting.key) && !is_unchanged(&setting.key)) {
        for path in setting.values.iter().filter(|path| !path.is_empty()) {
            std::fs::metadata(path.trim_start_matches("unix://"))
                .with_context(|| format!("--{} {path}", setting.key))?;
        }
    }
    compare_with_last_start(data_dir);
    say!("{}", show::render(&current.record(), data_dir, false)?);
    say!("# Dry run: nothing was changed.");
    Ok(std::process::ExitCode::SUCCESS)
}
