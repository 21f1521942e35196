//! Parses nginx's configuration into directives. Source: `ngx_conf_read_token`.

use std::iter::Peekable;
use std::str::Chars;

const BYTES_MAX: usize = 32 << 10;
const DIRECTIVES_MAX: usize = 256;
const DEPTH_MAX: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct Directive {
    pub name: String,
    pub arguments: Vec<String>,
    pub block: Vec<Directive>,
}

struct Parser<'a> {
    rest: Peekable<Chars<'a>>,
    directives_left: usize,
}

/// Returns `None` if the text is not valid or is beyond the limits.
pub(crate) fn parse(text: &str) -> Option<Vec<Directive>> {
    let mut parser = Parser { rest: text.chars().peekable(), directives_left: DIRECTIVES_MAX };
    (text.len() <= BYTES_MAX).then(|| parser.block(0))?
}

impl Parser<'_> {
    fn block(&mut self, depth: usize) -> Option<Vec<Directive>> {
        let mut directives = Vec::new();
        let mut words = Vec::new();
        loop {
            match self.rest.next() {
                end @ (None | Some('}')) => {
                    return (words.is_empty() && end.is_none() == (depth == 0)).then_some(directives);
                }
                Some('#') => _ = self.rest.find(|c| *c == '\n'),
                Some('{') if depth == DEPTH_MAX => return None,
                Some(end @ (';' | '{')) => {
                    self.directives_left = self.directives_left.checked_sub(1)?;
                    let block = if end == '{' { self.block(depth + 1)? } else { Vec::new() };
                    let mut words = words.drain(..);
                    directives.push(Directive { name: words.next()?, arguments: words.collect(), block });
                }
                Some(c) if c.is_ascii_whitespace() => {}
                Some(first) => words.push(self.word(first)?),
            }
        }
    }

    fn word(&mut self, first: char) -> Option<String> {
        let quote = Some(first).filter(|c| matches!(c, '"' | '\''));
        let mut word = String::new();
        let mut c = if quote.is_some() { self.rest.next()? } else { first };
        while Some(c) != quote {
            match (c == '\\').then(|| self.rest.next()).flatten() {
                None => word.push(c),
                Some(escaped @ ('"' | '\'' | '\\')) => word.push(escaped),
                Some('n') => word.push('\n'),
                Some('r') => word.push('\r'),
                Some('t') => word.push('\t'),
                Some(other) => word.extend([c, other]),
            }

            let next = *self.rest.peek()?;
            if quote.is_none() && (next.is_ascii_whitespace() || next == ';' || (next == '{' && c != '$')) {
                break;
            }
            c = self.rest.next()?;
        }
        Some(word)
    }
}
