//! Finds the paths in the value of a flag.

use clap::{Arg, ValueHint};

use super::keys::key_of;

/// Returns the paths in one value.
pub fn find<'a>(argument: &Arg, value: &'a str) -> Vec<&'a str> {
    split(argument, value).0
}

/// Returns one value with other paths, or the first error of `replacement`.
pub fn replace<E>(argument: &Arg, value: &str, replacement: impl Fn(&str) -> Result<String, E>) -> Result<String, E> {
    let (paths, rest) = split(argument, value);
    Ok(paths.into_iter().map(replacement).collect::<Result<Vec<_>, E>>()?.join(",") + rest)
}

/// Returns the paths, and the text after them.
fn split<'a>(argument: &Arg, value: &'a str) -> (Vec<&'a str>, &'a str) {
    match (key_of(argument), argument.get_value_hint()) {
        _ if value.is_empty() => (Vec::new(), value),
        // Standard output.
        ("audit-log-path", _) if value == "-" => (Vec::new(), value),
        ("discovery-file", _) if value.starts_with("https://") => (Vec::new(), value),
        // CERT,KEY[:NAMES]
        ("tls-sni-cert-key", _) => {
            let (files, names) = value.split_at(value.find(':').unwrap_or(value.len()));
            (files.split(',').collect(), names)
        }
        (_, ValueHint::AnyPath | ValueHint::FilePath | ValueHint::DirPath) => (vec![value], ""),
        _ => (Vec::new(), value),
    }
}
