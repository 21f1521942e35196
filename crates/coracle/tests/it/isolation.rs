//! `cargo run` starts Coracle as a user gets it, and the tests keep it away from the machine's configuration.

use std::path::{Path, PathBuf};

const PACKAGE: &str = env!("CARGO_MANIFEST_DIR");

fn sources(path: &Path) -> Vec<PathBuf> {
    match path.read_dir() {
        Ok(entries) => entries.flat_map(|entry| sources(&entry.expect("an entry").path())).collect(),
        Err(_) => Vec::from_iter(path.extension().is_some_and(|it| it == "rs").then(|| path.to_owned())),
    }
}

#[test]
fn cargo_sets_no_variable_of_coracle() {
    let config = std::fs::read_to_string(Path::new(PACKAGE).join("../../.cargo/config.toml")).expect("Cargo's file");
    assert!(!config.contains("CORACLE_"), "{config}");
}

#[test]
fn tests_that_start_the_binary_use_the_isolated_command() {
    let mut files = sources(&Path::new(PACKAGE).join("tests"));
    files.retain(|path| {
        let text = std::fs::read_to_string(path).expect("a source file");
        !path.ends_with(file!()) && text.contains("coracle_binary") && text.contains("Command::new(")
    });
    assert!(files.is_empty(), "replace Command::new by coracle_testkit::isolated_command in {files:#?}");
}
