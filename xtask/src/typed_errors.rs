//! Finds functions that other crates can call and that return text as their error.

use std::path::Path;

use anyhow::{Result, ensure};

/// Fails if a `pub` function or type, or a method of a `pub` trait, has `String` or `&str` as the error of a `Result`.
pub fn check(root: &Path) -> Result<()> {
    let mut found = Vec::new();
    for file in crate::rust_files(&root.join("crates"))? {
        let name = file.strip_prefix(root)?;
        // `cli` exports only `main`, and the testkit only describes why a test fails.
        let is_exempt = name.starts_with("crates/cli") || name.starts_with("crates/testing/testkit");
        if !is_exempt && name.iter().any(|part| part == "src") {
            let source = std::fs::read_to_string(&file)?;
            found.extend(violations(&source).map(|item| format!("{}: {item}", name.display())));
        }
    }
    ensure!(found.is_empty(), "return an error type, or make these pub(crate):\n{}", found.join("\n"));
    Ok(())
}

/// Yields the first line of each such declaration in a formatted source file.
fn violations(source: &str) -> impl Iterator<Item = &str> {
    let mut rest = source;
    let mut in_public_trait = false;
    source.split_inclusive('\n').filter_map(move |line| {
        let declaration = rest.split(['{', ';']).next().unwrap_or_default();
        rest = &rest[line.len()..];
        in_public_trait = line.starts_with("pub trait ") || (in_public_trait && line.starts_with([' ', '\n']));
        let item = line.trim().strip_prefix("pub ").or(in_public_trait.then_some(line.trim()))?;
        let returned = match item.trim_start_matches("const ").trim_start_matches("async ").split(' ').next()? {
            "fn" => after_parameters(declaration)?,
            "type" => declaration,
            _ => return None,
        };
        has_text_error(returned).then_some(line.trim())
    })
}

fn after_parameters(signature: &str) -> Option<&str> {
    let list = &signature[signature.find('(')?..];
    Some(&list[closing(list, '(', ')')?..])
}

fn has_text_error(text: &str) -> bool {
    text.match_indices("Result<").any(|(start, _)| {
        let result = &text[start..];
        let arguments = closing(result, '<', '>').map_or("", |end| result[..end].trim_end_matches([',', ' ', '\n']));
        let error = arguments.rsplit_once(',').map(|(_, last)| last.trim());
        matches!(error, Some("String" | "&str" | "&'static str"))
    })
}

/// Returns the position of the bracket that closes the first one.
fn closing(text: &str, open: char, close: char) -> Option<usize> {
    let mut depth = 0;
    text.find(|c| {
        depth += i32::from(c == open) - i32::from(c == close);
        c == close && depth == 0
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_public_text_errors() {
        for (source, expected) in [
            ("pub fn a() -> Result<u8, String> {}", 1),
            ("    pub async fn a(\n b: (u8, u8),\n) -> Option<Result<Vec<u8>, &'static str>> {}", 1),
            ("pub type A = Box<dyn Fn() -> Result<(), String>>;", 1),
            (
                "pub trait A {\n    fn a() -> Result<(), String>;\n}\nimpl B {\n    fn b() -> Result<(), String> {}\n}",
                1,
            ),
            ("pub(crate) fn a() -> Result<u8, String> {}", 0),
            ("pub fn a() -> Result<BTreeMap<String, String>> {}", 0),
            ("pub fn a() -> Result<(u8, String)> {}", 0),
            ("pub fn a(b: Result<u8, String>) -> Result<String, Error> {}", 0),
        ] {
            assert_eq!(violations(source).count(), expected, "{source}");
        }
    }
}
