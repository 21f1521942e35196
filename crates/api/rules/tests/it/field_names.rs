//! Checks the field names in the source of the API's rules, and of the planners that read dynamic objects, against the schemas.
//!
//! A rule that looks up a mistyped name finds nothing, and so it silently checks nothing. Names reach a lookup through
//! helpers, loops and tables. So every string literal that could be a field name or a dotted path is checked, wherever
//! it stands. Chained lookups must also form a path: `get("spec").get("phase")` fails, although both fields exist.
//!
//! The planners' literals are mostly file names and words of messages, so only their lookups are checked.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use coracle_api_meta::KubeVersion;
use coracle_api_schema::{Schemas, Type, TypeId, builtin_of};
use coracle_api_types::catalogue::CATALOGUE;
use regex::Regex;

/// The checked sources, below `crates/api`.
const DIRECTORIES: [&str; 2] = ["rules/src", "access/src/admission"];

/// Each line has a file and its literals that are rightly not in a schema.
const EXCEPTIONS: &str = include_str!("data/not-fields.txt");

/// The sources whose lookups are checked, below `crates`.
const PLANNERS: [&str; 4] = ["lifecycle", "common/plan-recreate", "network/plan-routes", "tools/insight"];

/// Each line has a crate and the names that it looks up in custom resources and other documents without a built-in schema.
const FOREIGN_FIELDS: &str = include_str!("data/foreign-fields.txt");

/// Values that many files compare with. They are not allowed in a lookup.
const COMMON_VALUES: [&str; 5] = ["true", "false", "cpu", "memory", "windows"];

/// Comments, characters and raw strings are matched only so that their quotes start no literal.
static LITERAL: LazyLock<Regex> =
    LazyLock::new(|| regex(r##"//.*|'\\?"'|r#"(?s:.*?)"#|"(?<text>(?:\\(?s:.)|[^"\\])*)""##));

static NAME_OR_PATH: LazyLock<Regex> = LazyLock::new(|| regex(r"^[a-z][a-zA-Z0-9_]*(\.[a-zA-Z0-9_]+)*$"));

/// Domains, sysctls, API versions, and names of types such as `core.v1.Taint`.
static QUALIFIED_NAME: LazyLock<Regex> =
    LazyLock::new(|| regex(r"\.(io|com|org)$|^(net|kernel)\.|(^|\.)v[0-9](beta[0-9])?($|\.)"));

static LOOKUP: LazyLock<Regex> = LazyLock::new(|| {
    regex(
        r#"(?x)
        # A chain of methods or of indexes
        (\s* \. (get|get_mut|get_path|has|str_field|int_field|bool_field) \( "[\w.]+" \) )+
        | [\w)] (\[ "\w+" \])+
        # A path as a slice
        | ( \.(at|items_at|str_at)\( | \b(at|count|flag|get_or_null|int|is_true|list|text_or)\(&?\w+,\s ) &\[ ("\w+",?\s*)+
        # The functions of `edit`
        | \b(set_default|default_\w+|ensure_object|object_mut|items_mut|set_field|remove_field)\(\w+,\s "\w+"
        "#,
    )
});

/// For each field name, the types that it has in any struct of any Kubernetes version.
static FIELDS: LazyLock<HashMap<&str, Vec<(&Schemas, TypeId)>>> = LazyLock::new(|| {
    let mut fields: HashMap<_, Vec<_>> = HashMap::new();
    for schemas in KubeVersion::all().map(builtin_of) {
        for ty in &schemas.types {
            let Type::Struct(parent) = ty else { continue };
            for field in &parent.fields {
                fields.entry(field.name.as_str()).or_default().push((schemas, field.ty));
            }
        }
    }
    fields
});

#[test]
fn rules_name_only_fields_of_the_schemas() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("crates/api");
    let mut found = BTreeSet::new();
    for file in DIRECTORIES.iter().flat_map(|directory| sources(&root.join(directory))) {
        let source = std::fs::read_to_string(&file).expect("read a source file");
        let file = file.strip_prefix(root).expect("below the root").display();
        found.extend(unknown_names(&source).into_iter().map(|name| format!("{file}: {name}")));
    }

    assert_listed(&found, EXCEPTIONS, "not-fields.txt");
}

#[test]
fn planners_look_up_only_fields_of_the_schemas() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("crates");
    let mut found = BTreeSet::new();
    for file in PLANNERS.iter().flat_map(|directory| sources(&root.join(directory))) {
        let name = file.strip_prefix(root).expect("below the root").to_string_lossy();
        let Some((package, _)) = name.strip_suffix(".rs").and_then(|name| name.split_once("/src/")) else { continue };

        let source = std::fs::read_to_string(&file).expect("read a source file");
        let unknown = lookups(production(&source)).filter(|path| !is_in_a_schema(path));
        found.extend(unknown.map(|path| format!("{package}: {path}")));
    }

    assert_listed(&found, FOREIGN_FIELDS, "foreign-fields.txt");
}

fn assert_listed(found: &BTreeSet<String>, exceptions: &str, list_name: &str) {
    let mut listed = BTreeSet::new();
    for line in exceptions.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (file, names) = line.split_once(": ").expect("FILE: NAME...");
        listed.extend(names.split(' ').map(|name| format!("{file}: {name}")));
    }

    let unknown: Vec<_> = found.difference(&listed).collect();
    let unused: Vec<_> = listed.difference(found).collect();
    assert!(
        unknown.is_empty() && unused.is_empty(),
        "no schema has these fields; correct them, or list them in data/{list_name}: {unknown:#?}\n\
         these entries of that file match nothing: {unused:#?}"
    );
}

#[test]
fn finds_mistyped_names() {
    for (source, expected) in [
        (r#"pod.get("spec").bool_field("hostPID") // "hostPid""#, ""),
        (r#"pod.str_at(&["metadata", "labels", "name"])"#, ""),
        (r#"spec.bool_field("hostPid")"#, "hostPid"),
        (r#"spec.has("HostPID")"#, "HostPID"),
        (r#"spec.get("windows")"#, "windows"),
        (r#"for field in ["hostIPC", "host_pid"] {}"#, "host_pid"),
        (r#"pod.get("spec").get("phase")"#, "spec.phase"),
        (r#"pod.get_path("spec.phase")"#, "spec.phase"),
        (r#"pod["spec"]["phase"]"#, "spec.phase"),
        (r#"pod.str_at(&["spec", "phase"])"#, "spec.phase"),
    ] {
        assert_eq!(Vec::from_iter(unknown_names(source)).join(" "), expected, "{source}");
    }
}

/// Returns the names and paths in a file's production code that no schema has.
fn unknown_names(source: &str) -> BTreeSet<String> {
    let source = production(source);
    let candidates = literals(source).filter(|text| could_be_field(text)).map(str::to_owned);

    candidates.chain(lookups(source)).filter(|path| !is_in_a_schema(path)).collect()
}

fn production(source: &str) -> &str {
    source.split_once("#[cfg(test)]\nmod tests {").map_or(source, |(production, _)| production)
}

/// Returns the dotted path of each lookup.
fn lookups(source: &str) -> impl Iterator<Item = String> {
    LOOKUP.find_iter(source).map(|lookup| Vec::from_iter(literals(lookup.as_str())).join("."))
}

fn literals(source: &str) -> impl Iterator<Item = &str> {
    LITERAL.captures_iter(source).filter_map(|literal| Some(literal.name("text")?.as_str()))
}

fn could_be_field(text: &str) -> bool {
    let names_a_resource = CATALOGUE.iter().any(|resource| {
        resource.plural == text || resource.group == text || resource.subresources.iter().any(|sub| sub.name == text)
    });
    NAME_OR_PATH.is_match(text) && !QUALIFIED_NAME.is_match(text) && !COMMON_VALUES.contains(&text) && !names_a_resource
}

fn is_in_a_schema(path: &str) -> bool {
    let names: Vec<&str> = path.split('.').collect();
    FIELDS.get(names[0]).is_some_and(|types| types.iter().any(|(schemas, ty)| has_path(schemas, *ty, &names[1..])))
}

fn has_path(schemas: &Schemas, ty: TypeId, path: &[&str]) -> bool {
    let Some((name, rest)) = path.split_first() else { return true };
    match schemas.get(ty) {
        Type::Struct(parent) => parent.field(name).is_some_and(|field| has_path(schemas, field.ty, rest)),
        Type::List(list) => has_path(schemas, list.item, path),
        Type::Map(map) => has_path(schemas, map.value, rest),
        Type::Scalar(_) | Type::Any => false,
    }
}

/// Returns the files at or below `path`, without the modules that only tests use.
fn sources(path: &Path) -> Vec<PathBuf> {
    if ["tests", "tests.rs", "testing.rs"].iter().any(|name| path.ends_with(name)) {
        return Vec::new();
    }
    if path.is_dir() {
        let entries = path.read_dir().expect("list a directory");
        return entries.flat_map(|entry| sources(&entry.expect("an entry").path())).collect();
    }
    vec![path.to_owned()]
}

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("a valid pattern")
}
