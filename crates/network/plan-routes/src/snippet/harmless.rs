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
            // Without its semicolon, a directive takes the next one as arguments. nginx would reject that.
            Some("harmless") => !self.arguments.iter().any(|word| may_guard(word)),
            Some("block") => !self.block.is_empty() && self.block.iter().all(Directive::is_harmless),
            Some(argument @ ("on" | "off")) => self.arguments == [argument],
            Some(version @ "TLSv1.2") => {
                self.arguments.iter().any(|word| word == version) && !self.arguments.iter().any(|word| may_guard(word))
            }
            _ => false,
        }
    }
}

fn may_guard(name: &str) -> bool {
    CLASSES.get(name).is_some_and(|class| *class != "harmless")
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
    fn a_missing_semicolon_hides_no_guard() {
        assert!(is_harmless("expires 1d;"));
        assert!(!is_harmless("expires 1d\ndeny all;"));
        assert!(!is_harmless("expires 1d\nauth_basic closed;"));
    }

    #[test]
    fn each_directive_has_one_valid_class() {
        assert_eq!(classified().count(), CLASSES.len());
        for (name, class) in classified() {
            assert!(["harmless", "block", "on", "off", "TLSv1.2", "guard"].contains(&class), "{name}");
        }
    }

    #[test]
    fn stricter_tls_than_the_proxys_is_a_guard() {
        let snippets = ["ssl_protocols TLSv1.2 TLSv1.3;", "ssl_protocols TLSv1.3;", "ssl_verify_depth 0;"];
        assert_eq!(snippets.map(is_harmless), [true, false, false]);
    }
}
