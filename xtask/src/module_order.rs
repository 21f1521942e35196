//! Checks that a crate's top-level modules use each other only in the order that `architecture.toml` declares.

use std::path::Path;

use anyhow::{Result, ensure};

/// Fails if a module in the directory `src` is missing from `order`, or uses a module that comes after it.
pub fn check(src: &Path, order: &[String]) -> Result<()> {
    for module in order {
        let path = src.join(module);
        ensure!(path.is_dir() || path.with_extension("rs").is_file(), "{} does not exist", path.display());
    }

    let mut found = Vec::new();
    for file in crate::rust_files(src)? {
        let name = file.strip_prefix(src)?.to_string_lossy();
        if name != "lib.rs" {
            found.extend(violations(&name, &std::fs::read_to_string(&file)?, order));
        }
    }
    ensure!(found.is_empty(), "{} breaks the order of its modules:\n{}", src.display(), found.join("\n"));
    Ok(())
}

/// Checks the production code of one formatted file. The crate root's re-exports are not allowed either, because they
/// hide which module is used.
fn violations(file: &str, source: &str, order: &[String]) -> Vec<String> {
    let path: Vec<&str> = file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
    let module = path[0];
    let Some(position) = order.iter().position(|declared| declared == module) else {
        return vec![format!("{file}: {module} is not declared")];
    };

    let source = source.split_once("#[cfg(test)]\nmod tests {").map_or(source, |(production, _)| production);
    let code: String = source.split_inclusive('\n').filter(|line| !line.trim_start().starts_with("//")).collect();
    let relative_root = "super::".repeat(path.len());
    let paths = code.split("crate::").skip(1).chain(code.split(&relative_root).skip(1));

    paths
        .flat_map(first_segments)
        .filter(|used| !order[..=position].iter().any(|allowed| allowed == used))
        .map(|used| format!("{file}: {module} must not use {used}"))
        .collect()
}

/// Returns `a` for a text that begins with `a::b`, and `a` and `d` for `{a::{b, c}, d}`.
fn first_segments(text: &str) -> Vec<&str> {
    fn name(text: &str) -> Option<&str> {
        let name = text.trim_start().split(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | '*')).next();
        name.filter(|name| !name.is_empty())
    }

    let mut names = Vec::from_iter(name(text));
    let mut depth = 0;
    for (at, c) in text.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        match (depth, c) {
            (0, _) => break,
            (1, '{' | ',') => names.extend(name(&text[at + 1..])),
            _ => {}
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_uses_of_higher_modules() {
        let order = ["storage", "registry", "http"].map(str::to_owned);
        for (file, source, expected) in [
            ("registry/get.rs", "use crate::{storage::{self, Key}, registry};\n/// See [`crate::http`].", None),
            ("registry/get.rs", "use super::list;\nuse http::Method;", None),
            ("registry/get.rs", "crate::http::reply()", Some("registry must not use http")),
            (
                "registry/get.rs",
                "use crate::{\n    storage::{a, b},\n    http,\n};",
                Some("registry must not use http"),
            ),
            ("registry/get.rs", "use super::super::http;", Some("registry must not use http")),
            ("storage/mod.rs", "use super::registry;", Some("storage must not use registry")),
            ("storage.rs", "use crate::Server;", Some("storage must not use Server")),
            ("cache.rs", "", Some("cache is not declared")),
        ] {
            let expected = Vec::from_iter(expected.map(|message| format!("{file}: {message}")));
            assert_eq!(violations(file, source, &order), expected);
        }
    }
}
