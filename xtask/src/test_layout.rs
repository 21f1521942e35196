//! Checks that every crate lays out its tests as CONTRIBUTING.md says, and that its manifest hides none of them.

use std::path::{Path, PathBuf};

#[test]
fn tests_are_where_the_runners_look() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("workspace root");
    let files = [files_below(&root.join("crates")), files_below(&root.join("xtask"))].concat();
    let crates = files.iter().filter(|file| file.ends_with("Cargo.toml")).filter_map(|file| file.parent());
    let found: Vec<String> = crates
        .flat_map(|dir| problems(dir).into_iter().map(move |problem| format!("{}: {problem}", dir.display())))
        .collect();
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn reports_each_kind_of_mistake() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for (name, text) in [
        ("Cargo.toml", "lib = { test = false, doctest = false }"),
        ("src/lib.rs", "/// ```\n/// ```\n#[test]\n"),
        ("tests/extra.rs", ""),
        ("tests/host/main.rs", ""),
    ] {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        std::fs::write(path, text).expect("a file");
    }
    assert_eq!(
        problems(dir.path()),
        [
            "tests/extra.rs is a test target: make it a module of tests/it or tests/host",
            "the target `host` needs `test = false`",
            "`test = false` hides the unit tests",
            "`doctest = false` hides an example in the documentation",
        ]
    );
}

fn problems(dir: &Path) -> Vec<String> {
    let manifest: toml::Table = toml::from_str(&read(&dir.join("Cargo.toml"))).expect("a manifest");
    let is_off = |target: &toml::Value, key: &str| target.get(key).and_then(toml::Value::as_bool) == Some(false);
    let mut problems = Vec::new();
    for file in files_below(&dir.join("tests")) {
        let relative = file.strip_prefix(dir).expect("below the crate").to_string_lossy();
        match relative.split('/').collect::<Vec<_>>()[1..] {
            ["it" | "host", "main.rs"] => {}
            [name] | [_, name @ "main.rs"] if name.ends_with(".rs") => {
                problems.push(format!("{relative} is a test target: make it a module of tests/it or tests/host"));
            }
            _ => {}
        }
    }
    let mut targets = manifest.get("test").and_then(toml::Value::as_array).into_iter().flatten();
    let is_declared = targets.any(|target| target["name"].as_str() == Some("host") && is_off(target, "test"));
    if dir.join("tests/host").exists() && !is_declared {
        problems.push("the target `host` needs `test = false`".to_owned());
    }
    let sources = files_below(&dir.join("src")).into_iter().filter(|file| file.extension() == Some("rs".as_ref()));
    let source: String = sources.map(|file| read(&file)).collect();
    let lib_has_no = |key: &str| manifest.get("lib").is_some_and(|lib| is_off(lib, key));
    if lib_has_no("test") && (source.contains("#[test]") || source.contains("#[tokio::test")) {
        problems.push("`test = false` hides the unit tests".to_owned());
    }
    // Fences come in pairs, and the first of a pair names the language.
    let fences = source.lines().filter_map(|line| line.split_once("/// ```").or(line.split_once("//! ```")));
    if lib_has_no("doctest") && fences.step_by(2).any(|(_, language)| ["", "rust", "no_run"].contains(&language)) {
        problems.push("`doctest = false` hides an example in the documentation".to_owned());
    }
    problems
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
