//! Merges a command line with the files that it reads.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, ensure};
use coracle_bootstrap::{Setting, Source};

use super::file::{self, Content};
use super::keys::{self, Keys, Kind};
use super::{Location, Resolved, kubeadm};
use crate::commands::{components, join_control_plane};

/// The keys that say which cluster to join.
const JOIN_TARGETS: [&str; 3] = ["endpoint", "discovery-file", "control-plane"];
/// The keys that need an endpoint or a discovery file.
const DISCOVERY: [&str; 5] = [
    "endpoint",
    "token",
    "tls-bootstrap-token",
    "discovery-token-ca-cert-hash",
    "discovery-token-unsafe-skip-ca-verification",
];
/// The keys that need `etcd-servers`.
const ETCD_ACCESS: [&str; 4] = ["etcd-cafile", "etcd-certfile", "etcd-keyfile", "etcd-prefix"];

/// The files of a command line.
struct Files {
    location: Location,
    own: Option<String>,
    kubeadm: Option<(PathBuf, String)>,
}

/// Reads the files of a command and merges them into its `flags`. Without a `kind`, it is the one that the files suit.
pub fn resolve(kind: Option<Kind>, mut flags: Vec<String>, default: Location) -> Result<Resolved> {
    let wants_help = flags.iter().any(|flag| ["-h", "--help", "-V", "--version"].contains(&flag.as_str()));
    let files = if wants_help { Files::read(None, Location::None) } else { Files::read(config_flag(&flags), default) }?;
    let own = match (&files.own, files.location.path()) {
        (Some(text), Some(path)) => file::parse(text, path)?,
        _ => Content::default(),
    };
    let documents = files.kubeadm.as_ref().map(|(path, text)| kubeadm::Documents::parse(text, path)).transpose()?;
    let kind = choose_kind(kind, &mut flags, &own.settings, documents.as_ref())?;
    let keys = Keys::of(kind);

    let mut warnings = kubeadm::command_line::translate(kind, &mut flags);
    warnings.extend(components::strip_agent_kubelet_flags(&mut flags).map_err(|error| anyhow!(error))?);
    if kind != Kind::Join {
        flags = crate::flags::upstream::strip_with_controllers(&flags).map_err(|error| anyhow!(error))?;
    }
    let ended = take_ended(&keys, &mut flags);
    let ended_in_file = ended.iter().filter(|key| own.settings.iter().any(|it| it.key == **key)).cloned().collect();
    let (typed, mut settings) = scan(&keys, flags);
    let theirs = documents.map(|documents| documents.translate(kind, &keys)).transpose()?.unwrap_or_default();
    warnings.extend(theirs.warnings.into_iter().chain(own.warnings));
    let describes_join = matches!(kind, Kind::Up | Kind::Init) && has_join_target(&own.settings);
    let is_for_join = |key: &str| {
        JOIN_TARGETS.contains(&key)
            || DISCOVERY.contains(&key)
            || ["discovery-timeout", "certificate-key"].contains(&key)
    };
    let own = own.settings.into_iter().filter(|setting| !(describes_join && is_for_join(&setting.key))).collect();
    for mut layer in [theirs.settings, own] {
        layer.retain(|setting| !ended.contains(&setting.key));
        add_layer(kind, &keys, &mut settings, layer, &mut warnings);
    }
    drop_incomplete(kind, &mut settings, &mut warnings);

    let from_files = settings.iter().filter(|setting| setting.source != Source::CommandLine);
    let arguments = from_files.flat_map(|setting| arguments(&keys, setting)).chain(typed).collect();
    let own_path = files.location.path().filter(|_| files.own.is_some()).map(Path::to_owned);
    Ok(Resolved {
        kind,
        arguments,
        warnings,
        files: files.kubeadm.map(|(path, _)| path).into_iter().chain(own_path).collect(),
        settings,
        kept: Vec::new(),
        unchanged: Vec::new(),
        ended,
        ended_in_file,
        file_hash: file::hash(files.own.as_deref()),
        location: files.location,
        describes_join,
    })
}

impl Files {
    fn read(flag: Option<&str>, default: Location) -> Result<Self> {
        let location = flag.map_or_else(|| default.clone(), |path| Location::chosen(Path::new(path)));
        match (flag, location.read()?) {
            (Some(path), Some(text)) if kubeadm::is_its_file(&text) && !file::is_of_other_tool(&text) => {
                Ok(Self { own: default.read()?, location: default, kubeadm: Some((path.into(), text)) })
            }
            (_, own) => Ok(Self { location, own, kubeadm: None }),
        }
    }
}

fn config_flag(flags: &[String]) -> Option<&str> {
    let index = flags.iter().position(|flag| flag == "--config" || flag.starts_with("--config="))?;
    let next = || flags.get(index + 1).map(String::as_str).filter(|next| !next.starts_with("--"));
    flags[index].strip_prefix("--config=").or_else(next)
}

fn has_join_target(settings: &[Setting]) -> bool {
    settings.iter().any(|setting| JOIN_TARGETS.contains(&setting.key.as_str()) && setting.values != ["false"])
}

/// Also removes `--control-plane`, which selects a command.
fn choose_kind(
    kind: Option<Kind>,
    flags: &mut Vec<String>,
    own: &[Setting],
    documents: Option<&kubeadm::Documents>,
) -> Result<Kind> {
    let kind = kind.unwrap_or_else(|| match documents {
        Some(documents) if documents.is_only_for_join() => Kind::Join,
        Some(_) => Kind::Init,
        None if has_join_target(own) => Kind::Join,
        None => {
            let up = Keys::of(Kind::Up);
            if own.iter().all(|setting| up.find(&setting.key).is_some()) { Kind::Up } else { Kind::Init }
        }
    });
    ensure!(
        kind != Kind::Up || documents.is_none(),
        "--config: kubeadm's files are for `coracle init` and `coracle join`"
    );
    if kind != Kind::Join {
        return Ok(kind);
    }
    let mut is_control_plane = documents.is_some_and(kubeadm::Documents::joins_control_plane)
        || own.iter().any(|setting| setting.key == "control-plane" && setting.values == ["true"]);
    flags.retain(|flag| {
        let Some(value @ ("" | "=true" | "=false")) = flag.strip_prefix("--control-plane") else { return true };
        is_control_plane = value != "=false";
        false
    });
    Ok(if is_control_plane { Kind::JoinControlPlane } else { Kind::Join })
}

/// Removes each `--flag=` that gives a protection its default, and returns their keys. Kept settings handle that themselves.
fn take_ended(keys: &Keys, flags: &mut Vec<String>) -> Vec<String> {
    let mut ended = Vec::new();
    flags.retain(|flag| {
        let argument = flag.strip_prefix("--").and_then(|flag| keys.find(flag.strip_suffix('=')?));
        let key = argument.map(keys::key_of).filter(|key| keys.declaration(key).is_dropped_by_omission());
        ended.extend(key.map(str::to_owned));
        key.is_none()
    });
    ended
}

/// Returns the command line for clap, which does not take `--demo=false`, and what it sets. Mistakes are left to clap.
pub(super) fn scan(keys: &Keys, flags: Vec<String>) -> (Vec<String>, Vec<Setting>) {
    let mut kept = Vec::new();
    let mut settings = Vec::<Setting>::new();
    let mut rest = flags.into_iter().peekable();
    while let Some(word) = rest.next() {
        let (name, value) = match word.strip_prefix("--") {
            Some(flag) => flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value))),
            None => keys.find_short(&word).unwrap_or(("endpoint", Some(word.as_str()))),
        };
        let Some(argument) = keys.find(name) else {
            kept.push(word);
            continue;
        };
        let value = match (keys::is_switch(argument), value) {
            (true, Some(value @ ("true" | "false"))) => {
                kept.extend((value == "true").then(|| format!("--{name}")));
                value.to_owned()
            }
            (is_switch, value) => {
                let takes_next = !is_switch && value.is_none() && !argument.is_require_equals_set();
                let next = rest.next_if(|next| takes_next && !next.starts_with("--"));
                kept.extend([word.clone()].into_iter().chain(next.clone()));
                value
                    .map(str::to_owned)
                    .or(next)
                    .unwrap_or_else(|| keys::implied_path(argument).unwrap_or("true").to_owned())
            }
        };
        let key = keys::key_of(argument);
        match settings.iter_mut().find(|setting| setting.key == key) {
            Some(setting) => setting.values.push(value),
            None => settings.push(Setting { key: key.to_owned(), values: vec![value], source: Source::CommandLine }),
        }
    }
    (kept, settings)
}

/// Adds the settings of a file, except those that a source before it overrides or excludes.
pub(super) fn add_layer(
    kind: Kind,
    keys: &Keys,
    settings: &mut Vec<Setting>,
    layer: Vec<Setting>,
    warnings: &mut Vec<String>,
) {
    let is_on = |setting: &Setting| !(setting.values == ["false"] && keys.is_switch(&setting.key));
    let earlier = settings.len();
    for setting in layer {
        let key = setting.key.as_str();
        if key == "control-plane" && kind != Kind::Up || settings[..earlier].iter().any(|other| other.key == key) {
            continue;
        }
        let is_inherited = join_control_plane::INHERITED.contains(&key) || ETCD_ACCESS.contains(&key);
        let rival = settings[..earlier].iter().find(|it| is_on(it) && is_on(&setting) && keys.conflict(&it.key, key));
        let reason = if keys.find(key).is_none() {
            format!("with `coracle {}`", kind.name())
        } else if kind == Kind::JoinControlPlane && is_inherited {
            "when joining, because the cluster determines it".to_owned()
        } else if let Some(rival) = rival {
            format!("with --{}", rival.key)
        } else {
            settings.push(setting);
            continue;
        };
        warnings.push(format!("{} has no effect {reason}", describe(&setting)));
    }
}

/// Removes the keys that lack a flag which only the first start was given.
fn drop_incomplete(kind: Kind, settings: &mut Vec<Setting>, warnings: &mut Vec<String>) {
    let has = |key: &str| settings.iter().any(|setting| setting.key == key && setting.values != ["false"]);
    let uploads = has("upload-certs");
    let can_discover = has("discovery-file") || has("endpoint") && has("token");
    settings.retain(|setting| match (kind, &setting.source, setting.key.as_str()) {
        (_, Source::CommandLine, _) => true,
        (Kind::Init | Kind::Join, _, "certificate-key") if !uploads => {
            let flag = if kind == Kind::Init { "upload-certs" } else { "control-plane" };
            warnings.push(format!("{} has no effect without --{flag}", describe(setting)));
            false
        }
        (Kind::Join | Kind::JoinControlPlane, Source::File(_), key) => can_discover || !DISCOVERY.contains(&key),
        _ => true,
    });
}

fn describe(setting: &Setting) -> String {
    match &setting.source {
        Source::CommandLine => format!("--{}", setting.key),
        Source::Kubeadm(field) => field.clone(),
        Source::File(line) => format!("{line}: {}", setting.key),
    }
}

/// Returns the flags that stand for a setting.
pub(super) fn arguments(keys: &Keys, setting: &Setting) -> Vec<String> {
    let Some(argument) = keys.find(&setting.key) else { return Vec::new() };
    let one = |value: &String| match argument.get_long() {
        Some(name) if keys::is_switch(argument) => (value == "true").then(|| format!("--{name}")),
        Some(name) => Some(format!("--{name}={value}")),
        None => Some(value.clone()),
    };
    setting.values.iter().filter_map(one).collect()
}
