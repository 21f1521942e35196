//! Compiles the regular expressions of users within fixed bounds, and bounds the work of matching them.

use std::cell::Cell;

use foldhash::HashMap;
use regex::Error;
use regex::bytes::{Regex, RegexBuilder};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Hir, HirKind};

const SOURCE_BYTES_MAX: usize = 1100;
const PROGRAM_BYTES_MAX: usize = 32 << 10;
/// For each thread that uses an expression.
const CACHE_BYTES_MAX: usize = 64 << 10;
/// For one request. In the worst case a match takes a step for each state of the expression and each byte of the input.
const STEPS_MAX: usize = 16_000_000;

/// Changes of single objects start a round only once this many expressions are remembered.
const REMEMBERED_MAX: usize = 20_000;

/// A compiled expression.
#[derive(Debug)]
pub(crate) struct Pattern {
    pub regex: Regex,
    states: usize,
}

/// The steps that matching may have taken for a request.
#[derive(Debug, Default)]
pub(crate) struct Budget(Cell<usize>);

/// Remembers from one compilation to the next which expressions are valid.
#[derive(Debug, Default)]
pub(crate) struct Patterns {
    current: HashMap<String, Result<(), String>>,
    previous: HashMap<String, Result<(), String>>,
    /// How many more it compiles. The rest are taken to be valid.
    pub checks_left: Option<usize>,
}

impl Pattern {
    pub fn new(source: &str) -> Option<Pattern> {
        let regex = compile(source).ok()?;
        let syntax = ParserBuilder::new().unicode(false).utf8(false).build().parse(source).ok()?;
        Some(Pattern { regex, states: states(&syntax) })
    }
}

impl Budget {
    /// Returns whether the expression may be run on the input.
    pub fn spend(&self, pattern: &Pattern, input: &[u8]) -> bool {
        self.add(pattern.states.saturating_mul(input.len()));
        !self.is_exceeded()
    }

    pub fn add(&self, steps: usize) {
        self.0.set(self.0.get().saturating_add(steps));
    }

    pub fn is_exceeded(&self) -> bool {
        self.0.get() > STEPS_MAX
    }
}

impl Patterns {
    /// Forgets the expressions that were not used since the last round. `is_whole` tells that all objects follow.
    pub fn start_round(&mut self, is_whole: bool) {
        if is_whole || self.current.len() > REMEMBERED_MAX {
            self.previous = std::mem::take(&mut self.current);
        }
    }

    /// Returns `open`, the expression and `close` as one, or what is wrong with it.
    pub(crate) fn check(&mut self, open: &str, expression: &str, close: &str) -> Result<String, String> {
        let source = [open, expression, close].concat();
        if !self.current.contains_key(&source) {
            let result = self.previous.remove(&source).unwrap_or_else(|| {
                if self.checks_left == Some(0) {
                    return Ok(());
                }
                self.checks_left = self.checks_left.map(|left| left - 1);
                // On its own too, so that a stray parenthesis cannot pair with ours.
                compile(expression).and_then(|_| compile(&source)).map(drop).map_err(|error| describe(&error))
            });
            self.current.insert(source.clone(), result);
        }
        match self.current.get(&source) {
            Some(Err(why)) => Err(format!("the regular expression {expression:?} {why}")),
            _ => Ok(source),
        }
    }
}

/// Returns whether an expression has a `|` outside of all groups.
pub(crate) fn is_alternation(expression: &str) -> bool {
    use regex_syntax::ast::{Ast, parse::Parser};
    expression.len() <= SOURCE_BYTES_MAX && matches!(Parser::new().parse(expression), Ok(Ast::Alternation(_)))
}

fn compile(source: &str) -> Result<Regex, Error> {
    if source.len() > SOURCE_BYTES_MAX {
        return Err(Error::CompiledTooBig(SOURCE_BYTES_MAX));
    }
    let mut builder = RegexBuilder::new(source);
    builder.unicode(false).size_limit(PROGRAM_BYTES_MAX).dfa_size_limit(CACHE_BYTES_MAX).nest_limit(32).build()
}

fn states(syntax: &Hir) -> usize {
    let inner = syntax.kind().subs().iter().map(states).fold(0, usize::saturating_add);
    match syntax.kind() {
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Repetition(repeat) => inner.saturating_mul(repeat.max.unwrap_or(repeat.min).max(1) as usize),
        _ => inner.saturating_add(1),
    }
}

fn describe(error: &Error) -> String {
    match error {
        Error::Syntax(text) => {
            format!("is not valid: {}", text.lines().last().unwrap_or_default().trim_start_matches("error: "))
        }
        _ => "is too large".to_owned(),
    }
}
