//! Compares our hand-written protobuf messages with the descriptors in the programs that Coracle talks to.
//!
//! `xtask/protobuf.toml` says which package each source file implements, and where our names differ from upstream's.

mod descriptors;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

/// The fields of each message, by its name.
type Messages = BTreeMap<String, Vec<Field>>;

#[derive(Debug, Clone)]
struct Field {
    name: String,
    number: u64,
    /// A scalar type, `enum`, `message`, or `map<KEY, VALUE>`.
    kind: String,
    is_repeated: bool,
    /// The name of the type, if it is a message or a map of messages.
    message: String,
}

/// One of our APIs.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Api {
    /// Source files.
    files: Vec<PathBuf>,
    /// Source files of other APIs, with messages that fields of this one refer to.
    imports: Vec<PathBuf>,
    /// The program that has the descriptors.
    program: PathBuf,
    /// The packages in which upstream's messages are looked up.
    packages: Vec<String>,
    /// Upstream's names of messages that are sent on their own, where they differ. One of ours may stand for several,
    /// or for none if it is never sent.
    messages: BTreeMap<String, Vec<String>>,
    /// Upstream's names of our `Message.field`s, where they differ.
    fields: BTreeMap<String, Vec<String>>,
    /// Upstream's types of our `Message.field`s, where they differ but are encoded alike.
    types: BTreeMap<String, String>,
    /// The `Message.field`s that are newer than the program.
    newer: BTreeSet<String>,
}

/// Fails if the name, number or type of a field differs from upstream's, or if a message has no counterpart.
pub fn check(root: &Path) -> Result<()> {
    let apis: BTreeMap<String, Api> = toml::from_str(&std::fs::read_to_string(root.join("xtask/protobuf.toml"))?)?;
    let mut programs = BTreeMap::new();
    let mut problems = Vec::new();
    for program in apis.values().map(|api| &api.program).collect::<BTreeSet<_>>() {
        let bytes = std::fs::read(root.join(program));
        let bytes = bytes.with_context(|| format!("read {}, which scripts/setup unpacks", program.display()))?;
        programs.insert(program, descriptors::find(&bytes));
    }
    for (name, api) in &apis {
        let mut ours = Messages::new();
        for file in &api.files {
            sources::parse(&std::fs::read_to_string(root.join(file))?, &mut ours)?;
        }
        println!("{name}: {} fields, {} of them too new to check", ours.values().flatten().count(), api.newer.len());
        let roots = roots(api, &ours);
        for file in &api.imports {
            let mut imported = Messages::new();
            sources::parse(&std::fs::read_to_string(root.join(file))?, &mut imported)?;
            imported.retain(|name, _| !ours.contains_key(name));
            ours.extend(imported);
        }
        problems.extend(
            compare(api, &roots, &ours, &programs[&api.program]).iter().map(|problem| format!("{name}: {problem}")),
        );
    }
    for file in crate::rust_files(&root.join("crates"))? {
        let is_listed = apis.values().flat_map(|api| &api.files).any(|listed| root.join(listed) == file);
        if !is_listed && std::fs::read_to_string(&file)?.contains("#[prost(") {
            problems.push(format!("{} is not in xtask/protobuf.toml", file.display()));
        }
    }
    ensure!(problems.is_empty(), problems.join("\n"));
    Ok(())
}

/// Returns the messages that are sent on their own: those in the table, and those that no field refers to.
fn roots(api: &Api, ours: &Messages) -> Vec<String> {
    let is_nested =
        |name: &String| ours.values().flatten().any(|field| field.kind.contains("message") && field.message == *name);
    ours.keys().filter(|name| api.messages.contains_key(*name) || !is_nested(name)).cloned().collect()
}

/// Compares the `roots`, and every message that their fields lead to.
fn compare(api: &Api, roots: &[String], ours: &Messages, theirs: &Messages) -> BTreeSet<String> {
    let mut comparison = Comparison { api, ours, theirs, problems: BTreeSet::new() };
    for name in roots {
        for upstream in api.messages.get(name).map_or(std::slice::from_ref(name), Vec::as_slice) {
            let full_names = api.packages.iter().map(|package| descriptors::full_name(package, upstream));
            let found: Vec<String> = full_names.filter(|name| theirs.contains_key(name)).collect();
            if found.is_empty() {
                comparison.problems.insert(format!("{name}: upstream has no message {upstream}"));
            }
            for upstream in found {
                comparison.message(name, &upstream);
            }
        }
    }
    comparison.problems
}

struct Comparison<'a> {
    api: &'a Api,
    ours: &'a Messages,
    theirs: &'a Messages,
    problems: BTreeSet<String>,
}

impl Comparison<'_> {
    fn message(&mut self, name: &str, upstream: &str) {
        for field in self.ours.get(name).into_iter().flatten() {
            let path = format!("{name}.{}", field.name);
            let Some(other) = self.upstream_field(upstream, field.number) else {
                if !self.api.newer.contains(&path) {
                    self.problems.insert(format!("{path}: {upstream} has no field {}", field.number));
                }
                continue;
            };
            let mut names = self.api.fields.get(&path).into_iter().flatten().chain([&field.name]);
            if !names.any(|name| normalized(name) == normalized(&other.name)) {
                self.problems.insert(format!("{path}: field {} of {upstream} is {}", field.number, other.name));
            }
            if self.api.types.get(&path).cloned().unwrap_or_else(|| wire_type(field)) != wire_type(&other) {
                self.problems.insert(format!("{path}: is {}, in {upstream} {}", wire_type(field), wire_type(&other)));
            } else if field.kind.contains("message") {
                // `()` stands for a message without fields.
                if field.message != "()" && !self.ours.contains_key(&field.message) {
                    self.problems.insert(format!("{path}: {} is in none of the files", field.message));
                }
                self.message(&field.message, &other.message);
            }
        }
    }

    /// Descriptors have a map as a list of entries.
    fn upstream_field(&self, message: &str, number: u64) -> Option<Field> {
        let field = self.theirs.get(message)?.iter().find(|field| field.number == number)?.clone();
        Some(match self.theirs.get(&field.message).map(Vec::as_slice) {
            Some([key, value]) if field.is_repeated && field.message.ends_with("Entry") && key.name == "key" => {
                let kind = format!("map<{}, {}>", key.kind, value.kind);
                Field { kind, is_repeated: false, message: value.message.clone(), ..field }
            }
            _ => field,
        })
    }
}

fn normalized(name: &str) -> String {
    name.replace('_', "").to_lowercase()
}

/// We keep enumerations as numbers.
fn wire_type(field: &Field) -> String {
    format!("{}{}", if field.is_repeated { "repeated " } else { "" }, field.kind.replace("enum", "int32"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = r#"
        pub struct Outer {
            #[prost(message, optional, tag = "1")]
            pub inner: Option<Nested>,
        }
        pub struct Nested {
            /// A comment.
            #[prost(int32, tag = "2")]
            pub exit_code: i32,
        }"#;

    fn entry(number: u8, parts: &[&[u8]]) -> Vec<u8> {
        let content = parts.concat();
        [&[(number << 3) | 2, u8::try_from(content.len()).expect("short")], &content[..]].concat()
    }

    /// A program with the descriptor of `Outer { Inner inner = 1; }` and `Inner { Code exitCode = 2; }`.
    fn program() -> Vec<u8> {
        let field = |name: &[u8], number, kind, type_name: &[u8]| {
            entry(2, &[&entry(1, &[name]), &[0x18, number, 0x20, 1, 0x28, kind], &entry(6, &[type_name])])
        };
        let outer = entry(4, &[&entry(1, &[b"Outer"]), &field(b"inner", 1, 11, b".v1.Inner")]);
        let inner = entry(4, &[&entry(1, &[b"Inner"]), &field(b"exitCode", 2, 14, b".v1.Code")]);
        let name = entry(1, &[b"api.proto"]);
        let package = entry(2, &[b"v1"]);
        let syntax = entry(12, &[b"proto3"]);
        [b"before".to_vec(), name, package, outer, inner, syntax, b"after".to_vec()].concat()
    }

    #[test]
    fn reports_every_kind_of_difference() {
        let api = Api { packages: vec!["v1".to_owned()], ..Api::default() };
        let theirs = descriptors::find(&program());
        for (from, to, expected) in [
            ("", "", ""),
            ("\"2\"", "\"3\"", "Nested.exit_code: v1.Inner has no field 3"),
            ("exit_code", "signal", "Nested.signal: field 2 of v1.Inner is exitCode"),
            ("int32,", "int64,", "Nested.exit_code: is int64, in v1.Inner int32"),
            ("optional", "repeated", "Outer.inner: is repeated message, in v1.Outer message"),
            ("Outer", "Other", "Other: upstream has no message Other"),
        ] {
            let mut ours = Messages::new();
            sources::parse(&SOURCE.replace(from, to), &mut ours).expect("source");
            assert_eq!(Vec::from_iter(compare(&api, &roots(&api, &ours), &ours, &theirs)).concat(), expected);
        }
    }
}
