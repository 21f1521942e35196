//! Decides by `directives.txt` whether a directive may be left out.

use std::collections::HashMap;
use std::sync::LazyLock;

use super::syntax::{self, Directive};

static CLASSES: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| classified().collect());

/// Returns whether a snippet is in nginx's syntax, and has only harmless directives.
pub(crate) fn is_harmless(text: &str) -> bool {
    syntax::parse(text).is_some_and(|all| all.iter().all(Directive::is_harmless))
}

impl Directive {
    /// An unknown directive may guard something, so it is not harmless.
    pub fn is_harmless(&self) -> bool {
        match CLASSES.get(self.name.as_str()).copied() {
            Some("harmless") => true,
            Some("block") => !self.block.is_empty() && self.block.iter().all(Directive::is_harmless),
            Some(argument @ ("on" | "off")) => self.arguments == [argument],
            _ => false,
        }
    }
}

/// Yields each directive with its class.
fn classified() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = include_str!("directives.txt").lines().filter(|line| !line.starts_with('#'));
    let lines = lines.filter_map(|line| line.split_once(": "));
    lines.flat_map(|(class, names)| names.split(' ').map(move |name| (name, class)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_directive_has_one_valid_class() {
        assert_eq!(classified().count(), CLASSES.len());
        for (name, class) in classified() {
            assert!(["harmless", "block", "on", "off", "guard"].contains(&class), "{name}");
        }
    }
}
