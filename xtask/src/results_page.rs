//! The generated blocks of the manual's page of test results.

use std::fs;

use anyhow::{Context as _, Result};

use crate::dist::workspace;

/// The page's path in the repository.
pub const PATH: &str = "docs/reference/conformance.md";

/// Replaces the result of `cargo xtask COMMAND`.
pub fn write(command: &str, block: &str) -> Result<()> {
    let page = replace(&read()?, command, block)?;
    fs::write(workspace().join(PATH), page).with_context(|| format!("write {PATH}"))
}

fn read() -> Result<String> {
    fs::read_to_string(workspace().join(PATH)).with_context(|| format!("read {PATH}"))
}

fn replace(page: &str, command: &str, block: &str) -> Result<String> {
    let marker = format!("<!-- result of cargo xtask {command} -->\n");
    let parts = page.split_once(&marker).and_then(|(before, rest)| Some((before, &rest[rest.find("<!-- end -->")?..])));
    let (before, after) = parts.with_context(|| format!("{PATH} has no block for {command}"))?;
    Ok([before, &marker, block, after].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_has_a_block_of_its_own() {
        let commands = ["conformance", "conformance --further", "critest", "node-tests", "gate"];
        let mut page = read().expect("the page");
        for command in commands {
            page = replace(&page, command, command).expect("a block");
        }
        assert!(commands.iter().all(|command| page.contains(&format!("{command} -->\n{command}<!-- end"))));
    }
}
