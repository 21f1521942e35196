//! Wildcards in `COPY` sources, and `.dockerignore`. Source: Go `filepath.Match`; moby/patternmatcher.

use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use regex::Regex;

use crate::Result;
use crate::error::invalid;

const WILDCARDS: [char; 4] = ['*', '?', '[', '\\'];

pub(crate) fn has_wildcard(text: &str) -> bool {
    text.contains(WILDCARDS)
}

/// Removes `.`, `..` and the leading slash without looking at files. `..` stops at the root.
pub(crate) fn clean(path: &Path) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => _ = cleaned.pop(),
            _ => {}
        }
    }
    cleaned
}

/// Compiles a pattern that matches a path and everything below it.
pub(crate) fn compile(pattern: &str) -> Result<Regex> {
    let mut regex = String::from("(?s)^");
    let mut characters = pattern.chars().peekable();
    let mut in_class = false;
    let literal = |character: char| regex::escape(character.encode_utf8(&mut [0; 4]));
    while let Some(character) = characters.next() {
        match character {
            '\\' => regex += &literal(characters.next().unwrap_or('\\')),
            '[' | ']' if in_class == (character == ']') => {
                in_class = !in_class;
                regex.push(character);
                regex.extend(characters.next_if(|next| in_class && *next == '^'));
            }
            '-' if in_class => regex.push('-'),
            _ if in_class => regex += &literal(character),
            '*' if characters.next_if_eq(&'*').is_some() => {
                regex += if characters.next_if_eq(&'/').is_some() { "(.*/)?" } else { ".*" };
            }
            '*' => regex += "[^/]*",
            '?' => regex += "[^/]",
            _ => regex += &literal(character),
        }
    }
    Regex::new(&(regex + "(/|$)")).map_err(|_| invalid!("invalid pattern {pattern:?}"))
}

/// The rules of a `.dockerignore` file.
#[derive(Debug, Default)]
pub(crate) struct Ignore(Vec<Rule>);

#[derive(Debug)]
struct Rule {
    pattern: String,
    regex: Regex,
    is_exception: bool,
    /// The pattern up to its first wildcard.
    prefix: String,
}

impl Ignore {
    pub fn parse(file: &str, text: &str) -> Result<Self> {
        let mut rules = Self::default();
        for (line, number) in text.lines().zip(1..).filter(|(line, _)| !line.starts_with('#')) {
            rules.push(line).map_err(|error| error.at(file, number))?;
        }
        Ok(rules)
    }

    /// Returns the rules for patterns such as those of `--exclude`.
    pub fn of<'a>(patterns: impl IntoIterator<Item = &'a str>) -> Result<Self> {
        let mut rules = Self::default();
        patterns.into_iter().try_for_each(|pattern| rules.push(pattern))?;
        Ok(rules)
    }

    fn push(&mut self, line: &str) -> Result<()> {
        let is_exception = line.trim().starts_with('!');
        let pattern = clean(Path::new(line.trim()[usize::from(is_exception)..].trim()));
        let pattern = pattern.to_string_lossy();
        if !pattern.is_empty() {
            let prefix = pattern.split(WILDCARDS).next().unwrap_or_default().to_owned();
            self.0.push(Rule { regex: compile(&pattern)?, pattern: pattern.into_owned(), is_exception, prefix });
        }
        Ok(())
    }

    /// Returns the rules as cleaned lines.
    pub fn lines(&self) -> Vec<String> {
        self.0.iter().map(|rule| format!("{}{}", if rule.is_exception { "!" } else { "" }, rule.pattern)).collect()
    }

    /// Whether the last rule that matches the path or one of its parents excludes it.
    pub fn excludes(&self, path: &Path) -> bool {
        let path = path.to_string_lossy();
        !path.is_empty() && self.0.iter().rfind(|rule| rule.regex.is_match(&path)).is_some_and(|it| !it.is_exception)
    }

    /// Whether an exception could match something in the directory `dir`.
    pub fn may_include_below(&self, dir: &Path) -> bool {
        let dir = [dir.as_os_str().as_bytes(), b"/"].concat();
        let mut prefixes = self.0.iter().filter(|rule| rule.is_exception).map(|rule| rule.prefix.as_bytes());
        prefixes.any(|prefix| prefix.starts_with(&dir) || dir.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_matching_rule_decides() {
        let text = "# comment\n/build/\n*.md\n ! README.md \n**/*.py[co]\ndocs\n!docs/api/*.txt\ntemp?\n";
        let ignore = Ignore::parse(".dockerignore", text).unwrap();
        for path in ["build", "build/a/b", "a.md", "a.pyc", "a/b/c.pyo", "docs/api/a.html", "temp1"] {
            assert!(ignore.excludes(Path::new(path)), "{path}");
        }
        for path in ["builder", "src/build", "README.md", "sub/a.md", "a.py", "docs/api/a.txt", "temp", "# comment"] {
            assert!(!ignore.excludes(Path::new(path)), "{path}");
        }
        assert!(ignore.may_include_below(Path::new("docs")) && !ignore.may_include_below(Path::new("build")));
        assert_eq!(Ignore::parse("f", "a\n[b").unwrap_err().to_string(), "f:2: invalid pattern \"[b\"");
    }
}
