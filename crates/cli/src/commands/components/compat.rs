//! Rewrites a command line written for an upstream component into the flags that Coracle implements.
//!
//! The fields of `--config` become flags, which those of the command line override. Every flag or field that has no
//! effect gets a warning or an error with its name. Flags that no table knows are left for clap to reject.

use std::fmt::Write as _;
use std::path::PathBuf;

use super::config_file::{ConfigFile, Sources};

/// Flags that Coracle does not implement.
pub struct Unsupported {
    pub flags: &'static [&'static str],
    /// The values that describe what Coracle does anyway.
    pub accepted: &'static [&'static str],
    /// Whether another value is an error rather than a warning.
    pub is_fatal: bool,
    pub reason: &'static str,
}

/// How the command line of one component differs from upstream's.
pub struct Compat {
    pub unsupported: &'static [&'static [Unsupported]],
    pub config_file: Option<&'static ConfigFile>,
}

/// A flag, from the command line or from a field of the configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flag {
    pub name: String,
    pub value: Option<String>,
    /// How messages refer to it.
    pub origin: String,
}

/// The flags to parse, and the warnings to print.
#[derive(Debug, Default)]
pub struct Translated {
    pub flags: Vec<Flag>,
    pub warnings: Vec<String>,
}

impl Flag {
    pub fn to_argument(&self) -> String {
        match &self.value {
            Some(value) => format!("--{}={value}", self.name),
            None => format!("--{}", self.name),
        }
    }
}

impl Compat {
    pub fn translate(&self, arguments: &[String]) -> Result<Translated, String> {
        let mut flags = split(arguments)?;
        let mut translated = Translated::default();
        let path = |name: &str| flags.iter().rfind(|flag| flag.name == name)?.value.as_deref().map(PathBuf::from);
        let drop_ins = path("config-dir").filter(|dir| !dir.as_os_str().is_empty());
        let sources = Sources { file: path("config"), drop_ins };
        flags.retain(|flag| flag.name != "config-dir" || flag.value.as_deref() != Some(""));

        if let (Some(format), Some((flag, path))) = (self.config_file, sources.main()) {
            translated = format.load(&sources).map_err(|error| format!("--{flag} {}: {error}", path.display()))?;
            translated.flags.retain(|field| flags.iter().all(|flag| flag.name != field.name));
            flags.splice(0..0, std::mem::take(&mut translated.flags));
        }
        self.check(flags, translated)
    }

    /// Returns the flags that stand for the fields of a configuration file.
    pub fn translate_file(&self, sources: &Sources) -> Result<Translated, String> {
        let mut translated = self.config_file.ok_or("takes no configuration file")?.load(sources)?;
        self.check(std::mem::take(&mut translated.flags), translated)
    }

    /// Checks and removes the unsupported flags of a command line that has others too. Returns the warnings.
    pub fn strip(&self, arguments: &mut Vec<String>) -> Result<Vec<String>, String> {
        let mut flags = Vec::new();
        let mut rest = std::mem::take(arguments).into_iter().peekable();
        while let Some(argument) = rest.next() {
            let text = argument.strip_prefix("--").unwrap_or_default();
            let (name, value) =
                text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value.to_owned())));
            let rule = self.rules().find(|rule| rule.flags.contains(&name));
            if rule.is_none() && name != "feature-gates" {
                arguments.push(argument);
                continue;
            }
            let is_bool = |text: &str| matches!(text, "true" | "false");
            let takes_bool = rule.is_some_and(|rule| rule.accepted.iter().any(|value| is_bool(value)));
            let value =
                value.or_else(|| rest.next_if(|next| !next.starts_with("--") && (!takes_bool || is_bool(next))));
            flags.push(Flag { name: name.to_owned(), value, origin: format!("--{name}") });
        }
        Ok(self.check(flags, Translated::default())?.warnings)
    }

    /// Adds each flag that is implemented to `translated`.
    pub fn check(&self, flags: Vec<Flag>, mut translated: Translated) -> Result<Translated, String> {
        let given = flags.iter().filter_map(|flag| Some((flag.name.as_str(), flag.value.as_deref()?)));
        let version = crate::flags::kubernetes_version::chosen_by(given);
        for mut flag in flags {
            if let Some(value) = &mut flag.value
                && let Some(networks) = crate::flags::values::without_host_bits(&flag.name, value)
            {
                translated.warnings.push(format!("{} {value} is read as {networks}", flag.origin));
                *value = networks;
            }

            let value = flag.value.as_deref().unwrap_or("true");
            match self.rules().find(|rule| rule.flags.contains(&flag.name.as_str())) {
                None if flag.name == "feature-gates" => crate::flags::feature_gates::check(value, version)?,
                None => translated.flags.push(flag),
                Some(rule) if rule.accepted.contains(&value) => {}
                Some(rule) if rule.is_fatal => {
                    return Err(format!("{}={value} is not supported: {}", flag.origin, rule.reason));
                }
                Some(rule) => translated.warnings.push(format!("{} has no effect: {}", flag.origin, rule.reason)),
            }
        }
        Ok(translated)
    }

    /// Returns the trailing section of `--help`.
    pub fn help(&self) -> String {
        let mut text = String::new();
        for (is_fatal, heading) in [(false, "that are ignored with a warning"), (true, "that are rejected")] {
            let _ = writeln!(text, "Upstream flags {heading}:");
            for rule in self.rules().filter(|rule| rule.is_fatal == is_fatal) {
                let unless = rule.accepted.iter().filter(|value| !value.is_empty()).copied().collect::<Vec<_>>();
                let unless =
                    if unless.is_empty() { String::new() } else { format!(", unless {}", unless.join(" or ")) };
                let _ = writeln!(text, "      --{}{unless}\n          {}", rule.flags.join(", --"), rule.reason);
            }
            text.push('\n');
        }
        if let Some(format) = self.config_file {
            let fields: Vec<&str> = format.fields().map(|(field, _)| field).collect();
            let _ = writeln!(text, "Fields of {} that stand for flags:\n      {}", format.kind, fields.join(", "));
        }
        text
    }

    fn rules(&self) -> impl Iterator<Item = &'static Unsupported> {
        self.unsupported.iter().copied().flatten()
    }
}

/// Splits a command line that has no positional arguments.
fn split(arguments: &[String]) -> Result<Vec<Flag>, String> {
    let is_flag = |text: &str| {
        text.strip_prefix('-').is_some_and(|rest| rest.starts_with(|c: char| c == '-' || c.is_alphabetic()))
    };
    let mut flags = Vec::new();
    let mut rest = arguments.iter().peekable();
    while let Some(argument) = rest.next() {
        let text = match argument.as_str() {
            "-h" => "help".to_owned(),
            "-V" => "version".to_owned(),
            "-v" => "v".to_owned(),
            other => match (other.strip_prefix("--"), other.strip_prefix("-v")) {
                (Some(long), _) if !long.is_empty() => long.to_owned(),
                (_, Some(level)) => format!("v={}", level.trim_start_matches('=')),
                _ => return Err(format!("unexpected argument {other:?}")),
            },
        };
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (text.as_str(), rest.next_if(|next| !is_flag(next)).cloned()),
        };
        // Upstream takes `_` for `-`, and the booleans that Ansible writes.
        let is_bool = |text: &str| matches!(text, "True" | "TRUE" | "False" | "FALSE");
        let value = value.map(|text| if is_bool(&text) { text.to_ascii_lowercase() } else { text });
        flags.push(Flag { name: name.replace('_', "-"), value, origin: format!("--{name}") });
    }
    Ok(flags)
}
