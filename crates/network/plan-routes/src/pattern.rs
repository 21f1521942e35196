//! Compiles the regular expressions of users within fixed bounds, and bounds the work of matching them.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use foldhash::HashMap;
use regex_automata::Input;
use regex_automata::meta::{Cache, Regex};
use regex_automata::util::syntax;
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Hir, HirKind};

const SOURCE_BYTES_MAX: usize = 1100;
const PROGRAM_BYTES_MAX: usize = 32 << 10;
/// For each thread that uses an expression.
const CACHE_BYTES_MAX: usize = 64 << 10;
/// For all expressions that a thread uses.
const THREAD_CACHE_BYTES_MAX: usize = 8 << 20;
/// An estimate of what a compiled expression takes besides its states.
const FIXED_BYTES: usize = 4 << 10;
/// The variables `$0` to `$9`.
const GROUPS: usize = 10;
const START_CHARS_MAX: usize = 100;
/// For one request. In the worst case a match takes a step for each state of the expression and each byte of the input.
const STEPS_MAX: usize = 16_000_000;

/// Changes of single objects start a round only once this many expressions are remembered.
const REMEMBERED_MAX: usize = 20_000;

/// A compiled expression.
#[derive(Debug)]
pub(crate) struct Pattern {
    regex: Regex,
    states: usize,
    /// Its key in [`CACHES`].
    id: u64,
}

/// The compiled expressions that are in use, so that all hosts share one copy of each.
#[derive(Debug, Default)]
pub(crate) struct Compiled {
    by_source: HashMap<String, Weak<Pattern>>,
    sweep_at: usize,
}

thread_local! {
    /// The scratch space of expressions, and its bytes. An expression would otherwise keep its own for as long as it lives.
    static CACHES: RefCell<(HashMap<u64, Box<Cache>>, usize)> = RefCell::default();
}

/// The steps that matching may have taken for a request.
#[derive(Debug, Default)]
pub(crate) struct Budget(Cell<usize>);

/// Remembers from one compilation to the next which expressions are valid, and the bytes of their states.
#[derive(Debug, Default)]
pub(crate) struct Patterns {
    current: HashMap<String, Result<usize, String>>,
    previous: HashMap<String, Result<usize, String>>,
    /// How many more it compiles. The rest are taken to be valid.
    pub checks_left: Option<usize>,
}

impl Pattern {
    pub fn new(source: &str) -> Option<Pattern> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let regex = compile(source).ok()?;
        let syntax = ParserBuilder::new().unicode(false).utf8(false).build().parse(source).ok()?;
        Some(Pattern { regex, states: states(&syntax), id: NEXT_ID.fetch_add(1, Ordering::Relaxed) })
    }

    pub fn is_match(&self, input: &[u8]) -> bool {
        self.with_cache(|cache| self.regex.search_half_with(cache, &Input::new(input).earliest(true)).is_some())
    }

    /// Returns where `$0` to `$9` are in the input, if it matches.
    pub fn groups(&self, input: &[u8]) -> Option<Vec<Range<usize>>> {
        let mut found = self.regex.create_captures();
        self.with_cache(|cache| self.regex.search_captures_with(cache, &Input::new(input), &mut found));
        found.is_match().then(|| found.iter().take(GROUPS).map(|span| span.map_or(0..0, |it| it.range())).collect())
    }

    fn with_cache<T>(&self, search: impl FnOnce(&mut Cache) -> T) -> T {
        CACHES.with_borrow_mut(|(caches, bytes)| {
            if *bytes > THREAD_CACHE_BYTES_MAX {
                caches.clear();
                *bytes = 0;
            }

            let size = |cache: &Cache| size_of::<Cache>() + cache.memory_usage();
            let before = caches.get(&self.id).map_or(0, |cache| size(cache));
            let cache = caches.entry(self.id).or_insert_with(|| Box::new(self.regex.create_cache()));
            let result = search(cache);
            *bytes += size(cache).saturating_sub(before);
            result
        })
    }
}

impl Compiled {
    pub fn get(&mut self, source: &str) -> Option<Arc<Pattern>> {
        if let Some(pattern) = self.by_source.get(source).and_then(Weak::upgrade) {
            return Some(pattern);
        }
        if self.by_source.len() > self.sweep_at {
            self.by_source.retain(|_, pattern| pattern.strong_count() > 0);
            self.sweep_at = 2 * self.by_source.len();
        }

        let pattern = Arc::new(Pattern::new(source)?);
        self.by_source.insert(source.to_owned(), Arc::downgrade(&pattern));
        Some(pattern)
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

    /// Returns the memory of an expression that has been checked.
    pub fn bytes(&self, source: &str) -> usize {
        FIXED_BYTES + source.len() + self.current.get(source).and_then(|result| result.as_ref().ok()).unwrap_or(&0)
    }

    /// Returns `open`, the expression and `close` as one, or what is wrong with it.
    pub(crate) fn check(&mut self, open: &str, expression: &str, close: &str) -> Result<String, String> {
        let source = [open, expression, close].concat();
        if !self.current.contains_key(&source) {
            let result = self.previous.remove(&source).unwrap_or_else(|| {
                if self.checks_left == Some(0) {
                    return Ok(0);
                }
                self.checks_left = self.checks_left.map(|left| left - 1);
                // On its own too, so that a stray parenthesis cannot pair with ours.
                compile(expression).and_then(|_| compile(&source)).map(|regex| regex.memory_usage())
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

/// Returns whether a class has `&&`, `--`, `~~` or another class in it, all of which PCRE reads as characters.
pub(crate) fn has_set_operation(expression: &str) -> bool {
    use regex_syntax::ast::{ClassSetBinaryOp, ClassSetItem, Visitor, parse::Parser, visit};

    struct Finder;

    impl Visitor for Finder {
        type Output = ();
        type Err = ();

        fn finish(self) -> Result<(), ()> {
            Ok(())
        }

        fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), ()> {
            if matches!(item, ClassSetItem::Bracketed(_)) { Err(()) } else { Ok(()) }
        }

        fn visit_class_set_binary_op_pre(&mut self, _: &ClassSetBinaryOp) -> Result<(), ()> {
            Err(())
        }
    }

    expression.len() <= SOURCE_BYTES_MAX
        && Parser::new().parse(expression).is_ok_and(|ast| visit(&ast, Finder).is_err())
}

/// Returns an expression that matches at least the paths that an unusable one would, and the start of those paths.
pub(crate) fn widened(expression: &str) -> (String, String) {
    let is_literal = |c: &char| c.is_ascii_alphanumeric() || "/-_".contains(*c);
    let mut start = String::from_iter(expression.chars().take_while(is_literal).take(START_CHARS_MAX));
    if expression[start.len()..].starts_with(['?', '*', '{']) {
        start.pop();
    }
    if may_have_alternatives(expression) {
        start.clear();
    }
    (format!("^(?i:{start})"), start)
}

/// Like [`is_alternation`] for any text, and true where that cannot be told without parsing it.
pub(crate) fn may_have_alternatives(expression: &str) -> bool {
    let has_class = expression.contains('[');
    let mut depth = 0;
    let mut is_escaped = false;
    for c in expression.chars() {
        match c {
            _ if is_escaped => {}
            '(' => depth += 1,
            ')' => depth -= 1,
            // A class can hide a parenthesis.
            '|' if depth <= 0 || has_class => return true,
            _ => {}
        }
        is_escaped = !is_escaped && c == '\\';
    }
    false
}

fn compile(source: &str) -> Result<Regex, String> {
    const TOO_LARGE: &str = "is too large";
    if source.len() > SOURCE_BYTES_MAX {
        return Err(TOO_LARGE.to_owned());
    }

    // The other engines gain little on paths, and a prefilter's size differs between processors.
    let engines = Regex::config().auto_prefilter(false).onepass(false).dfa(false).utf8_empty(false);
    let config = engines.nfa_size_limit(Some(PROGRAM_BYTES_MAX)).hybrid_cache_capacity(CACHE_BYTES_MAX);
    let syntax = syntax::Config::new().unicode(false).utf8(false).nest_limit(32);
    Regex::builder().configure(config).syntax(syntax).build(source).map_err(|error| {
        let Some(text) = error.syntax_error().map(ToString::to_string) else { return TOO_LARGE.to_owned() };
        format!("is not valid: {}", text.lines().last().unwrap_or_default().trim_start_matches("error: "))
    })
}

fn states(syntax: &Hir) -> usize {
    let inner = syntax.kind().subs().iter().map(states).fold(0, usize::saturating_add);
    match syntax.kind() {
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Repetition(repeat) => inner.saturating_mul(repeat.max.unwrap_or(repeat.min).max(1) as usize),
        _ => inner.saturating_add(1),
    }
}
