//! Regular expressions as Go reads them. Source: `regexp/syntax` of Go, <https://github.com/google/re2/wiki/Syntax>.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex, PoisonError};

use regex::{Regex, RegexBuilder};

/// Expressions that are remembered, and what they take together.
const KNOWN_MAX: usize = 256;
const KNOWN_BYTES_MAX: usize = 256 << 20;
/// Memory of one expression, where anybody may have written it.
const BYTES_MAX: usize = 10 << 20;
/// The same where an administrator has: classes of Unicode that are repeated a thousand times take this much.
const LARGE_BYTES_MAX: usize = 100 << 20;
/// Sizes that an expression is tried in, until one is enough: so it shows what it takes.
const TRIED_BYTES: [usize; 6] = [16 << 10, 128 << 10, 1 << 20, 8 << 20, 32 << 20, LARGE_BYTES_MAX];
/// What all expressions of one document take together.
const DOCUMENT_BYTES_MAX: usize = 256 << 20;
/// A class of Unicode, before it is compiled.
const CLASS_BYTES: usize = 5 << 10;
/// Groups inside each other. Source: `maxHeight` of Go.
const DEPTH_MAX: u32 = 1000;
/// So many groups and repetitions are compiled on the caller's stack, however they are nested.
const FEW_LEVELS_MAX: usize = 8;
/// The stack for more. Only what is used of it takes memory.
const STACK_BYTES: usize = 64 << 20;
/// Counts of repetitions.
const COUNT_MAX: u32 = 1000;
const CLASSES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space", "upper", "word",
    "xdigit",
];

/// No character, and any. Text has no surrogates, of which expressions may speak.
const NOTHING: &str = "[^\\x{0}-\\x{10ffff}]";
const ANYTHING: &str = "[\\x{0}-\\x{10ffff}]";
const SURROGATES: RangeInclusive<u32> = 0xd800..=0xdfff;

/// What is wrong, and the part of the expression that is.
type Wrong<'a> = (&'static str, &'a str);

/// Reads an expression that anybody may have written.
///
/// # Errors
/// In Go's words, as upstream shows them.
pub fn compile(pattern: &str) -> Result<Regex, String> {
    Room::default().compile(pattern)
}

/// Room for the expressions of one document: for thousands of usual ones, or for a few large ones.
#[derive(Debug)]
pub struct Room {
    bytes_max: usize,
    taken: AtomicUsize,
}

impl Default for Room {
    fn default() -> Self {
        Self::new(DOCUMENT_BYTES_MAX)
    }
}

impl Room {
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, taken: AtomicUsize::new(0) }
    }

    /// Bytes that the expressions so far took to read.
    #[must_use]
    pub fn taken(&self) -> usize {
        self.taken.load(Ordering::Relaxed)
    }

    /// As [`compile`], where there is room.
    ///
    /// # Errors
    /// As [`compile`].
    pub fn compile(&self, pattern: &str) -> Result<Regex, String> {
        self.take(pattern, BYTES_MAX).map(|(regex, _)| regex)
    }

    /// Reads an expression of an administrator: it may be large, and is compiled once however many fields and definitions have it,
    /// as some take a tenth of a second.
    ///
    /// # Errors
    /// As [`compile`].
    pub fn compile_once(&self, pattern: &str) -> Result<Regex, String> {
        static KNOWN: LazyLock<Mutex<HashMap<String, (Regex, usize)>>> = LazyLock::new(Mutex::default);
        let known = || KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((regex, _)) = known().get(pattern) {
            return Ok(regex.clone());
        }
        let (regex, bytes) = self.take(pattern, LARGE_BYTES_MAX)?;
        let mut known = known();
        let all: usize = known.values().map(|(_, bytes)| bytes).sum();
        if known.len() >= KNOWN_MAX || all + bytes > KNOWN_BYTES_MAX {
            known.clear();
        }
        known.insert(pattern.to_owned(), (regex.clone(), bytes));
        Ok(regex)
    }

    /// The expression, and the bytes that it takes at most.
    fn take(&self, pattern: &str, bytes_max: usize) -> Result<(Regex, usize), String> {
        let told = |(what, part): Wrong<'_>| format!("error parsing regexp: {what}: `{part}`");
        let too_large = ("expression too large", pattern);
        let classes = CLASS_BYTES * (pattern.matches("\\p").count() + pattern.matches("\\P").count());
        if classes > bytes_max || !self.has(classes) {
            return Err(told(too_large));
        }
        let own = translate(pattern).map_err(told)?;
        for bytes in TRIED_BYTES.map(|bytes| bytes.min(bytes_max)) {
            // What is not enough took its time, too.
            if !self.has(bytes) {
                break;
            }
            if let Ok(regex) = build(&own, bytes) {
                return Ok((regex, bytes));
            }
            if bytes == bytes_max {
                break;
            }
        }
        Err(told(too_large))
    }

    /// Takes so many bytes if they are left.
    fn has(&self, bytes: usize) -> bool {
        let take = |taken: usize| taken.checked_add(bytes).filter(|taken| *taken <= self.bytes_max);
        self.taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }
}

/// The compiler calls itself for each level, and [`DEPTH_MAX`] of them are too many for the stack of a thread.
fn build(pattern: &str, bytes_max: usize) -> Result<Regex, regex::Error> {
    let build = || RegexBuilder::new(pattern).size_limit(bytes_max).nest_limit(DEPTH_MAX).build();
    if pattern.matches(['(', '*', '+', '?', '{']).count() <= FEW_LEVELS_MAX {
        build()
    } else {
        stacker::grow(STACK_BYTES, build)
    }
}

/// The same expression for the crate `regex`, which reads some characters otherwise: brackets and operators in classes,
/// braces that repeat nothing, and classes such as `\d`, which are of all scripts there.
fn translate(pattern: &str) -> Result<String, Wrong<'_>> {
    let mut out = String::with_capacity(pattern.len() + 16);
    let mut rest = pattern;
    // How often the most repeated character stands in each open group and in the last operand, all repetitions multiplied.
    let (mut groups, mut last) = (vec![1], 1);
    // Whether there is something to repeat, and where the repetition begins that was read last.
    let (mut is_operand, mut repeated) = (false, None);
    while let Some(c) = rest.chars().next() {
        let before = rest;
        rest = &rest[c.len_utf8()..];
        let counted = if c == '{' { repetition(before)? } else { None };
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
            if last > COUNT_MAX {
                return Err(("invalid repeat count", up_to(before, rest)));
            }
            if let Some(most) = groups.last_mut() {
                *most = last.max(*most);
            }
            out.push_str(up_to(before, rest));
            repeated = Some(before);
            continue;
        }
        (repeated, last) = (None, 1);
        match c {
            '(' if rest.starts_with('?') => {
                let (after, opens) = flags(before, &mut out)?;
                rest = after;
                groups.extend(opens.then_some(1));
                is_operand &= !opens;
                continue;
            }
            '(' => groups.push(1),
            ')' if groups.len() == 1 => return Err(("unexpected )", pattern)),
            ')' => {
                last = groups.pop().unwrap_or(1);
                if let Some(most) = groups.last_mut() {
                    *most = last.max(*most);
                }
            }
            '[' => rest = class(before, &mut out)?,
            '\\' => rest = escape(before, &mut out)?,
            '|' | '^' | '$' | '.' => {}
            other => literal(other, &mut out),
        }
        if matches!(c, '(' | ')' | '|' | '^' | '$' | '.') {
            out.push(c);
        }
        is_operand = !matches!(c, '(' | '|');
    }
    if groups.len() > 1 { Err(("missing closing )", pattern)) } else { Ok(out) }
}

/// The part of `text` before `rest`, in which it ends.
fn up_to<'a>(text: &'a str, rest: &str) -> &'a str {
    &text[..text.len() - rest.len()]
}

/// The count of `{2}`, `{2,}` or `{1,2}`, and what follows; other braces stand for themselves.
fn repetition(text: &str) -> Result<Option<(u32, &str)>, Wrong<'_>> {
    let Some((inside, rest)) = text[1..].split_once('}') else { return Ok(None) };
    let (least, most) = inside.split_once(',').unwrap_or((inside, inside));
    let is_number = |text: &str| {
        !text.is_empty()
            && text.bytes().all(|byte| byte.is_ascii_digit())
            && (text.len() == 1 || !text.starts_with('0'))
    };
    if !is_number(least) || !most.is_empty() && !is_number(most) {
        return Ok(None);
    }
    let count = |text: &str| text.parse().ok().filter(|count| *count <= COUNT_MAX);
    match (count(least), if most.is_empty() { count(least) } else { count(most) }) {
        (Some(least), Some(most)) if least <= most => Ok(Some((most, rest))),
        _ => Err(("invalid repeat count", up_to(text, rest))),
    }
}

/// `(?i)`, `(?s:` and `(?P<name>`. Returns what follows and whether a group begins.
fn flags<'a>(text: &'a str, out: &mut String) -> Result<(&'a str, bool), Wrong<'a>> {
    let named = text.strip_prefix("(?P<").filter(|rest| !rest.is_empty());
    if let Some(name) = named.or_else(|| text.strip_prefix("(?<").filter(|rest| !rest.is_empty())) {
        let (name, rest) = name.split_once('>').ok_or(("invalid named capture", text))?;
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return Err(("invalid named capture", up_to(text, rest)));
        }
        // Nobody asks for groups by their names.
        out.push('(');
        return Ok((rest, true));
    }
    let mut rest = &text[2..];
    let (mut negates, mut is_flag) = (false, false);
    while let Some(c) = rest.chars().next() {
        rest = &rest[c.len_utf8()..];
        match c {
            'i' | 'm' | 's' | 'U' => is_flag = true,
            '-' if !negates => (negates, is_flag) = (true, false),
            ':' | ')' if !negates || is_flag => {
                let own = up_to(text, rest);
                out.push_str(if own == "(?)" { "" } else { own });
                return Ok((rest, c == ':'));
            }
            _ => break,
        }
    }
    Err(("invalid or unsupported Perl syntax", up_to(text, rest)))
}

/// What begins with a backslash, outside of brackets.
fn escape<'a>(text: &'a str, out: &mut String) -> Result<&'a str, Wrong<'a>> {
    match text.as_bytes().get(1) {
        Some(b'A' | b'B' | b'z') => out.push_str(&text[..2]),
        Some(b'b') => out.push_str("(?-u:\\b)"),
        Some(b'Q') => {
            let (quoted, rest) = text[2..].split_once("\\E").unwrap_or((&text[2..], ""));
            quoted.chars().for_each(|c| literal(c, out));
            return Ok(rest);
        }
        _ => {
            if let Some(rest) = set(text, out)? {
                return Ok(rest);
            }
            let (code, rest) = character(text)?;
            range(code, code, out);
            return Ok(rest);
        }
    }
    Ok(&text[2..])
}

/// `\d`, `\pN` and `\p{Greek}`.
fn set<'a>(text: &'a str, out: &mut String) -> Result<Option<&'a str>, Wrong<'a>> {
    let ascii = match text.as_bytes().get(1) {
        Some(b'd') => "[0-9]",
        Some(b'D') => "[^0-9]",
        Some(b's') => "[\\t\\n\\f\\r ]",
        Some(b'S') => "[^\\t\\n\\f\\r ]",
        Some(b'w') => "[0-9A-Za-z_]",
        Some(b'W') => "[^0-9A-Za-z_]",
        Some(b'p' | b'P') => {
            let wrong = |part| ("invalid character class range", part);
            let length = if text[2..].starts_with('{') {
                text.find('}').ok_or(wrong(text))? + 1
            } else {
                2 + text[2..].chars().next().map_or(0, char::len_utf8)
            };
            let (own, rest) = text.split_at(length);
            let name = own[2..].trim_start_matches('{').trim_end_matches('}');
            let is_negated = own.starts_with("\\P") != name.starts_with('^');
            let name = name.trim_start_matches('^');
            // Categories and scripts, but no properties such as `Alphabetic`.
            let known = ["gc=", "sc="].into_iter().find(|of| is_class(&format!("\\p{{{of}{name}}}")));
            match (known, name) {
                _ if name.contains(['=', ':']) => return Err(wrong(own)),
                (_, "Cs") => out.push_str(if is_negated { ANYTHING } else { NOTHING }),
                (None, _) => return Err(wrong(own)),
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
    // That there is one shows before it is compiled, which takes longer.
    !matches!(RegexBuilder::new(class).size_limit(0).build(), Err(regex::Error::Syntax(_)))
}

/// The number of a character that is written with a backslash.
fn character(text: &str) -> Result<(u32, &str), Wrong<'_>> {
    let mut rest = text[1..].chars();
    let Some(c) = rest.next() else { return Err(("trailing backslash at end of expression", "")) };
    let after = rest.as_str();
    let digits = |text: &str, radix, most| text.chars().take(most).take_while(|c| c.is_digit(radix)).count();
    let code = |text: &str, radix| u32::from_str_radix(text, radix).ok().filter(|code| *code <= u32::from(char::MAX));
    let found = match c {
        'a' => Some((7, after)),
        'f' => Some((12, after)),
        'n' => Some((10, after)),
        'r' => Some((13, after)),
        't' => Some((9, after)),
        'v' => Some((11, after)),
        // A single digit but 0 would refer to a group, which neither can.
        '0'..='7' => {
            let length = digits(&text[1..], 8, 3);
            let own = code(&text[1..=length], 8).filter(|_| c == '0' || length > 1);
            own.map(|own| (own, &text[1 + length..]))
        }
        'x' if after.starts_with('{') => {
            let length = digits(&after[1..], 16, usize::MAX);
            rest = after[1 + length..].chars();
            let is_closed = rest.next() == Some('}');
            code(&after[1..=length], 16).filter(|_| is_closed).map(|own| (own, rest.as_str()))
        }
        'x' => {
            let length = digits(after, 16, 2);
            rest.by_ref().take(2).for_each(drop);
            code(&after[..length], 16).filter(|_| length == 2).map(|own| (own, &after[2..]))
        }
        c if c.is_ascii() && !c.is_ascii_alphanumeric() => Some((u32::from(c), after)),
        _ => None,
    };
    found.ok_or_else(|| ("invalid escape sequence", up_to(text, rest.as_str())))
}

fn literal(c: char, out: &mut String) {
    if c.is_ascii_control() {
        return out.push_str(&format!("\\x{{{:x}}}", u32::from(c)));
    }
    if c.is_ascii_punctuation() && !matches!(c, '<' | '>' | '_') {
        out.push('\\');
    }
    out.push(c);
}

/// The characters from `low` to `high`, in brackets or, when it is one, outside.
fn range(low: u32, high: u32, out: &mut String) {
    let low = if SURROGATES.contains(&low) { SURROGATES.end() + 1 } else { low };
    let high = if SURROGATES.contains(&high) { SURROGATES.start() - 1 } else { high };
    match (char::from_u32(low), char::from_u32(high)) {
        (Some(low), Some(high)) if low < high => {
            literal(low, out);
            out.push('-');
            literal(high, out);
        }
        (Some(one), _) if low == high => literal(one, out),
        _ => out.push_str(NOTHING),
    }
}

/// What stands in brackets. Returns what follows.
fn class<'a>(text: &'a str, out: &mut String) -> Result<&'a str, Wrong<'a>> {
    let one = |rest: &'a str| match rest.chars().next() {
        None => Err(("missing closing ]", text)),
        Some('\\') => character(rest),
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
        if let Some((name, after)) = rest.strip_prefix("[:").and_then(|own| own.split_once(":]")) {
            if !CLASSES.contains(&name.strip_prefix('^').unwrap_or(name)) {
                return Err(("invalid character class range", up_to(rest, after)));
            }
            out.push_str(up_to(rest, after));
            rest = after;
            continue;
        }
        if rest.starts_with('\\')
            && let Some(after) = set(rest, out)?
        {
            rest = after;
            continue;
        }
        let begin = rest;
        let (low, after) = one(rest)?;
        rest = after;
        let mut high = low;
        // At the end it stands for itself.
        if let Some(end) = rest.strip_prefix('-').filter(|end| !end.is_empty() && !end.starts_with(']')) {
            (high, rest) = one(end)?;
            if high < low {
                return Err(("invalid character class range", up_to(begin, rest)));
            }
        }
        range(low, high, out);
    }
    out.push(']');
    Ok(&rest[1..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_wrong_is_said_in_gos_words() {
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
            assert_eq!(error, format!("error parsing regexp: {wrong}"));
        }
        let repeated = r"^[\p{L}\p{N} ]{1,256}$";
        assert!(compile(repeated).is_err() && Room::new(LARGE_BYTES_MAX * 2).compile_once(repeated).is_ok());
    }

    #[test]
    fn deep_expressions_need_little_of_the_stack() {
        for (open, close, depth) in [
            ("(", ")", 990),
            ("(?:", ")+", 490),
            ("(b|c?", ")*", 240),
            ("(b|c?", ")*", 2),
            ("(a|c", ")", FEW_LEVELS_MAX),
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

    /// Whoever writes a document chooses how many there are in it.
    #[test]
    fn the_expressions_of_a_document_have_a_limit() {
        let room = Room::new(32 << 20);
        let large = |number: usize| format!(r"x{number}\pL{{50}}");
        let good = (0..100).take_while(|number| room.compile(&large(*number)).is_ok()).count();
        assert!((1..50).contains(&good) && room.taken() <= 32 << 20, "{good}");
        let room = Room::new(32 << 20);
        assert!((0..100).all(|number| room.compile(&format!("^[a-z]([-a-z0-9]*[a-z0-9])?{number}$")).is_ok()));
        assert!(compile(&r"\pL".repeat(100_000)).is_err());
    }

    #[test]
    fn expressions_mean_what_they_mean_to_go() {
        for (go, ours) in [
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
            assert_eq!(translate(go), Ok(ours.to_owned()), "{go}");
            assert!(Regex::new(ours).is_ok(), "{ours}");
        }
    }
}
