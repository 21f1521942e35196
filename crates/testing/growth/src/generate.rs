//! Finds the parts of an object that can grow, and builds the object with some of them grown.

use coracle_api_meta::{GroupVersion, Gvk, ObjectExt as _, Value, yaml};
use coracle_api_schema::{ScalarKind, Type, TypeId, builtin};
use coracle_api_types::catalogue::CATALOGUE;
use coracle_json::json;

/// How many bytes a text grows by for each item that a list gets.
const TEXT_BYTES_PER_ITEM: usize = 32;
/// Only the server writes these.
const SERVER_FIELDS: [&str; 3] = ["status", "managedFields", "ephemeralContainers"];
/// Pods and Jobs are grown in full as kinds of their own, so templates get only the fields of their seeds.
const TEMPLATES: [&str; 3] = ["template", "jobTemplate", "volumeClaimTemplates"];
/// Validation allows these only a few items.
const SHORT_LISTS: [&str; 6] = [
    "spec.clusterIPs",
    "spec.ipFamilies",
    "spec.podFailurePolicy.rules",
    "spec.successPolicy.rules",
    "spec.devices.requests",
    "spec.spec.devices.requests",
];
/// Stands in a path for the first item of a list.
const FIRST: &str = "0";

/// The template of an object.
pub struct Seed {
    /// The kind of its objects.
    pub gvk: Gvk,
    /// Whether it comes from `seeds.yaml`.
    pub is_written: bool,
    template: Value,
}

/// A list, map, text or number that can grow.
pub struct Part {
    path: Vec<String>,
    /// Whether the seed has it. Otherwise the schema supplies it.
    pub is_written: bool,
    /// Whether it is a list or a map.
    pub has_items: bool,
}

/// Returns the written seeds, and one from the schema for each other namespaced kind.
pub fn seeds() -> Vec<Seed> {
    let mut seeds = Vec::new();
    for template in yaml::all(include_str!("seeds.yaml")).expect("valid YAML") {
        let api = GroupVersion::parse(template.api_version()).unwrap_or_default();
        seeds.push(Seed { gvk: Gvk::new(api.group, api.version, template.kind()), is_written: true, template });
    }

    for resource in CATALOGUE
        .iter()
        .filter(|row| row.namespaced && row.is_served_by_default(Default::default()) && row.verbs.contains(&"update"))
    {
        let gvk = resource.gvk();
        if seeds.iter().all(|seed| seed.gvk != gvk) {
            let mut template = sample(builtin().kind(&gvk).expect("a built-in kind"));
            template["apiVersion"] = resource.gvr().group_version().to_string().into();
            template["kind"] = resource.kind.into();
            seeds.push(Seed { gvk, is_written: false, template });
        }
    }
    seeds
}

impl Part {
    /// Returns its path, such as `spec.containers.0.env`.
    pub fn name(&self) -> String {
        self.path.join(".")
    }
}

impl Seed {
    /// Returns all that can grow in the template, and in the fields that the schema adds to it.
    pub fn parts(&self) -> Vec<Part> {
        let mut parts = Vec::new();
        find_parts(&self.template, builtin().kind(&self.gvk), &[], &mut parts);
        parts.retain(|part| !["apiVersion", "kind"].contains(&part.name().as_str()));
        parts
    }

    /// Returns the lists and maps of the template, except those that validation keeps short.
    pub fn long_lists(&self) -> Vec<Part> {
        let mut parts = Vec::new();
        find_parts(&self.template, None, &[], &mut parts);
        parts.retain(|part| part.has_items && !SHORT_LISTS.contains(&part.name().as_str()));
        parts
    }

    /// Builds the object with `size` items in each of `parts`. A part inside a list grows only in its first item, so the
    /// whole object is proportional to `size`.
    pub fn build(&self, parts: &[&Part], size: usize) -> Value {
        let mut template = self.template.clone();
        for part in parts {
            supply(&mut template, builtin().kind(&self.gvk), &part.path);
        }

        let paths = Vec::from_iter(parts.iter().map(|part| part.path.as_slice()));
        let mut object = render(&template, &paths, size, 0);
        for (field, value) in
            [("name", "a"), ("namespace", "n"), ("uid", "u"), ("creationTimestamp", "2026-01-01T00:00:00Z")]
        {
            object["metadata"][field] = value.into();
        }
        object
    }
}

fn child_type(ty: Option<TypeId>, key: &str) -> Option<TypeId> {
    match builtin().get(ty?) {
        Type::List(list) => Some(list.item),
        _ => builtin().child(ty?, key),
    }
}

fn find_parts(template: &Value, ty: Option<TypeId>, path: &[String], parts: &mut Vec<Part>) {
    let is_written = !template.is_null();
    let value = if is_written { template.clone() } else { ty.map(sample).unwrap_or_default() };
    let mut keys = Vec::from_iter(value.as_object().into_iter().flat_map(|fields| fields.keys().cloned()));
    let is_text_list = value.as_str().is_some_and(|text| text.ends_with(','));
    let has_items = value.is_array() || is_text_list || keys.iter().any(|key| key.contains("{n}"));
    if has_items || value.is_string() || value.is_number() {
        parts.push(Part { path: path.to_vec(), is_written, has_items });
    }

    keys.extend(value.is_array().then(|| FIRST.to_owned()));
    if !path.iter().any(|key| TEMPLATES.contains(&key.as_str())) {
        let fields = ty.and_then(|ty| builtin().as_struct(ty)).into_iter().flat_map(|ty| &ty.fields);
        keys.extend(fields.filter(|field| field.values.is_empty()).map(|field| field.name.clone()));
    }
    keys.sort();
    keys.dedup();

    for key in keys.into_iter().filter(|key| !SERVER_FIELDS.contains(&key.as_str())) {
        let child = if key == FIRST { &template[0] } else { &template[key.as_str()] };
        find_parts(child, child_type(ty, &key), &[path, &[key]].concat(), parts);
    }
}

/// Returns the smallest template of a type.
fn sample(ty: TypeId) -> Value {
    match builtin().get(ty) {
        Type::Struct(ty) => {
            let mut object = json!({});
            for field in ty.fields.iter().filter(|field| field.required) {
                object[field.name.as_str()] =
                    field.values.first().map_or_else(|| sample(field.ty), |value| value.as_str().into());
            }
            object
        }
        Type::List(list) => json!([sample(list.item)]),
        Type::Map(map) => json!({"k{n}": sample(map.value)}),
        Type::Scalar(ScalarKind::String) => "a{n}".into(),
        Type::Scalar(ScalarKind::Bytes) => "aaaa".into(),
        Type::Scalar(ScalarKind::Boolean) => true.into(),
        Type::Scalar(ScalarKind::Time | ScalarKind::MicroTime | ScalarKind::Duration) | Type::Any => Value::Null,
        Type::Scalar(_) => 1.into(),
    }
}

/// Adds what the template lacks on the way to `path`.
fn supply(template: &mut Value, ty: Option<TypeId>, path: &[String]) {
    if template.is_null() {
        *template = ty.map(sample).unwrap_or_default();
    }
    let Some((key, rest)) = path.split_first() else { return };
    let child = if key == FIRST { &mut template[0] } else { &mut template[key.as_str()] };
    supply(child, child_type(ty, key), rest);
}

fn render(template: &Value, paths: &[&[String]], size: usize, number: usize) -> Value {
    let grows = paths.iter().any(|path| path.is_empty());
    let below = |key: &str| {
        Vec::from_iter(
            paths.iter().filter(|path| path.first().is_some_and(|first| first == key)).map(|path| &path[1..]),
        )
    };
    // Copies in nested lists get other numbers than those of the outer list.
    let offset = if paths.iter().any(|path| !path.is_empty()) { size } else { 0 };
    let copies = (1..if grows { size } else { 1 }).map(|copy| copy + offset);

    match template {
        Value::Array(items) => {
            let first = render(&items[0], &below(FIRST), size, number);
            std::iter::once(first).chain(copies.map(|copy| render(&items[0], &[], size, copy))).collect()
        }
        Value::Object(fields) => {
            let mut entries = Vec::new();
            for (key, value) in fields {
                entries.push((fill(key, number), render(value, &below(key), size, number)));
                entries.extend(copies.clone().map(|copy| (fill(key, copy), render(value, &[], size, copy))));
            }
            Value::Object(entries.into_iter().collect())
        }
        Value::String(text) if text == "{port}" => (1000 + number).into(),
        Value::String(text) => match text.strip_suffix(',') {
            Some(item) => Vec::from_iter([0].into_iter().chain(copies).map(|copy| fill(item, copy))).join(",").into(),
            None if grows => (fill(text, number) + &"a".repeat(size * TEXT_BYTES_PER_ITEM)).into(),
            None => fill(text, number).into(),
        },
        Value::Number(_) if grows => size.into(),
        other => other.clone(),
    }
}

fn fill(text: &str, number: usize) -> String {
    if !text.contains('{') {
        return text.to_owned();
    }
    // Odd addresses, so that no two merge into a range.
    let ip = format!("172.16.{}.{}", number / 100, number % 100 * 2 + 1);
    text.replace("{n}", &number.to_string()).replace("{p}", &number.saturating_sub(1).to_string()).replace("{ip}", &ip)
}
