//! The formats of `-o`.

mod columns;
mod kyaml;

use std::cell::Cell;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value, go_json};
use coracle_format::{JsonPath, Template};
use coracle_json::json;

pub use self::columns::{Columns, columns_of, padded};
use crate::fields::{items_mut, remove};
use crate::{manifest, to_yaml};

/// The formats that every verb has.
pub const FORMATS: &str =
    "go-template,go-template-file,json,jsonpath,jsonpath-as-json,jsonpath-file,kyaml,name,template,templatefile,yaml";

#[derive(Debug, Clone, Default, Args)]
pub struct PrintFlags {
    /// `yaml`, `json`, `kyaml`, `name`, `jsonpath=...` or `go-template=...`. `get` also has `wide` and `custom-columns=...`.
    #[arg(long, short, value_name = "FORMAT", default_value = "", hide_default_value = true)]
    pub output: String,
    /// The template of the output format, which is `go-template` by default.
    #[arg(long)]
    pub template: Option<String>,
    /// With `=false`, a key that a template does not find is an error.
    #[arg(long, default_value_t = true)]
    allow_missing_template_keys: bool,
    /// Keeps managedFields in YAML and JSON.
    #[arg(long)]
    pub show_managed_fields: bool,
}

#[derive(Debug)]
pub enum Format {
    /// A line or a table, as the verb decides.
    Default,
    Name,
    Json,
    Yaml,
    Kyaml,
    JsonPath {
        path: JsonPath,
        as_json: bool,
    },
    Template(Template),
}

pub struct Printer {
    pub format: Format,
    flags: PrintFlags,
    source: String,
    has_printed: Cell<bool>,
}

impl PrintFlags {
    /// Returns the name of the format and its template, from a file if the name says so.
    pub fn split(&self) -> Result<(&str, String)> {
        let (name, text) =
            self.output.split_once('=').unwrap_or((&self.output, self.template.as_deref().unwrap_or_default()));
        match name {
            "" if !text.is_empty() => Ok(("go-template", text.to_owned())),
            _ if name.ends_with("file") && !text.is_empty() => Ok((name, manifest::read_file(text.as_ref())?)),
            _ => Ok((name, text.to_owned())),
        }
    }

    pub fn printer(&self) -> Result<Printer> {
        self.printer_or(Format::Default)
    }

    pub fn printer_or(&self, default: Format) -> Result<Printer> {
        let (name, source) = self.split()?;
        let template = || {
            Some(&source).filter(|source| !source.is_empty()).context("template format specified but no template given")
        };
        let format = match name.to_lowercase().as_str() {
            "" => default,
            "name" => Format::Name,
            "json" => Format::Json,
            "yaml" => Format::Yaml,
            "kyaml" => Format::Kyaml,
            "jsonpath" | "jsonpath-file" | "jsonpath-as-json" => Format::JsonPath {
                path: JsonPath::parse(template()?)
                    .map_err(|error| anyhow!("error parsing jsonpath {source}, {error}"))?,
                as_json: name.ends_with("json"),
            },
            "go-template" | "go-template-file" | "template" | "templatefile" => Format::Template(
                Template::parse(template()?).map_err(|error| anyhow!("error parsing template {source}, {error}"))?,
            ),
            _ => bail!(
                "unable to match a printer suitable for the output format {name:?}, allowed formats are: {FORMATS}"
            ),
        };
        Ok(Printer { format, flags: self.clone(), source, has_printed: Cell::new(false) })
    }
}

impl Printer {
    pub fn is_default(&self) -> bool {
        matches!(self.format, Format::Default)
    }

    /// Returns whether `--output` was given, and not only `--template`.
    pub fn has_output_flag(&self) -> bool {
        !self.flags.output.is_empty()
    }

    /// Returns whether it prints the contents of objects, and not only names.
    pub fn shows_contents(&self) -> bool {
        !matches!(self.format, Format::Default | Format::Name)
    }

    /// Prints the object, or by default its name and `outcome`.
    pub fn report(&self, object: &Value, outcome: &str) -> Result<()> {
        if !self.is_default() {
            return self.print(object);
        }
        println!("{} {outcome}", name(object)?);
        Ok(())
    }

    /// Prints an object or a list, as a further document if it is not the first.
    pub fn print(&self, object: &Value) -> Result<()> {
        let is_further = self.has_printed.replace(true) && matches!(self.format, Format::Yaml);
        print!("{}{}", if is_further { "---\n" } else { "" }, self.render(object)?);
        Ok(())
    }

    pub fn render(&self, object: &Value) -> Result<String> {
        let visible = || if self.flags.show_managed_fields { object.clone() } else { without_managed_fields(object) };
        let allow_missing = self.flags.allow_missing_template_keys;
        match &self.format {
            Format::Default | Format::Name => members(object).iter().map(|item| Ok(name(item)? + "\n")).collect(),
            Format::Json => indented(&visible(), "    "),
            Format::Yaml => Ok(to_yaml(&visible())),
            Format::Kyaml => Ok(kyaml::document(&sorted(&visible()))),
            Format::Template(template) => template
                .render_object(object, allow_missing)
                .with_context(|| format!("error executing template {:?}", self.source)),
            Format::JsonPath { path, as_json } => {
                let object = sorted(object);
                let found = path
                    .find(&object, allow_missing)
                    .with_context(|| format!("error executing jsonpath {:?}", self.source))?;
                let text = |value: &&Value| value.as_str().map_or_else(|| compact(value), str::to_owned);
                let part = |values: &Vec<&Value>| match as_json {
                    true => indented(&json!(values), "    "),
                    false => Ok(values.iter().map(text).collect::<Vec<_>>().join(" ")),
                };
                found.iter().map(part).collect()
            }
        }
    }
}

/// Such as `deployment.apps/web`.
pub fn name(object: &Value) -> Result<String> {
    ensure!(!object.kind().is_empty(), "missing kind for resource with name {}", object.name());
    let group = object.api_version().split_once('/').map(|(group, _)| format!(".{group}")).unwrap_or_default();
    let name = if object.name().is_empty() { "<unknown>" } else { object.name() };
    Ok(format!("{}{group}/{name}", object.kind().to_lowercase()))
}

/// Wraps objects of any kinds in a `List`.
pub fn list(objects: Vec<Value>, metadata: Value) -> Value {
    let mut list = json!({"apiVersion": "v1", "kind": "List", "metadata": metadata});
    list["items"] = objects.into();
    list
}

/// Returns the items of a list, or else the object itself.
pub fn members(object: &Value) -> &[Value] {
    object.get("items").filter(|_| object.kind().ends_with("List")).map_or(std::slice::from_ref(object), Value::items)
}

/// Escapes terminal control characters in untrusted text. Source: `terminalEscaper`.
pub fn escape_control(text: &str) -> String {
    text.replace('\u{1b}', "^[").replace('\r', "\\r")
}

/// Returns a copy of an object or list without `managedFields`.
pub fn without_managed_fields(object: &Value) -> Value {
    let mut visible = object.clone();
    // A kubeconfig has no metadata, and gets none.
    let strip = |object: &mut Value| object.get_mut("metadata").into_iter().for_each(|it| remove(it, "managedFields"));
    strip(&mut visible);
    items_mut(&mut visible, "items").iter_mut().for_each(strip);
    visible
}

/// Writes JSON on one line, as Go does.
pub fn compact(value: &Value) -> String {
    go_json(&sorted(value).to_string()).to_string()
}

/// Writes indented JSON as Go does, and a line break.
pub fn indented(value: &Value, indent: &str) -> Result<String> {
    let mut out = Vec::new();
    let formatter = coracle_json::ser::PrettyFormatter::with_indent(indent.as_bytes());
    serde::Serialize::serialize(&sorted(value), &mut coracle_json::Serializer::with_formatter(&mut out, formatter))?;
    Ok(format!("{}\n", go_json(&String::from_utf8(out)?)))
}

/// Returns a copy with sorted keys, as kubectl prints them.
pub fn sorted(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let mut pairs: Vec<_> = fields.iter().collect();
            pairs.sort_by(|a, b| a.0.cmp(b.0));
            Value::Object(pairs.into_iter().map(|(key, value)| (key.clone(), sorted(value))).collect())
        }
        Value::Array(items) => Value::Array(items.iter().map(sorted).collect()),
        other => other.clone(),
    }
}
