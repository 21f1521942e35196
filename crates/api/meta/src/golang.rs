//! Go's string formatting, which appears in upstream messages that clients compare.

use std::fmt::Write as _;

/// Quotes a string like `strconv.Quote` and `%q`.
#[must_use]
pub fn go_quote(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for character in text.chars() {
        go_escape(character, '"', &mut out);
    }
    out.push('"');
    out
}

/// Appends one character, escaped for a literal delimited by `quote`.
pub fn go_escape(character: char, quote: char, out: &mut String) {
    let code = u32::from(character);
    // Writing to a `String` cannot fail.
    let _ = match character {
        '\\' => out.write_str("\\\\"),
        '\n' => out.write_str("\\n"),
        '\t' => out.write_str("\\t"),
        '\r' => out.write_str("\\r"),
        '\x07' => out.write_str("\\a"),
        '\x08' => out.write_str("\\b"),
        '\x0b' => out.write_str("\\v"),
        '\x0c' => out.write_str("\\f"),
        _ if character == quote => write!(out, "\\{quote}"),
        ' '..='~' => out.write_char(character),
        '\0'..='\x7f' => write!(out, "\\x{code:02x}"),
        _ if go_is_print(character) => out.write_char(character),
        '\u{80}'..='\u{ffff}' => write!(out, "\\u{code:04x}"),
        _ => write!(out, "\\U{code:08x}"),
    };
}

/// Equivalent of `unicode.IsPrint`. Outside ASCII, Rust's `escape_debug` escapes the same characters.
#[must_use]
pub fn go_is_print(character: char) -> bool {
    if character.is_ascii() {
        return matches!(character, ' '..='~');
    }
    let mut buffer = [b'a'; 5];
    let len = 1 + character.encode_utf8(&mut buffer[1..]).len();
    // Combining marks are escaped at the start of a string, hence the leading `a`.
    std::str::from_utf8(&buffer[..len]).is_ok_and(|text| text.escape_debug().nth(2).is_none())
}

/// Applies Go's HTML escaping to JSON text. These characters can only occur inside strings.
#[must_use]
pub fn go_json(json: &str) -> String {
    json.replace('&', "\\u0026").replace('<', "\\u003c").replace('>', "\\u003e")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_as_go() {
        assert_eq!(go_quote("a\"'\\\n\u{1}\u{7f}é"), r#""a\"'\\\n\x01\x7fé""#);
        assert_eq!(go_quote("a\u{200b}b\u{85}\u{a0}\u{2028}"), r#""a\u200bb\u0085\u00a0\u2028""#);
        assert_eq!(go_quote("\u{301}e\u{301}😀\u{e0001}"), "\"\u{301}e\u{301}😀\\U000e0001\"");
    }
}
