//! `--sort-by`.

use anyhow::{Result, ensure};
use coracle_api_meta::{Quantity, Value};
use coracle_format::JsonPath;

use super::Entry;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Missing,
    Amount(Quantity),
    /// Pieces of text, each with the length and the digits of the number after it, so that `a2` comes before `a10`.
    Text(Vec<(String, usize, String)>),
}

pub(super) fn by_field(entries: Vec<Entry>, path: &JsonPath, text: &str) -> Result<Vec<Entry>> {
    let mut keyed: Vec<_> = entries.into_iter().map(|entry| (key(path.first(&entry.object)), entry)).collect();
    ensure!(
        keyed.is_empty() || keyed.iter().any(|(key, _)| *key != Key::Missing),
        "couldn't find any field with path \"{{.{}}}\" in the list of objects",
        text.trim_matches(['{', '.', '}'])
    );
    keyed.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(keyed.into_iter().map(|(_, entry)| entry).collect())
}

fn key(value: Option<&Value>) -> Key {
    let Some(text) = value.filter(|value| !value.is_null()).map(coracle_format::go_text) else { return Key::Missing };
    if let Some(amount) = Quantity::parse(&text).ok().filter(|_| !text.starts_with(char::is_alphabetic)) {
        return Key::Amount(amount);
    }

    let mut pieces = Vec::new();
    let mut rest = text.as_str();
    while !rest.is_empty() {
        let (letters, tail) = rest.split_at(rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len()));
        rest = tail.trim_start_matches(|c: char| c.is_ascii_digit());
        let digits = tail[..tail.len() - rest.len()].trim_start_matches('0');
        pieces.push((letters.to_owned(), digits.len(), digits.to_owned()));
    }
    Key::Text(pieces)
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_api_meta::ObjectExt as _;

    #[test]
    fn numbers_sort_by_value() {
        let values = coracle_json::json!([null, "500m", 2, "10", "1Gi", "a2", "a10", "a10b", "b", "m"]);
        assert!(values.items().windows(2).all(|pair| key(pair.first()) < key(pair.last())));
    }
}
