//! Reads kubeadm's configuration as flags. Source: `cmd/kubeadm/app/apis/kubeadm/{v1beta3,v1beta4}`.
//!
//! Each field that is understood is taken out of its document. What remains is named in a warning.

pub mod command_line;
mod components;
mod fields;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_meta::{Value, yaml};
use coracle_bootstrap::{Setting, Source};

use super::file::Content;
use super::keys::{self, Keys, Kind};

const GROUP: &str = "kubeadm.k8s.io/";
const VERSIONS: [&str; 2] = ["kubeadm.k8s.io/v1beta3", "kubeadm.k8s.io/v1beta4"];
const INIT: &str = "InitConfiguration";
const CLUSTER: &str = "ClusterConfiguration";
const JOIN: &str = "JoinConfiguration";
const KUBELET: &str = "KubeletConfiguration";
const PROXY: &str = "KubeProxyConfiguration";
const DOCUMENTS_MAX: usize = 32;

/// Returns whether a text has a document of kubeadm, even a malformed one.
pub fn is_its_file(text: &str) -> bool {
    text.lines().any(|line| line.contains(GROUP) && line.contains("apiVersion") && !line.trim_start().starts_with('#'))
}

/// The documents of a file, at most one of each kind.
pub struct Documents {
    path: PathBuf,
    all: Vec<Value>,
    warnings: Vec<String>,
}

impl Documents {
    pub fn parse(text: &str, path: &Path) -> Result<Self> {
        let name = path.display();
        let mut all = Vec::<Value>::new();
        let mut warnings = Vec::new();
        for text in yaml::documents(text) {
            ensure!(all.len() < DOCUMENTS_MAX, "{name} has more than {DOCUMENTS_MAX} documents");
            let yaml::Document { value, duplicates, .. } = yaml::first(&text).with_context(|| name.to_string())?;
            warnings.extend(duplicates.iter().map(|duplicate| format!("{name}: {duplicate}: the last value counts")));
            let (Some(version), Some(kind)) = (value["apiVersion"].as_str(), value["kind"].as_str()) else {
                bail!("{name}: document {} lacks apiVersion or kind", all.len() + 1);
            };
            ensure!(
                !version.starts_with(GROUP) || VERSIONS.contains(&version),
                "{name}: {version} is not supported, only v1beta3 and v1beta4: `kubeadm config migrate` converts the file"
            );
            ensure!(all.iter().all(|other| other["kind"] != value["kind"]), "{name} has two documents of kind {kind}");
            all.push(value);
        }
        Ok(Self { path: path.to_owned(), all, warnings })
    }

    pub fn is_only_for_join(&self) -> bool {
        self.get(JOIN).is_some() && self.get(INIT).is_none()
    }

    pub fn joins_control_plane(&self) -> bool {
        self.get(JOIN).is_some_and(|join| join["controlPlane"].as_object().is_some())
    }

    /// Returns the flags of a command that the documents stand for.
    pub fn translate(mut self, kind: Kind, keys: &Keys) -> Result<Content> {
        // Later documents override earlier ones.
        let (needed, used): (&[&str], &[&str]) = match kind {
            Kind::Up | Kind::Init => (&[INIT, CLUSTER], &[KUBELET, PROXY, CLUSTER, INIT]),
            Kind::Join => (&[JOIN], &[KUBELET, PROXY, JOIN]),
            Kind::JoinControlPlane => (&[JOIN], &[KUBELET, PROXY, CLUSTER, JOIN]),
        };
        let name = self.path.display().to_string();
        let command = kind.name();
        ensure!(
            needed.iter().any(|kind| self.get(kind).is_some()),
            "{name} has no {}, which `coracle {command}` needs",
            needed.join(" or ")
        );
        let mut content = Content { settings: Vec::new(), warnings: std::mem::take(&mut self.warnings) };
        for other in self.all.iter().filter_map(|it| it["kind"].as_str()).filter(|kind| !used.contains(kind)) {
            content.warnings.push(format!("{name}: {other} has no effect with `coracle {command}`"));
        }
        for document in used {
            let Some(root) = self.get(document).cloned() else { continue };
            if kind == Kind::Init && [KUBELET, PROXY].contains(document) {
                let scope = "applies to this machine only: give it to `coracle join` on the others too";
                content.warnings.push(format!("{name}: {document} {scope}"));
            }
            Reader { file: &self.path, document, root, keys, content: &mut content }.read()?;
        }
        Ok(content)
    }

    fn get(&self, kind: &str) -> Option<&Value> {
        self.all.iter().find(|document| document["kind"].as_str() == Some(kind))
    }
}

/// Takes one document apart. Fields are named by dotted paths.
struct Reader<'a> {
    file: &'a Path,
    document: &'a str,
    root: Value,
    keys: &'a Keys,
    content: &'a mut Content,
}

impl Reader<'_> {
    fn read(mut self) -> Result<()> {
        match self.document {
            KUBELET => return self.kubelet_document(),
            PROXY => return self.proxy_document(),
            CLUSTER => self.cluster()?,
            INIT => self.init()?,
            _ => self.join()?,
        }
        self.take("apiVersion");
        self.take("kind");
        let rest = self.root.take();
        self.warn_about_rest("", &rest);
        Ok(())
    }

    fn origin(&self, field: &str) -> String {
        format!("{}: {}.{field}", self.file.display(), self.document)
    }

    fn warn(&mut self, field: &str, reason: &str) {
        let warning = format!("{} has no effect: {reason}", self.origin(field));
        self.content.warnings.push(warning);
    }

    /// Returns null if the field is absent.
    fn take(&mut self, field: &str) -> Value {
        let found = field.split('.').try_fold(&mut self.root, |value, name| value.as_object_mut()?.get_mut(name));
        found.map(Value::take).unwrap_or_default()
    }

    /// Returns `None` if the field is absent or empty.
    fn text(&mut self, field: &str) -> Result<Option<String>> {
        let value = self.take(field);
        let text = scalar(&value).with_context(|| format!("{}: expected a single value", self.origin(field)))?;
        Ok(Some(text).filter(|text| !text.is_empty()))
    }

    fn list(&mut self, field: &str) -> Result<Vec<Value>> {
        match self.take(field) {
            Value::Null => Ok(Vec::new()),
            value => value.as_array().cloned().with_context(|| format!("{}: expected a list", self.origin(field))),
        }
    }

    fn texts(&mut self, field: &str) -> Result<Vec<String>> {
        let items: Option<Vec<String>> = self.list(field)?.iter().map(scalar).collect();
        items.with_context(|| format!("{}: expected a list of single values", self.origin(field)))
    }

    fn is_true(&mut self, field: &str) -> Result<bool> {
        let value = self.take(field);
        ensure!(value.is_null() || value.as_bool().is_some(), "{}: expected true or false", self.origin(field));
        Ok(value.as_bool() == Some(true))
    }

    /// Makes a field the value of a key.
    fn copy(&mut self, field: &str, key: &str) -> Result<()> {
        let value = self.text(field)?;
        self.set(field, key, value.into_iter().collect())
    }

    /// Sets a key, unless there are no values. An extra argument may be repeated, and several fields disable parts.
    fn set(&mut self, field: &str, key: &str, mut values: Vec<String>) -> Result<()> {
        let origin = self.origin(field);
        for value in &mut values {
            if let Some(networks) = crate::flags::values::without_host_bits(key, value) {
                self.content.warnings.push(format!("{origin} {value} is read as {networks}"));
                *value = networks;
            }
        }

        let argument = self.keys.find(key);
        if let Some(argument) = argument {
            values.iter().try_for_each(|value| keys::check_value(argument, value)).with_context(|| origin.clone())?;
        }
        let key = argument.map_or(key, keys::key_of);
        let source = Source::Kubeadm(origin);
        match self.content.settings.iter_mut().find(|setting| setting.key == key) {
            _ if values.is_empty() => {}
            Some(it) if key == "disable" || it.source == source && argument.is_some_and(keys::is_repeatable) => {
                it.values.extend(values);
            }
            Some(it) => (it.values, it.source) = (values, source),
            None => self.content.settings.push(Setting { key: key.to_owned(), values, source }),
        }
        Ok(())
    }

    fn warn_about_rest(&mut self, prefix: &str, value: &Value) {
        for (name, value) in value.as_object().into_iter().flat_map(|fields| fields.iter()) {
            let field = format!("{prefix}{name}");
            match fields::reason_for_ignoring(&field) {
                _ if is_empty(value) => {}
                Some(reason) => self.warn(&field, reason),
                None if value.as_object().is_some() => self.warn_about_rest(&format!("{field}."), value),
                None => self.warn(&field, "the field is unknown"),
            }
        }
    }
}

fn is_empty(value: &Value) -> bool {
    value.is_null()
        || value.as_str() == Some("")
        || value.as_array().is_some_and(|items| items.is_empty())
        || value.as_object().is_some_and(|fields| fields.iter().all(|(_, value)| is_empty(value)))
}

/// Null is the empty text.
fn scalar(value: &Value) -> Option<String> {
    match value.as_str() {
        Some(text) => Some(text.to_owned()),
        None if value.is_null() => Some(String::new()),
        None => (value.as_array().is_none() && value.as_object().is_none()).then(|| value.to_string()),
    }
}
