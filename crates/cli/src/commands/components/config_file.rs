//! Reads a component's configuration file, such as a KubeletConfiguration, as a list of flags.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use coracle_api_meta::{Value, yaml};
use coracle_json::json;

use super::compat::{Flag, Translated};

const FILE_BYTES_MAX: u64 = 1 << 20;
/// Of a directory of drop-ins. This also ends a cycle of symlinks.
const ENTRIES_MAX: usize = 1024;
const EMPTY_MEANS_NONE: [&str; 3] = ["enforceNodeAllocatable", "evictionHard", "resolvConf"];

/// The format of a configuration file.
pub struct ConfigFile {
    pub api_version: &'static str,
    pub kind: &'static str,
    /// Dotted paths of fields, and their flags. Lists and maps become comma-separated values.
    pub values: &'static [(&'static str, &'static str)],
    /// Likewise, for file names, which are relative to the configuration file.
    pub paths: &'static [(&'static str, &'static str)],
    /// Top-level fields that have no flags, and that the component reads from the file itself.
    pub structured: &'static [&'static str],
    /// Fields that must not be ignored. Other unknown fields get a warning.
    pub rejected: &'static [&'static str],
}

/// Where a component's configuration comes from.
pub struct Sources {
    pub file: Option<PathBuf>,
    /// A directory of `.conf` files, which override the file field by field. Source: the kubelet's `--config-dir`.
    pub drop_ins: Option<PathBuf>,
}

impl Sources {
    /// Returns the flag and the path by which messages refer to the configuration, if there is any.
    pub fn main(&self) -> Option<(&'static str, &Path)> {
        let file = self.file.as_deref().map(|file| ("config", file));
        file.or(self.drop_ins.as_deref().map(|dir| ("config-dir", dir)))
    }
}

impl ConfigFile {
    pub fn fields(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.values.iter().chain(self.paths).copied()
    }

    /// Returns the file's document, if it is of the right kind.
    pub fn read(&self, path: &Path) -> Result<Value, String> {
        let mut bytes = Vec::new();
        let read = std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
        if read.map_err(|error| error.to_string())? as u64 > FILE_BYTES_MAX {
            return Err(format!("larger than {FILE_BYTES_MAX} bytes"));
        }
        let text = coracle_api_meta::text::decode(bytes).map_err(|error| error.to_string())?;
        let document = yaml::first(&yaml::without_empty_documents(&text))?;
        if let Some(duplicate) = document.duplicates.first() {
            return Err(duplicate.clone());
        }
        let root = document.value;
        if root["apiVersion"].as_str() != Some(self.api_version) || root["kind"].as_str() != Some(self.kind) {
            return Err(format!("expected apiVersion {} and kind {}", self.api_version, self.kind));
        }
        Ok(root)
    }

    /// Merges the sources, and returns the flags that stand for their fields.
    pub fn load(&self, sources: &Sources) -> Result<Translated, String> {
        let mut root = sources.file.as_deref().map_or_else(|| Ok(json!({})), |file| self.read(file))?;
        let mut last = None;
        for path in sources.drop_ins.as_deref().map(drop_ins).transpose()?.unwrap_or_default() {
            let failed = |error: String| format!("{}: {error}", path.display());
            let patch = self.read(&path).map_err(failed)?;
            root = coracle_api_merge::merge_patch(root, &patch).map_err(|error| failed(error.to_string()))?;
            last = Some(path);
        }

        // Relative paths start at the main file, if there is one.
        sources
            .file
            .as_ref()
            .or(last.as_ref())
            .map_or_else(|| Ok(Translated::default()), |file| self.flags(&root, file))
    }

    /// Returns the flags that stand for the fields of a document in the file at `path`.
    pub fn flags(&self, root: &Value, path: &Path) -> Result<Translated, String> {
        let mut translated = Translated::default();
        for (name, value) in root.as_object().into_iter().flat_map(|fields| fields.iter()) {
            if name != "apiVersion" && name != "kind" && !self.structured.contains(&name.as_str()) {
                self.visit(name, value, path, &mut translated)?;
            }
        }
        Ok(translated)
    }

    fn visit(&self, field: &str, value: &Value, file: &Path, out: &mut Translated) -> Result<(), String> {
        let origin = format!("{}: {field}", file.display());
        // Most zero values select the default. A TCP timeout of 0s leaves the host's.
        let is_meant =
            EMPTY_MEANS_NONE.contains(&field) || (field.starts_with("conntrack.tcp") && value.as_str() == Some("0s"));
        let is_unset = is_zero(value) || (field == "maxPods" && value.as_u64() == Some(0));
        if is_unset && (value.is_null() || !is_meant) {
            return Ok(());
        }
        if let Some((_, flag)) = self.fields().find(|(known, _)| *known == field) {
            let mut text = flag_value(value).ok_or_else(|| format!("{field}: unexpected nested value"))?;
            if self.paths.iter().any(|(known, _)| *known == field) && !text.is_empty() {
                text = file.parent().unwrap_or(Path::new("")).join(text).to_string_lossy().into_owned();
            }
            out.flags.push(Flag { name: flag.to_owned(), value: Some(text), origin });
        } else if self.rejected.contains(&field) {
            return Err(format!("{field} is not supported"));
        } else if let Some(fields) = value.as_object() {
            for (name, value) in fields.iter() {
                self.visit(&format!("{field}.{name}"), value, file, out)?;
            }
        } else if let Some(items) = value.as_array().filter(|items| items.iter().all(|item| item.as_object().is_some()))
        {
            for (index, item) in items.iter().enumerate() {
                self.visit(&format!("{field}[{index}]"), item, file, out)?;
            }
        } else {
            out.warnings.push(format!("{origin} has no effect: the field is unknown or not supported"));
        }
        Ok(())
    }
}

/// Lists the `.conf` files in and below a directory, sorted by path.
fn drop_ins(root: &Path) -> Result<Vec<PathBuf>, String> {
    let mut paths = Vec::new();
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        let failed = |error: std::io::Error| format!("read {}: {error}", dir.display());
        for entry in dir.read_dir().map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            dirs.extend(path.is_dir().then(|| path.clone()));
            paths.push(path);
            if paths.len() > ENTRIES_MAX {
                return Err(format!("{} has more than {ENTRIES_MAX} files and directories", root.display()));
            }
        }
    }

    paths.retain(|path| path.extension().is_some_and(|extension| extension == "conf") && !path.is_dir());
    paths.sort();
    Ok(paths)
}

fn is_zero(value: &Value) -> bool {
    value.is_null()
        || matches!(value.as_str(), Some("" | "0s"))
        || value.as_array().is_some_and(|items| items.is_empty())
        || value.as_object().is_some_and(|fields| fields.is_empty())
}

/// Formats a value as upstream's flag of the same meaning takes it.
fn flag_value(value: &Value) -> Option<String> {
    let items: Option<Vec<String>> = if let Some(items) = value.as_array() {
        items.iter().map(|item| taint(item).or_else(|| shutdown_period(item)).or_else(|| scalar(item))).collect()
    } else if let Some(fields) = value.as_object() {
        fields.iter().map(|(name, value)| Some(format!("{name}={}", scalar(value)?))).collect()
    } else {
        return scalar(value);
    };
    items.map(|items| items.join(","))
}

fn scalar(value: &Value) -> Option<String> {
    let is_nested = value.as_array().is_some() || value.as_object().is_some();
    (!is_nested).then(|| value.as_str().map_or_else(|| value.to_string(), str::to_owned))
}

fn shutdown_period(item: &Value) -> Option<String> {
    Some(format!("{}={}", item["priority"].as_i64().unwrap_or(0), item["shutdownGracePeriodSeconds"].as_i64()?))
}

fn taint(item: &Value) -> Option<String> {
    let key = item["key"].as_str()?;
    let effect = item["effect"].as_str()?;
    Some(format!("{key}={}:{effect}", item["value"].as_str().unwrap_or_default()))
}
