//! Prints how much machine code each crate emits. Build time follows that figure, which does not depend on the machine.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::Command;

use anyhow::{Context as _, Result};
use coracle_json::Value;

use crate::dist::{build_messages, output};

/// Makes a release build, and prints the bytes of code in each library, before the linker drops any.
pub fn run() -> Result<()> {
    let mut sizes = BTreeMap::new();
    for (name, path) in libraries(&build_messages("release", None)?)? {
        let sections = output(Command::new("size").args(["--format=sysv", &path]))?;
        *sizes.entry(name).or_default() += code_bytes(&sections);
    }

    print!("{}", table(&sizes));
    Ok(())
}

/// Returns the name and file of each library in cargo's messages, except those of build scripts and macros.
fn libraries(messages: &str) -> Result<Vec<(String, String)>> {
    let messages: Vec<Value> = messages.lines().map(coracle_json::from_str).collect::<Result<_, _>>()?;
    let binary = messages.iter().find_map(|message| message["executable"].as_str());
    let (directory, _) = binary.and_then(|path| path.rsplit_once('/')).context("cargo built no executable")?;

    let library = |message: &Value| {
        let mut files = message["filenames"].as_array()?.iter().filter_map(Value::as_str);
        let file = files.find(|file| file.starts_with(directory) && file.ends_with(".rlib"))?;
        Some((message["target"]["name"].as_str()?.to_owned(), file.to_owned()))
    };
    Ok(messages.iter().filter_map(library).collect())
}

/// Adds up the text sections in the output of `size`.
fn code_bytes(sections: &str) -> u64 {
    let text = sections.lines().filter(|line| line.starts_with(".text"));
    text.filter_map(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok()).sum()
}

fn table(sizes: &BTreeMap<String, u64>) -> String {
    let mut rows: Vec<_> = sizes.iter().map(|(name, bytes)| (name.as_str(), *bytes)).collect();
    rows.sort_by_key(|(_, bytes)| Reverse(*bytes));

    let ours = rows.iter().filter(|(name, _)| name.starts_with("coracle")).map(|(_, bytes)| bytes).sum();
    rows.extend([("(Coracle's crates)", ours), ("(all)", sizes.values().sum())]);

    let mut text = String::new();
    for (name, bytes) in rows {
        let _ = writeln!(text, "{bytes:>9} {name}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_the_libraries_of_the_binary() {
        let messages = r#"{"target":{"name":"syn"},"filenames":["/t/release/deps/libsyn.rlib"]}
{"target":{"name":"h2"},"filenames":["/t/x/release/deps/libh2.rmeta","/t/x/release/deps/libh2.rlib"]}
{"target":{"name":"coracle"},"filenames":["/t/x/release/coracle"],"executable":"/t/x/release/coracle"}
{"reason":"build-finished"}"#;
        assert_eq!(libraries(messages).expect("messages"), [("h2".into(), "/t/x/release/deps/libh2.rlib".into())]);
    }

    #[test]
    fn counts_code_and_no_data() {
        let sections = "a.o (ex liba.rlib):\nsection size addr\n.text 1 0\n.text.f 20 0\n.rodata.f 300 0\nTotal 321\n";
        assert_eq!(code_bytes(sections), 21);
    }

    #[test]
    fn lists_the_largest_first_and_then_the_sums() {
        let table = table(&[("coracle_json".to_owned(), 1), ("h2".to_owned(), 20)].into());
        let lines: Vec<_> = table.lines().map(str::trim).collect();
        assert_eq!(lines, ["20 h2", "1 coracle_json", "1 (Coracle's crates)", "21 (all)"]);
    }
}
