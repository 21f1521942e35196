//! Quotes and variables in the arguments of instructions. Source: BuildKit `frontend/dockerfile/shell`.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::Result;
use crate::error::invalid;

const NESTING_MAX: usize = 32;
/// A value that doubles in each instruction would otherwise exhaust memory.
const WORD_BYTES_MAX: usize = 1 << 20;
/// The same for all words of a build together.
const BUILD_BYTES_MAX: usize = 64 << 20;

/// Counts the bytes that a build's words have expanded to. Clones share the count.
#[derive(Debug, Clone, Default)]
pub(crate) struct Budget(Arc<AtomicUsize>);

impl Budget {
    /// Passes an expanded word on, unless it is one too many.
    pub fn spend(&self, word: String) -> Result<String> {
        if self.0.fetch_add(word.len(), Ordering::Relaxed) > BUILD_BYTES_MAX {
            return Err(invalid!("the variables expand to more than {BUILD_BYTES_MAX} bytes in all"));
        }
        Ok(word)
    }
}

pub(crate) type Variables = BTreeMap<String, String>;

/// Splits at whitespace outside quotes and `${...}`. The words keep their quotes and escapes.
pub(crate) fn split_words(text: &str, escape: char) -> Vec<&str> {
    let mut words = Vec::new();
    let mut start = None;
    let mut closer = None;
    let mut is_escaped = false;
    for (index, character) in text.char_indices() {
        if character.is_whitespace() && closer.is_none() && !is_escaped {
            words.extend(start.take().map(|start| &text[start..index]));
            continue;
        }
        start.get_or_insert(index);
        match character {
            _ if is_escaped => is_escaped = false,
            _ if character == escape && closer != Some('\'') => is_escaped = true,
            _ if closer == Some(character) => closer = None,
            '"' | '\'' if closer.is_none() => closer = Some(character),
            '{' if closer.is_none() && text[..index].ends_with('$') => closer = Some('}'),
            _ => {}
        }
    }
    words.extend(start.map(|start| &text[start..]));
    words
}

/// Removes quotes and escapes, and expands variables.
pub(crate) fn expand(text: &str, escape: char, variables: &Variables) -> Result<String> {
    Lexer { input: text.chars().peekable(), escape, variables: Some(variables), depth: 0 }.word(text)
}

/// Removes quotes and escapes.
pub(crate) fn unquote(text: &str, escape: char) -> Result<String> {
    Lexer { input: text.chars().peekable(), escape, variables: None, depth: 0 }.word(text)
}

/// Expands variables and removes escapes in the heredoc of a `COPY`, where quotes are ordinary characters.
pub(crate) fn expand_heredoc(text: &str, variables: &Variables) -> Result<String> {
    let mut lexer = Lexer { input: text.chars().peekable(), escape: '\\', variables: Some(variables), depth: 0 };
    let mut output = String::new();
    while let Some(character) = lexer.input.next() {
        match character {
            '$' => lexer.append_variable(&mut output)?,
            '\\' => output.extend(lexer.input.next()),
            _ => output.push(character),
        }
    }
    Ok(output)
}

struct Lexer<'a> {
    input: Peekable<Chars<'a>>,
    escape: char,
    /// `None` leaves `$` alone.
    variables: Option<&'a Variables>,
    depth: usize,
}

impl Lexer<'_> {
    fn word(&mut self, text: &str) -> Result<String> {
        self.until(&[]).map_err(|error| invalid!("failed to process {text:?}: {error}"))
    }

    /// Reads up to one of `stops`, which stays in the input, or to the end.
    fn until(&mut self, stops: &[char]) -> Result<String> {
        let mut output = String::new();
        while let Some(character) = self.input.next_if(|next| !stops.contains(next)) {
            match character {
                '\'' => {
                    output.extend(std::iter::from_fn(|| self.input.next_if(|next| *next != '\'')));
                    self.input.next().ok_or_else(|| invalid!("missing the closing '"))?;
                }
                '"' => output += &self.quoted()?,
                '$' => self.append_variable(&mut output)?,
                _ if character == self.escape => output.extend(self.input.next()),
                _ => output.push(character),
            }
        }
        Ok(output)
    }

    fn quoted(&mut self) -> Result<String> {
        let mut output = String::new();
        let escape = self.escape;
        loop {
            match self.input.next() {
                Some('"') => return Ok(output),
                None => return Err(invalid!("missing the closing \"")),
                Some('$') => self.append_variable(&mut output)?,
                Some(character) if character == escape => {
                    let is_special = |next: &char| ['$', '"', escape].contains(next);
                    output.push(self.input.next_if(is_special).unwrap_or(escape));
                }
                Some(character) => output.push(character),
            }
        }
    }

    /// Appends the value of what follows a `$`.
    fn append_variable(&mut self, output: &mut String) -> Result<()> {
        let Some(variables) = self.variables else {
            output.push('$');
            return Ok(());
        };
        let is_braced = self.input.next_if_eq(&'{').is_some();
        let name: String = self.name();
        let value = variables.get(&name).map(String::as_str);
        self.depth += 1;
        match (is_braced, name.is_empty()) {
            _ if self.depth > NESTING_MAX => return Err(invalid!("variables are nested too deeply")),
            (false, true) => output.push('$'),
            (false, false) => output.push_str(value.unwrap_or_default()),
            (true, true) => return Err(invalid!("bad substitution")),
            (true, false) => {
                *output += &self.modified(&name, value)?;
                self.input.next_if_eq(&'}').ok_or_else(|| invalid!("missing the closing }}"))?;
            }
        }
        self.depth -= 1;
        if output.len() > WORD_BYTES_MAX {
            return Err(invalid!("the value is longer than {WORD_BYTES_MAX} bytes"));
        }
        Ok(())
    }

    /// Reads the name of a variable. A shell's `$1` and `$@` are names too, which have no value here.
    fn name(&mut self) -> String {
        if let Some(special) = self.input.next_if(|next| "@*#?-$!".contains(*next)) {
            return special.to_string();
        }
        let is_number = self.input.peek().is_some_and(char::is_ascii_digit);
        let is_part = |it: &char| if is_number { it.is_ascii_digit() } else { it.is_alphanumeric() || *it == '_' };
        std::iter::from_fn(|| self.input.next_if(is_part)).collect()
    }

    /// Reads a pattern up to one of `stops`. Returns it as a regular expression, with `star` for each `*`.
    fn pattern(&mut self, stops: &[char], star: &str) -> Result<String> {
        let mut pattern = String::new();
        let stops = [stops, &[self.escape]].concat();
        loop {
            pattern += &regex::escape(&self.until(&stops)?).replace("\\*", star).replace("\\?", ".");
            if self.input.next_if_eq(&self.escape).is_none() {
                return Ok(pattern);
            }
            pattern += &regex::escape(&String::from_iter(self.input.next()));
        }
    }

    /// Applies what follows the name in `${name...}`.
    fn modified(&mut self, name: &str, value: Option<&str>) -> Result<String> {
        let text = value.unwrap_or_default();
        let has_colon = self.input.next_if_eq(&':').is_some();
        let is_set = value.is_some_and(|value| !has_colon || !value.is_empty());
        let operator = self.input.next_if(|next| *next != '}');
        let is_doubled = operator.is_some_and(|it| "#%/".contains(it) && self.input.next_if_eq(&it).is_some());
        let star = if is_doubled || operator == Some('/') { ".*" } else { ".*?" };
        let (operand, pattern) = match operator {
            Some('/') => (String::new(), self.pattern(&['/', '}'], star)?),
            Some('#' | '%') => (String::new(), self.pattern(&['}'], star)?),
            _ => (self.until(&['}'])?, String::new()),
        };
        let compile = |pattern: String| regex::Regex::new(&pattern).map_err(|_| invalid!("the pattern is too long"));
        Ok(match (operator, has_colon) {
            (None, false) => text.to_owned(),
            (Some('-' | '?'), _) if is_set => text.to_owned(),
            (Some('-'), _) => operand,
            (Some('?'), _) if operand.is_empty() => {
                return Err(invalid!("{name}: is not allowed to be unset or empty"));
            }
            (Some('?'), _) => return Err(invalid!("{name}: {operand}")),
            (Some('+'), _) if is_set => operand,
            (Some('+'), _) => String::new(),
            (Some('#'), false) => compile(format!("^{pattern}"))?.replace(text, "").into_owned(),
            (Some('%'), false) => {
                let kept = if is_doubled { ".*?" } else { ".*" };
                compile(format!("^({kept}){pattern}$"))?.replace(text, "$1").into_owned()
            }
            (Some('/'), false) => {
                self.input.next_if_eq(&'/');
                let replacement = self.until(&['}'])?;
                let pattern = compile(pattern)?;
                if is_doubled && pattern.find_iter(text).nth(WORD_BYTES_MAX / replacement.len().max(1)).is_some() {
                    return Err(invalid!("the value is longer than {WORD_BYTES_MAX} bytes"));
                }
                pattern.replacen(text, usize::from(!is_doubled), regex::NoExpand(&replacement)).into_owned()
            }
            _ => return Err(invalid!("unsupported modifier in the substitution of {name}")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_as_docker_does() {
        let variables = Variables::from([("V".into(), "1.2.3".into()), ("EMPTY".into(), String::new())]);
        for (text, expected) in [
            ("$V-${V}x$NONE$", "1.2.3-1.2.3x$"),
            (r#"'$V' "$V \"a\" \b" \$V a\ b"#, r#"$V 1.2.3 "a" \b $V a b"#),
            ("${EMPTY:-a}|${EMPTY-a}|${NONE:-${V}}|${V:+b}|${EMPTY:+b}|${EMPTY+b}", "a||1.2.3|b||b"),
            ("${V#*.}|${V##*.}|${V%.*}|${V%%.*}|${V/./_}|${V//./}", "2.3|3|1.2|1|1_2.3|123"),
            (r"${V#\*}|${V%\.3}|a$$b$1c${@}", "1.2.3|1.2|abc"),
        ] {
            assert_eq!(expand(text, '\\', &variables).unwrap(), expected);
        }
        for text in ["'a", "\"a", "${V", "${}", "${V:1}", "${NONE:?needed}", &"${A:-".repeat(10_000)] {
            assert!(expand(text, '\\', &variables).is_err(), "{text}");
        }
        assert_eq!(expand_heredoc("'$V' \"\\$V\" \\\\n\\\"", &variables).unwrap(), "'1.2.3' \"$V\" \\n\"");
        assert_eq!(split_words(r#"a="b c"  d\ e ${f:-g h}"#, '\\'), [r#"a="b c""#, r"d\ e", "${f:-g h}"]);
    }
}
