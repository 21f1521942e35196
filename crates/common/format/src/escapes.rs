//! The escapes of Go's string literals.

/// Resolves the escapes of the text between two quotes. Returns `None` if one is invalid.
pub(crate) fn unescape(mut rest: &str) -> Option<String> {
    let mut text = String::new();
    while let Some((plain, escape)) = rest.split_once('\\') {
        let code =
            |start, end, radix| Some((char::from_u32(u32::from_str_radix(escape.get(start..end)?, radix).ok()?)?, end));
        let (character, length) = match escape.chars().next()? {
            'n' => ('\n', 1),
            't' => ('\t', 1),
            'r' => ('\r', 1),
            itself @ ('"' | '\'' | '\\') => (itself, 1),
            'x' => code(1, 3, 16)?,
            'u' => code(1, 5, 16)?,
            _ => code(0, 3, 8)?,
        };
        text.push_str(plain);
        text.push(character);
        rest = &escape[length..];
    }
    Some(text + rest)
}
