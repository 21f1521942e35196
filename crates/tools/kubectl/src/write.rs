//! What the verbs that write objects share: `--dry-run`, `-o`, and the selection of existing objects.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use clap::{Args, ValueEnum};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::{DynamicApi, ListParams, Patch, PatchParams, WriteParams};

use super::connection::Connection;
use super::discovery::{Discovery, Resource};
use super::manifest;
use super::output::{self, Format, without_managed_fields};
use super::selection::select;
use crate::kubectl_error;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum DryRun {
    #[default]
    #[value(alias = "false")]
    None,
    #[value(alias = "true")]
    Client,
    Server,
}

impl DryRun {
    pub fn suffix(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Client => " (dry run)",
            Self::Server => " (server dry run)",
        }
    }
}

#[derive(Debug, Default, Args)]
pub struct WriteFlags {
    /// With `client`, only prints the result. With `server`, submits the request without persisting anything.
    #[arg(long, value_name = "HOW", default_value = "none", num_args = 0..=1, default_missing_value = "client", global = true)]
    pub dry_run: DryRun,
    /// Prints the object as `yaml`, `json`, `name` or `jsonpath=TEMPLATE`.
    #[arg(long, short, value_name = "FORMAT", value_parser = format, global = true)]
    pub output: Option<String>,
}

/// Rejects a bad format before anything is written.
fn format(text: &str) -> Result<String> {
    if Format::parse(Some(text))?.is_table() {
        bail!("allowed formats are: json,jsonpath,name,yaml");
    }
    Ok(text.to_owned())
}

impl WriteFlags {
    pub fn params(&self, manager: &str) -> WriteParams {
        WriteParams {
            dry_run: self.dry_run != DryRun::None,
            field_manager: manager.to_owned(),
            ..WriteParams::default()
        }
    }

    /// Prints the object in the requested format, or else a line such as `pod/web created`.
    pub fn report(&self, resource: &Resource, object: &Value, outcome: &str) -> Result<()> {
        let name = |object: &Value| resource.qualified_name(object.name());
        match self.output.as_deref() {
            None => println!("{} {outcome}{}", name(object), self.dry_run.suffix()),
            format => print!("{}", output::print(&Format::parse(format)?, &without_managed_fields(object), name)?),
        }
        Ok(())
    }

    /// Creates a generated object, and returns it. `fail` words the server's error.
    pub async fn create(
        &self,
        connection: &Connection,
        resource: &Resource,
        mut object: Value,
        (manager, fail): (&str, fn(coracle_client::Error) -> anyhow::Error),
    ) -> Result<Value> {
        if resource.namespaced && connection.explicit_namespace {
            object.set_meta("namespace", connection.namespace.as_str());
        }
        if self.dry_run == DryRun::Client {
            return Ok(object);
        }
        let api = resource.api(&connection.client, &connection.namespace);
        let created = api.create(object.to_string().into_bytes(), &self.params(manager)).await.map_err(fail)?;
        Ok(coracle_json::from_slice(&created)?)
    }
}

/// Selects existing objects, together with arguments such as `deployment web`.
#[derive(Debug, Default, Args)]
pub struct TargetFlags {
    /// Manifest that names the objects.
    #[arg(long = "filename", short = 'f', value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Label selector.
    #[arg(long, short = 'l', default_value = "")]
    pub selector: String,
    /// All objects of the type in the namespace.
    #[arg(long, conflicts_with = "selector")]
    all: bool,
}

/// An existing object.
pub struct Target<'a> {
    pub resource: &'a Resource,
    pub api: DynamicApi,
    pub object: Value,
}

impl TargetFlags {
    /// Reads the selected objects. Fails if a named one is missing.
    pub async fn load<'a>(
        &self,
        connection: &Connection,
        discovery: &'a Discovery,
        what: &[String],
    ) -> Result<Vec<Target<'a>>> {
        let mut targets = Vec::new();
        if !self.files.is_empty() {
            if !what.is_empty() {
                bail!(
                    "error: when paths, URLs, or stdin is provided as input, you may not specify resource arguments as well"
                );
            }
            for document in manifest::read_matching(&self.files, &self.selector).await? {
                let (resource, namespace) = document.resolve(discovery, connection)?;
                targets
                    .push(Target::get(resource, resource.api(&connection.client, &namespace), document.name()?).await?);
            }
            return Ok(targets);
        }
        let by_selector = self.all || !self.selector.is_empty();
        for selected in select(discovery, what, by_selector)? {
            let (resource, api) = (selected.resource, selected.resource.api(&connection.client, &connection.namespace));
            if by_selector {
                for mut object in
                    api.list(&ListParams::default().labels(&self.selector)).await.map_err(kubectl_error)?
                {
                    // The items of a list lack their type.
                    object["apiVersion"] = resource.api_version().into();
                    object["kind"] = resource.kind.as_str().into();
                    targets.push(Target { resource, api: api.clone(), object });
                }
            } else if selected.names.is_empty() {
                bail!("error: resource(s) were provided, but no name was specified");
            }
            for name in &selected.names {
                targets.push(Target::get(resource, api.clone(), name).await?);
            }
        }
        Ok(targets)
    }
}

impl<'a> Target<'a> {
    async fn get(resource: &'a Resource, api: DynamicApi, name: &str) -> Result<Self> {
        let object = coracle_json::from_slice(&api.get(name).await.map_err(kubectl_error)?)?;
        Ok(Self { resource, api, object })
    }

    pub fn qualified_name(&self) -> String {
        self.resource.qualified_name(self.object.name())
    }

    /// Sends `patch`, which has already been made to [`Target::object`], and reports the result.
    pub async fn save(&mut self, patch: Patch, flags: &WriteFlags, manager: &str, outcome: &str) -> Result<()> {
        if flags.dry_run != DryRun::Client {
            let params = PatchParams { write: flags.params(manager), force: false };
            let saved = self.api.patch(self.object.name(), "", &patch, &params).await.map_err(kubectl_error)?;
            self.object = coracle_json::from_slice(&saved)?;
        }
        flags.report(self.resource, &self.object, outcome)
    }
}

/// Splits arguments into those that name objects and the changes after them: `key=value` and `key-`.
pub fn split_changes(arguments: &[String]) -> (&[String], &[String]) {
    let first_change = arguments.iter().position(|argument| argument.contains('=') || argument.ends_with('-'));
    arguments.split_at(first_change.unwrap_or(arguments.len()))
}

/// Parses `key=value` pairs into an object.
pub fn pairs(flag: &str, pairs: &[String]) -> Result<Value> {
    let mut object = coracle_json::json!({});
    for pair in pairs {
        let (key, value) = pair
            .split_once('=')
            .filter(|(key, _)| !key.is_empty())
            .with_context(|| format!("error: {flag}: expected key=value, not {pair:?}"))?;
        object[key] = value.into();
    }
    Ok(object)
}

/// Sets a field unless its value is null or empty, as Go's `omitempty` does.
pub fn set_some(object: &mut Value, field: &str, value: Value) {
    let is_empty = value.is_null()
        || value.as_str() == Some("")
        || value.as_array().is_some_and(Vec::is_empty)
        || value.as_object().is_some_and(|map| map.is_empty());
    if !is_empty {
        object[field] = value;
    }
}

/// Returns the items of a list field, or none if it is absent.
pub fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}
