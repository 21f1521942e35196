//! `kubectl explain`: renders the server's OpenAPI v3 documents in kubectl's layout.

use std::fmt::Write as _;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{Value, object::ObjectExt as _};

use super::connection::Connection;
use super::discovery::Discovery;
use crate::kubectl_error;

/// Line width of the top-level description.
const WIDTH: usize = 76;
/// Maximum number of enum values shown in a field list.
const ENUM_SHOWN_MAX: usize = 4;

#[derive(Debug, Args)]
pub struct Options {
    /// Resource or field path, such as `pods` or `deployment.spec.template`.
    what: String,
    /// Lists all nested fields, without descriptions.
    #[arg(long, short = 'R')]
    recursive: bool,
    /// With --recursive, the number of levels to list; 0 for all.
    #[arg(long, value_name = "LEVELS", default_value_t = 0)]
    max_depth: usize,
    /// API version to use instead of the preferred one, such as `apps/v1`.
    #[arg(long, default_value = "")]
    api_version: String,
}

pub async fn run(connection: &Connection, options: &Options) -> Result<()> {
    ensure!(options.recursive || options.max_depth == 0, "error: --max-depth requires --recursive");
    let discovery = Discovery::load(&connection.client).await?;
    let mut words = options.what.split('.');
    let resource = discovery.find(words.next().unwrap_or_default());
    // kubectl omits the `error: ` prefix for this command only.
    let mut resource = resource.map_err(|error| crate::errors::Failures(vec![error]))?.clone();
    if !options.api_version.is_empty() {
        let (group, version) = options.api_version.split_once('/').unwrap_or(("", &options.api_version));
        (resource.gvr.group, resource.gvr.version) = (group.to_owned(), version.to_owned());
    }
    let path = resource.gvr.root_path();
    let document = connection.client.get_json(&format!("/openapi/v3{path}")).await.map_err(kubectl_error)?;
    let schemas = document.pointer("/components/schemas").context("the document has no schemas")?;
    let mut text = Text { schemas, recursive: options.recursive, max_depth: options.max_depth, out: String::new() };
    if !resource.gvr.group.is_empty() {
        text.line(&format!("GROUP:      {}", resource.gvr.group));
    }
    text.line(&format!("KIND:       {}\nVERSION:    {}\n", resource.kind, resource.gvr.version));
    let schema = text.of_kind(&resource.gvr.group, &resource.gvr.version, &resource.kind)?;
    let fields: Vec<&str> = words.collect();
    let found = text.follow(schema, &fields);
    print!("{}", text.out);
    if !found {
        bail!("error: field {:?} does not exist", fields.last().copied().unwrap_or_default());
    }
    println!();
    Ok(())
}

/// Renders the schemas of one OpenAPI document.
struct Text<'a> {
    schemas: &'a Value,
    recursive: bool,
    /// Zero for no limit.
    max_depth: usize,
    out: String,
}

impl<'a> Text<'a> {
    fn line(&mut self, text: &str) {
        self.out.push_str(text);
        self.out.push('\n');
    }

    fn of_kind(&self, group: &str, version: &str, kind: &str) -> Result<&'a Value> {
        let is_match = |schema: &&Value| {
            schema["x-kubernetes-group-version-kind"].items().iter().any(|gvk| {
                gvk.str_at(&["group"]) == group && gvk.str_at(&["version"]) == version && gvk.str_at(&["kind"]) == kind
            })
        };
        let found = self.schemas.as_object().and_then(|all| all.values().find(is_match));
        found.with_context(|| format!("error: couldn't find resource for {kind:?}"))
    }

    /// Returns the target of the schema's `$ref`, or the schema itself.
    fn resolve(&self, schema: &'a Value) -> &'a Value {
        reference(schema).and_then(|name| self.schemas.get(name)).unwrap_or(schema)
    }

    /// Follows a field path and renders its last field. Returns `false` if the field does not exist.
    fn follow(&mut self, schema: &'a Value, fields: &[&str]) -> bool {
        let resolved = self.resolve(schema);
        let Some((first, rest)) = fields.split_first() else {
            self.render_schema(resolved);
            return true;
        };
        if let Some(next) = resolved.get("properties").and_then(|fields| fields.get(*first)) {
            if rest.is_empty() {
                self.line(&format!("FIELD: {first} <{}>", self.type_of(next)));
                let values = enumeration(next);
                if !values.is_empty() {
                    let _ = write!(self.out, "ENUM:\n    {}", values.join("\n    "));
                }
                self.line("\n");
            }
            return self.follow(next, rest);
        }
        inner(resolved).any(|next| self.follow(next, fields))
    }

    fn render_schema(&mut self, schema: &'a Value) {
        let mut description = String::new();
        self.describe(schema, &mut description);
        let description = if description.is_empty() { "<empty>" } else { &description };
        let text = indented(&wrapped(description, WIDTH), 4);
        self.line(&format!("DESCRIPTION:\n{text}"));
        let begin = self.out.len();
        self.fields(schema, 1, &mut Vec::new());
        if self.out.len() > begin {
            self.out.insert_str(begin, "FIELDS:\n");
        }
    }

    /// Appends the descriptions of the schema and of its nested schemas.
    fn describe(&self, schema: &'a Value, to: &mut String) {
        let resolved = self.resolve(schema);
        let value = resolved.str_at(&["description"]);
        if !value.is_empty() {
            to.push_str(value);
            to.push('\n');
        }
        inner(resolved).for_each(|next| self.describe(next, to));
    }

    /// Renders the field list. `ancestors` holds the references on the current path, to stop at recursive types.
    fn fields(&mut self, schema: &'a Value, level: usize, ancestors: &mut Vec<&'a str>) {
        let name = reference(schema);
        if name.is_some_and(|name| ancestors.contains(&name)) {
            return;
        }
        ancestors.extend(name);
        let resolved = self.resolve(schema);
        let mut fields: Vec<_> = resolved.get("properties").and_then(Value::as_object).into_iter().flatten().collect();
        fields.sort_by(|a, b| a.0.cmp(b.0));
        for (field, schema) in fields {
            let required = resolved["required"].items().iter().any(|required| required.as_str() == Some(field));
            self.field(field, schema, required, level * 2);
            if self.recursive && level != self.max_depth {
                self.fields(schema, level + 1, ancestors);
            }
        }
        for next in inner(resolved) {
            self.fields(next, level, ancestors);
        }
        ancestors.truncate(ancestors.len() - usize::from(name.is_some()));
    }

    fn field(&mut self, name: &str, schema: &'a Value, required: bool, indent: usize) {
        let needed = if required { " -required-" } else { "" };
        let mut line = format!("{:indent$}{name}\t<{}>{needed}", "", self.type_of(schema));
        let values = enumeration(schema);
        if !values.is_empty() {
            let visible = values.get(..ENUM_SHOWN_MAX).unwrap_or(&values).join(", ");
            let more = if values.len() > ENUM_SHOWN_MAX { ", ...." } else { "" };
            let _ = write!(line, "\n{:indent$}enum: {visible}{more}", "");
        }
        self.line(&line);
        if !self.recursive {
            let description = match schema.str_at(&["description"]) {
                "" => "<no description>",
                value => value,
            };
            let text = indented(&wrapped(description, WIDTH + 2 - indent), indent + 2);
            self.line(&format!("{text}\n"));
        }
    }

    /// Returns the type name, such as `[]Container`, `map[string]string` or `IntOrString`.
    fn type_of(&self, schema: &'a Value) -> String {
        if let Some(items) = schema.get("items") {
            return format!("[]{}", self.type_of(items));
        }
        if let Some(values) = schema.get("additionalProperties").filter(|values| values.is_object()) {
            return format!("map[string]{}", self.type_of(values));
        }
        if let (Some([item]), None) =
            (schema.get("allOf").and_then(Value::as_array).map(Vec::as_slice), schema.get("properties"))
        {
            return self.type_of(item);
        }
        let value = self.resolve(schema).str_at(&["type"]);
        match reference(schema) {
            Some(name) if matches!(value, "" | "object") => name.rsplit('.').next().unwrap_or(name).to_owned(),
            _ if matches!(value, "" | "object") => "Object".to_owned(),
            _ => value.to_owned(),
        }
    }
}

/// Returns the schema name in `$ref`.
fn reference(schema: &Value) -> Option<&str> {
    schema.get("$ref")?.as_str()?.rsplit('/').next()
}

/// Returns the nested schemas other than properties: `allOf`, array items and map values.
fn inner(schema: &Value) -> impl Iterator<Item = &Value> {
    let values = schema.get("additionalProperties").filter(|values| values.is_object());
    schema["allOf"].items().iter().chain(schema.get("items")).chain(values)
}

fn enumeration(schema: &Value) -> Vec<String> {
    let visible = |value: &Value| match value.as_str() {
        Some("") => "\"\"".to_owned(),
        Some(text) => text.to_owned(),
        None => value.to_string(),
    };
    schema["enum"].items().iter().map(visible).collect()
}

fn indented(text: &str, indent: usize) -> String {
    let pad = " ".repeat(indent);
    format!("{pad}{}", text.replace('\n', &format!("\n{pad}")))
}

/// Wraps lines at spaces, removing only the spaces at line breaks.
fn wrapped(text: &str, width: usize) -> String {
    text.split('\n').map(|line| wrapped_line(line, width)).collect::<Vec<_>>().join("\n")
}

fn wrapped_line(line: &str, width: usize) -> String {
    let mut out = String::new();
    let mut used = 0;
    let mut rest = line;
    while !rest.is_empty() {
        let (spaces, after) = rest.split_at(rest.find(|c: char| !c.is_whitespace()).unwrap_or(rest.len()));
        let (word, after) = after.split_at(after.find(char::is_whitespace).unwrap_or(after.len()));
        let gap = spaces.chars().count();
        let length = word.chars().count();
        if used + gap + length > width && used + gap > 1 && !word.is_empty() {
            out.push('\n');
            used = 0;
        } else if !word.is_empty() || used + gap <= width {
            out.push_str(spaces);
            used += gap;
        }
        out.push_str(word);
        used += length;
        rest = after;
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_at_spaces() {
        assert_eq!(wrapped("one two  three\n\nfour ", 8), "one two\nthree\n\nfour ");
        assert_eq!(wrapped("a incomprehensible b", 8), "a\nincomprehensible\nb");
        assert_eq!(indented("a\nb\n", 2), "  a\n  b\n  ");
    }

    #[test]
    fn max_depth_limits_the_levels() {
        let schema = coracle_json::json!({"properties": {"a": {"properties": {"b": {"properties": {"c": {}}}}}}});
        let levels = [0, 1, 2].map(|max_depth| {
            let mut text = Text { schemas: &Value::Null, recursive: true, max_depth, out: String::new() };
            text.fields(&schema, 1, &mut Vec::new());
            text.out.lines().count()
        });
        assert_eq!(levels, [3, 1, 2]);
    }
}
