//! Reads Coracle's own configuration file.

use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Arg;
use coracle_api_meta::{Value, yaml};
use coracle_bootstrap::{Setting, Source};

use super::keys::{self, Keys};
use crate::commands::service::with_absolute_paths;

const FILE_BYTES_MAX: u64 = 1 << 20;
const KEY_CHARS_MAX: usize = 100;
/// For other keys, an empty list is the default.
const EMPTY_MEANS_NONE: [&str; 2] = ["eviction-hard", "enforce-node-allocatable"];

/// What a file says.
#[derive(Debug, Default)]
pub struct Content {
    /// In the file's order.
    pub settings: Vec<Setting>,
    /// What has no effect.
    pub warnings: Vec<String>,
}

/// Returns the text of a file, or `None` if it does not exist.
pub fn read(path: &Path) -> Result<Option<String>> {
    use std::io::ErrorKind::{NotADirectory, NotFound};
    let mut bytes = Vec::new();
    match std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => return Ok(None),
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "{} is larger than {FILE_BYTES_MAX} bytes", path.display());
    coracle_api_meta::text::decode(bytes).map(Some).with_context(|| path.display().to_string())
}

pub fn hash(text: Option<&str>) -> String {
    text.map(|text| format!("{:016x}", coracle_api_meta::fnv::hash64(&[text.as_bytes()]))).unwrap_or_default()
}

/// Returns whether a text is a file of kind or k3d, which may embed patches for kubeadm.
pub fn is_of_other_tool(text: &str) -> bool {
    let first = yaml::documents(text).next().and_then(|first| yaml::first_verbatim(&first).ok());
    first.is_some_and(|document| document.value["apiVersion"].as_str().and_then(other_tool).is_some())
}

/// Parses and checks the keys of all commands. `path` must be absolute.
pub fn parse(text: &str, path: &Path) -> Result<Content> {
    parse_keys(text, path).map_err(|error| match yaml::misplaced_no_break_space(text) {
        // A syntax error names the cause itself.
        Some(cause) if !error.is::<yaml::Error>() => anyhow!("{error:#}; {cause}"),
        _ => error,
    })
}

fn parse_keys(text: &str, path: &Path) -> Result<Content> {
    let name = path.display();
    let mut documents = yaml::documents(text);
    let Some(first) = documents.next() else { return Ok(Content::default()) };
    let document = yaml::first_verbatim(&first).with_context(|| name.to_string())?;
    if let Some((tool, flags)) = document.value["apiVersion"].as_str().and_then(other_tool) {
        bail!("{name} is a configuration file of {tool}, which Coracle does not read: use {flags}");
    }
    if let Some(kind) = document.value["kind"].as_str() {
        bail!(
            "{name} holds a {kind}: give kubeadm's files to `init --config` or `join --config`, and the kubelet's to --kubelet-config"
        );
    }
    ensure!(documents.next().is_none(), "{name} has several documents: put all keys into one");
    if let Some(duplicate) = document.duplicates.first() {
        bail!("{name}: {duplicate}");
    }
    let fields = document.value.as_object();
    ensure!(fields.is_some() || document.value.is_null(), "{name} must consist of lines such as `node-name: first`");
    let all = Keys::all();
    let mut content = Content::default();
    for (key, value) in fields.into_iter().flat_map(|fields| fields.iter()) {
        let line = document.key_lines.iter().find(|(known, _)| known == key).map(|(_, line)| format!(":{line}"));
        let origin = format!("{name}{}", line.unwrap_or_default());
        let Some(argument) = all.find(key) else {
            let warnings = check_other_key(&all, key, value).with_context(|| origin.clone())?;
            content.warnings.extend(warnings.iter().map(|warning| format!("{origin}: {warning}")));
            continue;
        };
        let own = keys::key_of(argument);
        ensure!(!all.is_flag_only(own), "{origin}: {key} must not apply to every start: give --{key} as a flag");
        ensure!(content.settings.iter().all(|it| it.key != own), "{origin}: {own} is given twice, under two names");
        let values =
            values(argument, value, path.parent().unwrap_or(path)).with_context(|| format!("{origin}: {key}"))?;
        if !values.is_empty() {
            content.settings.push(Setting { key: own.to_owned(), values, source: Source::File(origin) });
        }
    }
    Ok(content)
}

/// Returns the tool whose files have this `apiVersion`, and the flags that replace their usual fields.
fn other_tool(api_version: &str) -> Option<(&'static str, &'static str)> {
    match api_version.split('/').next()? {
        "kind.x-k8s.io" | "kind.sigs.k8s.io" => Some((
            "kind",
            "--nodes NUMBER for its nodes and --publish HOST_PORT:PORT for extraPortMappings; extraMounts need no flag",
        )),
        "k3d.io" => {
            Some(("k3d", "--nodes NUMBER for its servers and agents, and --publish HOST_PORT:PORT for its ports"))
        }
        _ => None,
    }
}

/// Accepts the flags of kube-apiserver and the kubelet as the command line does. Returns the warnings.
fn check_other_key(all: &Keys, key: &str, value: &Value) -> Result<Vec<String>> {
    let mut rest = vec![format!("--{key}={}", items(value).unwrap_or_default().join(","))];
    let warnings = crate::commands::components::strip_agent_kubelet_flags(&mut rest).map_err(|error| anyhow!(error))?;
    if !crate::flags::upstream::strip(&rest).map_err(|error| anyhow!(error))?.is_empty() {
        let key: String = key.chars().take(KEY_CHARS_MAX).collect();
        bail!("unknown key {key:?}: the nearest is {:?}", all.nearest(&key));
    }
    Ok(warnings)
}

/// Returns the value of each occurrence of the flag that a key stands for.
fn values(argument: &Arg, value: &Value, dir: &Path) -> Result<Vec<String>> {
    if let Some(path) = keys::implied_path(argument)
        && let Some(Ok(is_on)) = value.as_str().map(boolean)
    {
        return Ok(if is_on { vec![path.to_owned()] } else { Vec::new() });
    }

    let mut items =
        items(value).context("expected a value, a list of values or a map of values, without further nesting")?;
    if value.as_array().is_some() || value.as_object().is_some() {
        ensure!(keys::is_list(argument), "expected one value, not a list or a map");
        let is_none = items.is_empty() && EMPTY_MEANS_NONE.contains(&keys::key_of(argument));
        if is_none || !items.is_empty() && !keys::is_repeatable(argument) {
            items = vec![items.join(",")];
        }
    }
    let convert = |item: &String| {
        if keys::is_bool(argument) {
            return boolean(item).map(|value| value.to_string());
        }
        keys::check_value(argument, item)?;
        let parts = argument.get_value_delimiter().map_or(vec![item.as_str()], |mark| item.split(mark).collect());
        let parts = parts.into_iter().map(|part| {
            let absolute = with_absolute_paths(argument, part, dir)?;
            let means_home = absolute != part && Path::new(part).starts_with("~");
            ensure!(!means_home, "only a shell expands the ~ in {part:?}: write the whole path");
            Ok(absolute)
        });
        Ok(parts.collect::<Result<Vec<_>>>()?.join(","))
    };
    items.iter().map(convert).collect()
}

/// Returns a scalar, the items of a list, or `KEY=VALUE` for each entry of a map.
fn items(value: &Value) -> Option<Vec<String>> {
    match (value.as_array(), value.as_object()) {
        (Some(items), _) => items.iter().map(|item| item.as_str().map(str::to_owned)).collect(),
        (_, Some(fields)) => {
            let text =
                |value: &Value| if value.is_null() { Some(String::new()) } else { value.as_str().map(str::to_owned) };
            fields.iter().map(|(name, value)| Some(format!("{name}={}", text(value)?))).collect()
        }
        _ => Some(value.as_str().map(str::to_owned).into_iter().collect()),
    }
}

fn boolean(text: &str) -> Result<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Ok(true),
        "false" | "no" | "off" => Ok(false),
        _ => bail!("invalid value {text:?}: expected true or false"),
    }
}
