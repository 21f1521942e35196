//! Checks the dependencies between crates against `architecture.toml`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

/// External crates for IO, tasks and randomness, which pure crates must not use.
const IMPURE: [&str; 8] = ["tokio", "hyper", "rand", "netlink-sys", "rustix", "nix", "libc", "coracle-tasks"];

/// Crates that depend on no other of ours, and that every crate may use without declaring it.
const UNDECLARED: [&str; 5] = ["json", "backoff", "budget", "tasks", "well-known"];

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Architecture {
    /// The other groups that each group may use.
    groups: BTreeMap<String, BTreeSet<String>>,
    /// The groups of which each group may use only the types and planners.
    #[serde(default)]
    pure_only: BTreeMap<String, BTreeSet<String>>,
    /// The order of the top-level modules, lowest first, for some directories below `crates`.
    #[serde(default)]
    modules: BTreeMap<String, Vec<String>>,
    crates: BTreeMap<String, Declared>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Declared {
    layer: Layer,
    uses: BTreeSet<String>,
}

/// A crate may use its own layer and the ones before it. Components do not use each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Layer {
    Types,
    Planners,
    Io,
    Components,
    Binary,
    Testing,
}

/// A crate as found on disk.
#[derive(Debug)]
struct Found {
    group: String,
    dependencies: BTreeSet<String>,
}

/// Fails if the manifests under `root` differ from `architecture.toml` or break one of its rules, or if a crate
/// breaks the order of its modules or returns text as its errors.
pub fn check(root: &Path) -> Result<()> {
    let architecture: Architecture = toml::from_str(&std::fs::read_to_string(root.join("architecture.toml"))?)?;
    compare(&architecture, &find_crates(root)?)?;
    for (directory, order) in &architecture.modules {
        crate::module_order::check(&root.join("crates").join(directory).join("src"), order)?;
    }
    crate::typed_errors::check(root)
}

fn compare(architecture: &Architecture, found: &BTreeMap<String, Found>) -> Result<()> {
    let declared = |name: &str| architecture.crates.get(name).with_context(|| format!("{name} is not declared"));
    let on_disk = |name: &str| found.get(name).with_context(|| format!("{name} is declared but does not exist"));
    architecture.crates.keys().try_for_each(|name| on_disk(name).map(drop))?;
    for (name, Found { group, dependencies }) in found {
        let Declared { layer, uses } = declared(name)?;
        let allowed = architecture.groups.get(group).with_context(|| format!("group {group} is not declared"))?;
        let ours = dependencies.iter().filter_map(|name| name.strip_prefix("coracle-"));
        let ours: BTreeSet<String> = ours.filter(|name| !UNDECLARED.contains(name)).map(str::to_owned).collect();
        ensure!(ours == *uses, "{name} uses {ours:?}, but architecture.toml declares {uses:?}");
        for used in uses {
            let used_layer = declared(used)?.layer;
            let used_group = &on_disk(used)?.group;
            let is_allowed_planner = used_layer <= Layer::Planners
                && architecture.pure_only.get(group).is_some_and(|groups| groups.contains(used_group));
            ensure!(
                used_group == group || allowed.contains(used_group) || is_allowed_planner,
                "{name}: {group} must not use {used_group}"
            );
            ensure!(used_layer <= *layer, "{name} uses {used} of a higher layer");
            ensure!((*layer, used_layer) != (Layer::Components, Layer::Components), "{name} uses the component {used}");
        }
        if *layer <= Layer::Planners {
            // `cri` names tokio's stream traits, but performs no IO.
            for impure in IMPURE.into_iter().filter(|impure| (name.as_str(), *impure) != ("cri", "tokio")) {
                ensure!(!dependencies.contains(impure), "{name} is pure and must not use {impure}");
            }
        }
    }
    Ok(())
}

/// Finds `crates/<group>/<crate>`, and `crates/<crate>` as a group of its own.
fn find_crates(root: &Path) -> Result<BTreeMap<String, Found>> {
    let mut found = BTreeMap::new();
    for group_dir in list(&root.join("crates"))? {
        let group = group_dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let dirs = if group_dir.join("Cargo.toml").exists() { vec![group_dir] } else { list(&group_dir)? };
        for path in dirs.iter().map(|dir| dir.join("Cargo.toml")) {
            let text = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
            let manifest: toml::Table = toml::from_str(&text)?;
            let package = manifest["package"]["name"].as_str().context("the package has no name")?;
            let table = manifest.get("dependencies").and_then(toml::Value::as_table);
            let dependencies = table.into_iter().flat_map(toml::Table::keys).cloned().collect();
            let name = package.strip_prefix("coracle-").unwrap_or(package);
            found.insert(name.to_owned(), Found { group: group.clone(), dependencies });
        }
    }
    Ok(found)
}

fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crates_depend_as_declared() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("workspace root");
        check(root).expect("architecture");
    }

    /// Checks a crate `a` that declares the use of `b`. Each crate is given as its group and layer.
    fn violation(a: (&str, &str), b: (&str, &str), dependencies: &[&str]) -> Option<String> {
        let text = format!(
            "groups = {{ api = [], node = ['api'], tools = [] }}\npure_only.tools = ['node']\n\
             crates.a = {{ layer = '{}', uses = ['b'] }}\ncrates.b = {{ layer = '{}', uses = [] }}",
            a.1, b.1
        );
        let found = |group: &str, dependencies: &[&str]| Found {
            group: group.to_owned(),
            dependencies: dependencies.iter().map(ToString::to_string).collect(),
        };
        let crates = BTreeMap::from([("a".to_owned(), found(a.0, dependencies)), ("b".to_owned(), found(b.0, &[]))]);
        compare(&toml::from_str(&text).expect("TOML"), &crates).err().map(|error| error.to_string())
    }

    #[test]
    fn reports_violations() {
        let types = ("api", "types");
        let io = ("node", "io");
        let component = ("node", "components");
        assert_eq!(violation(io, types, &["coracle-b", "tokio"]), None);
        assert_eq!(violation(("tools", "binary"), ("node", "planners"), &["coracle-b"]), None);
        for (a, b, dependencies, expected) in [
            (("tools", "binary"), io, &["coracle-b"][..], "a: tools must not use node"),
            (io, types, &[][..], r#"a uses {}, but architecture.toml declares {"b"}"#),
            (("api", "io"), io, &["coracle-b"], "a: api must not use node"),
            (io, component, &["coracle-b"], "a uses b of a higher layer"),
            (component, component, &["coracle-b"], "a uses the component b"),
            (types, types, &["coracle-b", "tokio"], "a is pure and must not use tokio"),
            (types, types, &["coracle-b", "libc"], "a is pure and must not use libc"),
        ] {
            assert_eq!(violation(a, b, dependencies).as_deref(), Some(expected));
        }
    }
}
