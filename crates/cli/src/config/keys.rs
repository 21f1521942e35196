//! The keys of the configuration file, which are the flags in clap's definition of a command.

use std::error::Error as _;

use anyhow::{Result, bail};
use clap::{Arg, ArgAction, Args as _, Command};

use crate::commands::{init, join, join_control_plane, up};
use crate::settings::{Declaration, Declarations, Lifetime};

/// The flags whose paths are not read as configuration.
const NOT_INPUT: [&str; 12] = [
    // Its keys become settings.
    "config",
    // Their content becomes objects.
    "apply",
    "from",
    // Coracle or an add-on writes or downloads these.
    "audit-log-path",
    "cni-conf-dir",
    "data-dir",
    "discovery-file",
    "docker-socket",
    "kubeconfig",
    // Programs.
    "cni-bin-dir",
    "etcd-binary",
    "image-credential-provider-bin-dir",
];

/// A command that reads the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Also `service install`.
    Up,
    /// `coracle init`
    Init,
    /// That of a worker.
    Join,
    /// `coracle join --control-plane`
    JoinControlPlane,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Self; 4] = [Self::Up, Self::Init, Self::Join, Self::JoinControlPlane];

    /// Returns the kind with this [`Self::name`], or else `init`, which has the most flags.
    pub fn named(name: &str) -> Self {
        Self::ALL.into_iter().find(|kind| kind.name() == name).unwrap_or(Self::Init)
    }

    /// Returns the command as users type it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Init => "init",
            Self::Join => "join",
            Self::JoinControlPlane => "join --control-plane",
        }
    }

    /// Returns the definition of the command's flags.
    pub fn command(self) -> Command {
        let command = Command::new("coracle").no_binary_name(true).disable_help_flag(true);
        match self {
            Self::Up => up::Options::augment_args(command),
            Self::Init => init::Options::augment_args(command),
            Self::Join => join::Options::augment_args(command),
            Self::JoinControlPlane => join_control_plane::Options::augment_args(command),
        }
    }
}

/// A set of flags.
pub struct Keys {
    command: Command,
    declarations: Declarations,
}

impl Keys {
    pub fn of(kind: Kind) -> Self {
        Self::new(|| kind.command())
    }

    /// Returns the flags of all commands. Of those with one name, `find` returns the first.
    pub fn all() -> Self {
        Self::new(Self::merge_commands)
    }

    fn merge_commands() -> Command {
        let mut all = Kind::Up.command();
        for command in Kind::ALL[1..].iter().map(|kind| kind.command()) {
            for argument in command.get_arguments() {
                if all.get_arguments().all(|known| key_of(known) != key_of(argument)) {
                    all = all.arg(argument);
                }
            }
        }
        all
    }

    /// Returns the flags of the command that `define` builds.
    pub fn new(define: impl FnOnce() -> Command) -> Self {
        let (command, declarations) = Declarations::collect(define);
        Self { command, declarations }
    }

    /// Returns what the definition of a flag declares, by its long name.
    pub fn declaration(&self, key: &str) -> &Declaration {
        self.declarations.get(key)
    }

    /// Returns whether a flag has no key in the configuration file.
    pub fn is_flag_only(&self, key: &str) -> bool {
        matches!(self.declaration(key).lifetime, Lifetime::Run)
    }

    /// Returns the flags that have a key.
    pub fn arguments(&self) -> impl Iterator<Item = &Arg> {
        self.command.get_arguments().filter(|argument| !self.is_flag_only(key_of(argument)))
    }

    /// Finds a flag by its name or an alias.
    pub fn find(&self, name: &str) -> Option<&Arg> {
        let is_alias = |argument: &Arg| argument.get_all_aliases().is_some_and(|aliases| aliases.contains(&name));
        self.command.get_arguments().find(|argument| key_of(argument) == name || is_alias(argument))
    }

    /// Finds the short flag with a value in a word such as `-p`, `-p80:80` or `-dp`. Returns its key, and the value if
    /// the word has it.
    pub fn find_short<'a>(&'a self, word: &'a str) -> Option<(&'a str, Option<&'a str>)> {
        let letters = word.strip_prefix('-')?;
        letters.char_indices().find_map(|(index, letter)| {
            let argument = self.command.get_arguments().find(|it| it.get_short() == Some(letter) && !is_switch(it))?;
            let rest = &letters[index + letter.len_utf8()..];
            Some((key_of(argument), (!rest.is_empty()).then(|| rest.strip_prefix('=').unwrap_or(rest))))
        })
    }

    pub fn is_switch(&self, key: &str) -> bool {
        self.find(key).is_some_and(is_switch)
    }

    /// Finds a flag, unless the paths in its values are known not to be configuration.
    pub fn find_input(&self, key: &str) -> Option<&Arg> {
        if NOT_INPUT.contains(&key) { None } else { self.find(key) }
    }

    pub fn is_input_file(&self, key: &str) -> bool {
        self.find_input(key).is_some_and(|argument| value_name(argument) == "FILE")
    }

    /// Returns whether two flags exclude each other.
    pub fn conflict(&self, one: &str, other: &str) -> bool {
        let excludes = |one: &str, other: &str| {
            self.find(one)
                .is_some_and(|one| self.command.get_arg_conflicts_with(one).iter().any(|it| key_of(it) == other))
        };
        excludes(one, other) || excludes(other, one)
    }

    /// Returns the key that is most like `name`, whatever its case and punctuation.
    pub fn nearest(&self, name: &str) -> &str {
        let letters = |text: &str| text.to_ascii_lowercase().replace(|it: char| !it.is_ascii_alphanumeric(), "");
        let name = letters(name);
        let likeness = |key: &str| {
            let key = letters(key);
            strsim::normalized_damerau_levenshtein(&name, &key) + strsim::sorensen_dice(&name, &key)
        };
        let keys = self.arguments().filter(|argument| !argument.is_hide_set()).map(key_of);
        keys.map(|key| (likeness(key), key)).max_by(|one, other| one.0.total_cmp(&other.0)).map_or("", |(_, key)| key)
    }
}

pub fn key_of(argument: &Arg) -> &str {
    argument.get_long().unwrap_or(argument.get_id().as_str())
}

/// Returns the flag's default. Many depend on the host, and the help describes those in words.
pub fn default_text(argument: &Arg) -> Option<String> {
    let values: Vec<_> = argument.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    match help.split_once("[default: ").and_then(|(_, rest)| rest.rsplit_once(']')) {
        _ if is_switch(argument) => Some("false".to_owned()),
        Some((described, _)) => Some(described.to_owned()),
        None => (!values.is_empty()).then(|| values.join(",")),
    }
}

/// Returns whether the flag takes no value.
pub fn is_switch(argument: &Arg) -> bool {
    matches!(argument.get_action(), ArgAction::SetTrue)
}

/// Returns the path that a flag stands for when it is given without one. clap does not reveal it.
pub fn implied_path(argument: &Arg) -> Option<&'static str> {
    (key_of(argument) == "docker-socket").then_some(coracle_engine_api::DEFAULT_SOCKET)
}

pub fn is_bool(argument: &Arg) -> bool {
    is_switch(argument) || value_name(argument) == "BOOL"
}

pub fn is_repeatable(argument: &Arg) -> bool {
    matches!(argument.get_action(), ArgAction::Append)
}

/// Returns whether the key may be a list.
pub fn is_list(argument: &Arg) -> bool {
    is_repeatable(argument) || value_name(argument).contains(',')
}

pub fn value_name(argument: &Arg) -> &str {
    argument.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str())
}

/// Runs the flag's own parser on a value, so that the error can say where the value is.
pub fn check_value(argument: &Arg, value: &str) -> Result<()> {
    let alone = Arg::new("value")
        .long("value")
        .action(ArgAction::Append)
        .value_parser(argument.get_value_parser().clone())
        .value_delimiter(argument.get_value_delimiter())
        .ignore_case(argument.is_ignore_case_set());
    let parsed = Command::new("coracle").arg(alone).try_get_matches_from(["coracle", &format!("--value={value}")]);
    let Err(error) = parsed else { return Ok(()) };
    let choices = argument.get_value_parser().possible_values().into_iter().flatten();
    let choices: Vec<String> = choices.map(|choice| choice.get_name().to_owned()).collect();
    let reason = match error.source() {
        Some(source) => source.to_string(),
        None if choices.is_empty() => format!("expected {}", value_name(argument)),
        None => format!("choose one of {}", choices.join(", ")),
    };
    if super::SECRETS.contains(&key_of(argument)) {
        bail!("invalid value: {reason}");
    }
    bail!("invalid value {value:?}: {reason}")
}
