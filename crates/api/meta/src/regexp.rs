//! Regular expressions in Go's syntax. Source: `regexp/syntax` of Go, <https://github.com/google/re2/wiki/Syntax>.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use regex::{Regex, RegexBuilder};

/// Why a pattern cannot be compiled, in Go's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl From<Error> for String {
    fn from(error: Error) -> Self {
        error.0
    }
}

/// Limits of the cache of compiled patterns: entries and total size.
const CACHE_ENTRIES_MAX: usize = 256;
const CACHE_BYTES_MAX: usize = 256 << 20;
/// Maximum compiled size of an untrusted pattern.
const BYTES_MAX: usize = 10 << 20;
/// Maximum compiled size of an administrator's pattern. A Unicode class repeated 1000 times needs this much.
const LARGE_BYTES_MAX: usize = 100 << 20;
/// Size limits to try in turn. The first that suffices is an upper bound on the pattern's size.
const SIZE_LIMIT_STEPS: [usize; 6] = [16 << 10, 128 << 10, 1 << 20, 8 << 20, 32 << 20, LARGE_BYTES_MAX];
/// Maximum total size of the patterns in one document.
const DOCUMENT_BYTES_MAX: usize = 256 << 20;
/// Size of a Unicode class before compilation.
const CLASS_BYTES: usize = 5 << 10;
/// Maximum nesting of groups. Source: `maxHeight` of Go.
const DEPTH_MAX: u32 = 1000;
/// Patterns with at most this many groups and repetitions are compiled on the caller's stack.
const SHALLOW_DEPTH_MAX: usize = 8;
/// Stack size for other patterns. Only touched pages use memory.
const STACK_BYTES: usize = 64 << 20;
/// Maximum repetition count.
const REPEAT_MAX: u32 = 1000;
const CLASSES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space", "upper", "word",
    "xdigit",
];

/// Classes that match no character and any character. They stand in for surrogates, which patterns may name but strings
/// cannot contain.
const NO_CHAR: &str = "[^\\x{0}-\\x{10ffff}]";
const ANY_CHAR: &str = "[\\x{0}-\\x{10ffff}]";
const SURROGATES: RangeInclusive<u32> = 0xd800..=0xdfff;

/// An error message and the offending part of the pattern.
type SyntaxError<'a> = (&'static str, &'a str);

/// Compiles an untrusted pattern.
///
/// # Errors
/// Returns Go's error message, as upstream does.
pub fn compile(pattern: &str) -> Result<Regex, Error> {
    SizeBudget::default().compile(pattern)
}

/// A size budget for the patterns of one document: enough for thousands of typical patterns or a few large ones.
#[derive(Debug)]
pub struct SizeBudget {
    bytes_max: usize,
    taken: AtomicUsize,
}

impl Default for SizeBudget {
    fn default() -> Self {
        Self::new(DOCUMENT_BYTES_MAX)
    }
}

impl SizeBudget {
    /// Creates a budget of `bytes_max` bytes, of which none is taken.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, taken: AtomicUsize::new(0) }
    }

    /// Returns the bytes charged so far.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.taken.load(Ordering::Relaxed)
    }

    /// Like [`compile`], but charges this budget.
    ///
    /// # Errors
    /// See [`compile`].
    pub fn compile(&self, pattern: &str) -> Result<Regex, Error> {
        self.compile_within(pattern, BYTES_MAX).map(|(regex, _)| regex)
    }

    /// Compiles an administrator's pattern, which may be large. The result is cached across fields and CRDs, because
    /// some patterns take 100 ms to compile.
    ///
    /// # Errors
    /// See [`compile`].
    pub fn compile_cached(&self, pattern: &str) -> Result<Regex, Error> {
        if let Some((regex, _)) = cache().get(pattern) {
            return Ok(regex.clone());
        }
        let (regex, bytes) = self.compile_within(pattern, LARGE_BYTES_MAX)?;
        let mut cache = cache();
        let all: usize = cache.values().map(|(_, bytes)| bytes).sum();
        if cache.len() >= CACHE_ENTRIES_MAX || all + bytes > CACHE_BYTES_MAX {
            cache.clear();
        }
        cache.insert(pattern.to_owned(), (regex.clone(), bytes));
        Ok(regex)
    }

    /// Returns the compiled pattern and an upper bound on its size.
    fn compile_within(&self, pattern: &str, bytes_max: usize) -> Result<(Regex, usize), Error> {
        let format_error =
            |(message, part): SyntaxError<'_>| Error(format!("error parsing regexp: {message}: `{part}`"));
        let too_large = ("expression too large", pattern);
        let classes = CLASS_BYTES * (pattern.matches("\\p").count() + pattern.matches("\\P").count());
        if classes > bytes_max || !self.try_reserve(classes) {
            return Err(format_error(too_large));
        }
        let translated = translate(pattern).map_err(format_error)?;
        for bytes in SIZE_LIMIT_STEPS.map(|bytes| bytes.min(bytes_max)) {
            // Failed attempts cost time, so they are charged too.
            if !self.try_reserve(bytes) {
                break;
            }
            if let Ok(regex) = build(&translated, bytes) {
                return Ok((regex, bytes));
            }
            if bytes == bytes_max {
                break;
            }
        }
        Err(format_error(too_large))
    }

    /// Charges `bytes` if the budget allows it.
    fn try_reserve(&self, bytes: usize) -> bool {
        let take = |taken: usize| taken.checked_add(bytes).filter(|taken| *taken <= self.bytes_max);
        self.taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }
}

/// Empties the cache of [`SizeBudget::compile_cached`], which frees the patterns that nothing else holds.
pub fn clear_cache() {
    *cache() = HashMap::new();
}

fn cache() -> MutexGuard<'static, HashMap<String, (Regex, usize)>> {
    static CACHE: LazyLock<Mutex<HashMap<String, (Regex, usize)>>> = LazyLock::new(Mutex::default);
    CACHE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The regex compiler recurses per nesting level, and [`DEPTH_MAX`] levels would overflow a thread's stack.
fn build(pattern: &str, bytes_max: usize) -> Result<Regex, regex::Error> {
    let build = || RegexBuilder::new(pattern).size_limit(bytes_max).nest_limit(DEPTH_MAX).build();
    if pattern.matches(['(', '*', '+', '?', '{']).count() <= SHALLOW_DEPTH_MAX {
        build()
    } else {
        stacker::grow(STACK_BYTES, build)
    }
}

/// Translates Go syntax for the `regex` crate. The two differ in brackets and operators inside classes, in braces that
/// are not repetitions, and in classes such as `\d`, which `regex` makes Unicode-aware.
fn translate(pattern: &str) -> Result<String, SyntaxError<'_>> {
    let mut out = String::with_capacity(pattern.len() + 16);
    let mut rest = pattern;
    // The largest product of nested repetition counts, for each open group and for the last operand.
    let mut groups = vec![1];
    let mut last = 1;
    // Whether there is an operand to repeat, and where the preceding repetition operator starts.
    let mut is_operand = false;
    let mut repeated = None;
    while let Some(c) = rest.chars().next() {
        let before = rest;
        rest = &rest[c.len_utf8()..];
        let counted = if c == '{' { parse_repetition(before)? } else { None };
        if matches!(c, '*' | '+' | '?') || counted.is_some() {
            let count = counted.map_or(1, |(count, _)| count.max(1));
            rest = counted.map_or(rest, |(_, after)| after);
            rest = rest.strip_prefix('?').unwrap_or(rest);
            if let Some(first) = repeated {
                return Err(("invalid nested repetition operator", up_to(first, rest)));
            }
            if !is_operand {
                return Err(("missing argument to repetition operator", up_to(before, rest)));
            }
            last *= count;
            if last > REPEAT_MAX {
                return Err(("invalid repeat count", up_to(before, rest)));
            }
            if let Some(max) = groups.last_mut() {
                *max = last.max(*max);
            }
            out.push_str(up_to(before, rest));
            repeated = Some(before);
            continue;
        }
        (repeated, last) = (None, 1);
        match c {
            '(' if rest.starts_with('?') => {
                let (after, opens) = translate_flags(before, &mut out)?;
                rest = after;
                groups.extend(opens.then_some(1));
                is_operand &= !opens;
                continue;
            }
            '(' => groups.push(1),
            ')' if groups.len() == 1 => return Err(("unexpected )", pattern)),
            ')' => {
                last = groups.pop().unwrap_or(1);
                if let Some(max) = groups.last_mut() {
                    *max = last.max(*max);
                }
            }
            '[' => rest = translate_class(before, &mut out)?,
            '\\' => rest = translate_escape(before, &mut out)?,
            '|' | '^' | '$' | '.' => {}
            other => push_literal(other, &mut out),
        }
        if matches!(c, '(' | ')' | '|' | '^' | '$' | '.') {
            out.push(c);
        }
        is_operand = !matches!(c, '(' | '|');
    }
    if groups.len() > 1 { Err(("missing closing )", pattern)) } else { Ok(out) }
}

/// Returns `text` without its suffix `rest`.
fn up_to<'a>(text: &'a str, rest: &str) -> &'a str {
    &text[..text.len() - rest.len()]
}

/// Parses `{2}`, `{2,}` or `{1,2}` into its count and the remaining text. Other braces are literals.
fn parse_repetition(text: &str) -> Result<Option<(u32, &str)>, SyntaxError<'_>> {
    let Some((inside, rest)) = text[1..].split_once('}') else { return Ok(None) };
    let (min, max) = inside.split_once(',').unwrap_or((inside, inside));
    let is_number = |text: &str| {
        !text.is_empty()
            && text.bytes().all(|byte| byte.is_ascii_digit())
            && (text.len() == 1 || !text.starts_with('0'))
    };
    if !is_number(min) || !max.is_empty() && !is_number(max) {
        return Ok(None);
    }
    let count = |text: &str| text.parse().ok().filter(|count| *count <= REPEAT_MAX);
    match (count(min), if max.is_empty() { count(min) } else { count(max) }) {
        (Some(min), Some(max)) if min <= max => Ok(Some((max, rest))),
        _ => Err(("invalid repeat count", up_to(text, rest))),
    }
}

/// Translates `(?i)`, `(?s:` or `(?P<name>`. Returns the remaining text and whether a group was opened.
fn translate_flags<'a>(text: &'a str, out: &mut String) -> Result<(&'a str, bool), SyntaxError<'a>> {
    let named = text.strip_prefix("(?P<").filter(|rest| !rest.is_empty());
    if let Some(name) = named.or_else(|| text.strip_prefix("(?<").filter(|rest| !rest.is_empty())) {
        let (name, rest) = name.split_once('>').ok_or(("invalid named capture", text))?;
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return Err(("invalid named capture", up_to(text, rest)));
        }
        // No caller uses capture names.
        out.push('(');
        return Ok((rest, true));
    }
    let mut rest = &text[2..];
    let mut negates = false;
    let mut is_flag = false;
    while let Some(c) = rest.chars().next() {
        rest = &rest[c.len_utf8()..];
        match c {
            'i' | 'm' | 's' | 'U' => is_flag = true,
            '-' if !negates => (negates, is_flag) = (true, false),
            ':' | ')' if !negates || is_flag => {
                let token = up_to(text, rest);
                out.push_str(if token == "(?)" { "" } else { token });
                return Ok((rest, c == ':'));
            }
            _ => break,
        }
    }
    Err(("invalid or unsupported Perl syntax", up_to(text, rest)))
}

/// Translates an escape sequence outside a character class.
fn translate_escape<'a>(text: &'a str, out: &mut String) -> Result<&'a str, SyntaxError<'a>> {
    match text.as_bytes().get(1) {
        Some(b'A' | b'B' | b'z') => out.push_str(&text[..2]),
        Some(b'b') => out.push_str("(?-u:\\b)"),
        Some(b'Q') => {
            let (quoted, rest) = text[2..].split_once("\\E").unwrap_or((&text[2..], ""));
            quoted.chars().for_each(|c| push_literal(c, out));
            return Ok(rest);
        }
        _ => {
            if let Some(rest) = translate_named_class(text, out)? {
                return Ok(rest);
            }
            let (code, rest) = parse_escaped_char(text)?;
            push_range(code, code, out);
            return Ok(rest);
        }
    }
    Ok(&text[2..])
}

/// Translates `\d`, `\pN` and `\p{Greek}`.
fn translate_named_class<'a>(text: &'a str, out: &mut String) -> Result<Option<&'a str>, SyntaxError<'a>> {
    let ascii = match text.as_bytes().get(1) {
        Some(b'd') => "[0-9]",
        Some(b'D') => "[^0-9]",
        Some(b's') => "[\\t\\n\\f\\r ]",
        Some(b'S') => "[^\\t\\n\\f\\r ]",
        Some(b'w') => "[0-9A-Za-z_]",
        Some(b'W') => "[^0-9A-Za-z_]",
        Some(b'p' | b'P') => {
            let error = |part| ("invalid character class range", part);
            let length = if text[2..].starts_with('{') {
                text.find('}').ok_or(error(text))? + 1
            } else {
                2 + text[2..].chars().next().map_or(0, char::len_utf8)
            };
            let (token, rest) = text.split_at(length);
            let name = token[2..].trim_start_matches('{').trim_end_matches('}');
            let is_negated = token.starts_with("\\P") != name.starts_with('^');
            let name = name.trim_start_matches('^');
            // Go accepts categories and scripts, but not properties such as `Alphabetic`.
            let property = ["gc=", "sc="].into_iter().find(|of| is_class(&format!("\\p{{{of}{name}}}")));
            match (property, name) {
                _ if name.contains(['=', ':']) => return Err(error(token)),
                (_, "Cs") => out.push_str(if is_negated { ANY_CHAR } else { NO_CHAR }),
                (None, _) => return Err(error(token)),
                (Some(_), _) => out.push_str(&format!("\\{}{{{name}}}", if is_negated { 'P' } else { 'p' })),
            }
            return Ok(Some(rest));
        }
        _ => return Ok(None),
    };
    out.push_str(ascii);
    Ok(Some(&text[2..]))
}

fn is_class(class: &str) -> bool {
    // Syntax errors are reported before the slower compilation, which the zero limit aborts.
    !matches!(RegexBuilder::new(class).size_limit(0).build(), Err(regex::Error::Syntax(_)))
}

/// Parses an escaped character into its code point and the remaining text.
fn parse_escaped_char(text: &str) -> Result<(u32, &str), SyntaxError<'_>> {
    let mut rest = text[1..].chars();
    let Some(c) = rest.next() else { return Err(("trailing backslash at end of expression", "")) };
    let after = rest.as_str();
    let digits = |text: &str, radix, max| text.chars().take(max).take_while(|c| c.is_digit(radix)).count();
    let code = |text: &str, radix| u32::from_str_radix(text, radix).ok().filter(|code| *code <= u32::from(char::MAX));
    let found = match c {
        'a' => Some((7, after)),
        'f' => Some((12, after)),
        'n' => Some((10, after)),
        'r' => Some((13, after)),
        't' => Some((9, after)),
        'v' => Some((11, after)),
        // A single non-zero digit would be a backreference, which neither engine supports.
        '0'..='7' => {
            let length = digits(&text[1..], 8, 3);
            let value = code(&text[1..=length], 8).filter(|_| c == '0' || length > 1);
            value.map(|value| (value, &text[1 + length..]))
        }
        'x' if after.starts_with('{') => {
            let length = digits(&after[1..], 16, usize::MAX);
            rest = after[1 + length..].chars();
            let is_closed = rest.next() == Some('}');
            code(&after[1..=length], 16).filter(|_| is_closed).map(|value| (value, rest.as_str()))
        }
        'x' => {
            let length = digits(after, 16, 2);
            rest.by_ref().take(2).for_each(drop);
            code(&after[..length], 16).filter(|_| length == 2).map(|value| (value, &after[2..]))
        }
        c if c.is_ascii() && !c.is_ascii_alphanumeric() => Some((u32::from(c), after)),
        _ => None,
    };
    found.ok_or_else(|| ("invalid escape sequence", up_to(text, rest.as_str())))
}

fn push_literal(c: char, out: &mut String) {
    if c.is_ascii_control() {
        return out.push_str(&format!("\\x{{{:x}}}", u32::from(c)));
    }
    if c.is_ascii_punctuation() && !matches!(c, '<' | '>' | '_') {
        out.push('\\');
    }
    out.push(c);
}

/// Appends the range `low` to `high`. A single character is also valid outside a class.
fn push_range(low: u32, high: u32, out: &mut String) {
    let low = if SURROGATES.contains(&low) { SURROGATES.end() + 1 } else { low };
    let high = if SURROGATES.contains(&high) { SURROGATES.start() - 1 } else { high };
    match (char::from_u32(low), char::from_u32(high)) {
        (Some(low), Some(high)) if low < high => {
            push_literal(low, out);
            out.push('-');
            push_literal(high, out);
        }
        (Some(one), _) if low == high => push_literal(one, out),
        _ => out.push_str(NO_CHAR),
    }
}

/// Translates a bracketed character class and returns the remaining text.
fn translate_class<'a>(text: &'a str, out: &mut String) -> Result<&'a str, SyntaxError<'a>> {
    let one = |rest: &'a str| match rest.chars().next() {
        None => Err(("missing closing ]", text)),
        Some('\\') => parse_escaped_char(rest),
        Some(c) => Ok((u32::from(c), &rest[c.len_utf8()..])),
    };
    out.push('[');
    let mut rest = &text[1..];
    if let Some(negated) = rest.strip_prefix('^') {
        rest = negated;
        out.push('^');
    }
    let mut is_first = true;
    while is_first || !rest.starts_with(']') {
        is_first = false;
        if let Some((name, after)) = rest.strip_prefix("[:").and_then(|inner| inner.split_once(":]")) {
            if !CLASSES.contains(&name.strip_prefix('^').unwrap_or(name)) {
                return Err(("invalid character class range", up_to(rest, after)));
            }
            out.push_str(up_to(rest, after));
            rest = after;
            continue;
        }
        if rest.starts_with('\\')
            && let Some(after) = translate_named_class(rest, out)?
        {
            rest = after;
            continue;
        }
        let begin = rest;
        let (low, after) = one(rest)?;
        rest = after;
        let mut high = low;
        // A trailing `-` is a literal.
        if let Some(end) = rest.strip_prefix('-').filter(|end| !end.is_empty() && !end.starts_with(']')) {
            (high, rest) = one(end)?;
            if high < low {
                return Err(("invalid character class range", up_to(begin, rest)));
            }
        }
        push_range(low, high, out);
    }
    out.push(']');
    Ok(&rest[1..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_match_go() {
        for (pattern, wrong) in [
            ("a(b", "missing closing ): `a(b`"),
            ("a)", "unexpected ): `a)`"),
            ("x[a-", "missing closing ]: `[a-`"),
            ("[z-a]", "invalid character class range: `z-a`"),
            ("[[:foo:]]", "invalid character class range: `[:foo:]`"),
            (r"\p{Foo}", r"invalid character class range: `\p{Foo}`"),
            (r"a\q", r"invalid escape sequence: `\q`"),
            ("a\\", "trailing backslash at end of expression: ``"),
            ("a**", "invalid nested repetition operator: `**`"),
            ("(*a)", "missing argument to repetition operator: `*`"),
            ("a{2,1}", "invalid repeat count: `{2,1}`"),
            ("(a{100}b{2}){11}", "invalid repeat count: `{11}`"),
            ("((a{10}){10}){11,}", "invalid repeat count: `{11,}`"),
            (r"\p{Alphabetic}", r"invalid character class range: `\p{Alphabetic}`"),
            ("(?=a)", "invalid or unsupported Perl syntax: `(?=`"),
            ("(?P<n!>a)", "invalid named capture: `(?P<n!>`"),
        ] {
            let error = compile(pattern).expect_err(pattern);
            assert_eq!(error.0, format!("error parsing regexp: {wrong}"));
        }
        let repeated = r"^[\p{L}\p{N} ]{1,256}$";
        assert!(compile(repeated).is_err() && SizeBudget::new(LARGE_BYTES_MAX * 2).compile_cached(repeated).is_ok());
    }

    #[test]
    fn deep_nesting_compiles_on_a_small_stack() {
        for (open, close, depth) in [
            ("(", ")", 990),
            ("(?:", ")+", 490),
            ("(b|c?", ")*", 240),
            ("(b|c?", ")*", 2),
            ("(a|c", ")", SHALLOW_DEPTH_MAX),
            ("", r"*\Q\E", 990),
        ] {
            let pattern = format!("{}a{}", open.repeat(depth), close.repeat(depth));
            assert_eq!(
                stacker::grow(512 << 10, || compile(&pattern).map(|regex| regex.is_match("a"))),
                Ok(true),
                "{open}"
            );
        }
    }

    /// The author of a document controls how many patterns it has.
    #[test]
    fn budget_limits_total_size() {
        let budget = SizeBudget::new(32 << 20);
        let large = |number: usize| format!(r"x{number}\pL{{50}}");
        let good = (0..100).take_while(|number| budget.compile(&large(*number)).is_ok()).count();
        assert!((1..50).contains(&good) && budget.used_bytes() <= 32 << 20, "{good}");
        let budget = SizeBudget::new(32 << 20);
        assert!((0..100).all(|number| budget.compile(&format!("^[a-z]([-a-z0-9]*[a-z0-9])?{number}$")).is_ok()));
        assert!(compile(&r"\pL".repeat(100_000)).is_err());
    }

    #[test]
    fn translates_go_syntax() {
        for (go, translated) in [
            ("^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", r"^[a-z0-9]([\-a-z0-9]*[a-z0-9])?$"),
            (r"[^()<>\[\]?={} \t\x7f]", r"[^\(\)<>\[\]\?\=\{\} \x{9}\x{7f}]"),
            ("[[a&&b~~c]", r"[\[a\&\&b\~\~c]"),
            ("[]a]+[^]a]", r"[\]a]+[^\]a]"),
            ("[[:alpha:]_][+--][a-c-e]", r"[[:alpha:]_][\+-\-][a-c\-e]"),
            (r"\d{2,}\w[\d\W-]", r"[0-9]{2,}[0-9A-Za-z_][[0-9][^0-9A-Za-z_]\-]"),
            (r"${a}{{x}}a{1,2}?a{,3}\<b\>", r"$\{a\}\{\{x\}\}a{1,2}?a\{\,3\}<b>"),
            (r"\Qa.b\E.\012\p{^Greek}\pN\x{10}", r"a\.b.\x{a}\P{Greek}\p{N}\x{10}"),
            (r"\p{Cs}\P{Cs}\p{Letter}", r"[^\x{0}-\x{10ffff}][\x{0}-\x{10ffff}]\p{Letter}"),
            (r"\x{D800}[a\x{dfff}]", r"[^\x{0}-\x{10ffff}][a[^\x{0}-\x{10ffff}]]"),
            ("((a{10}){10}b){10}(a{1000}){0}", "((a{10}){10}b){10}(a{1000}){0}"),
            ("(?P<1a>x)(?<b>y)(?i-s:z)(?)", "(x)(y)(?i-s:z)"),
        ] {
            assert_eq!(translate(go), Ok(translated.to_owned()), "{go}");
            assert!(Regex::new(translated).is_ok(), "{translated}");
        }
    }
}
