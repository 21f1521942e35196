//! Gives all spellings of a path that servers treat alike one form.

use std::borrow::Cow;

/// A path that gets 400: it does not start with `/`, has a NUL, or has a segment `..`, which a backend would resolve to
/// a path that no rule exposes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the path must start with \"/\" and have no \"..\" and no NUL")]
pub struct BadPath;

/// Returns the form of a path that rules are matched against. Backends get the path as the client wrote it.
///
/// It decodes what needs no encoding, reads `\` as `/`, merges slashes, and drops `.` and the parameters after `;`.
/// Source: RFC 9110, section 4.2.3; nginx's `location`; the Jakarta Servlet specification, section 3.5.2.
pub fn normalize(path: &str) -> Result<Cow<'_, str>, BadPath> {
    let bytes = path.as_bytes();
    let is_plain = bytes.iter().all(|&byte| is_literal(byte) && byte != b';')
        && !bytes.windows(2).any(|pair| matches!(pair, b"//" | b"/."));
    if is_plain && path.starts_with('/') { Ok(Cow::Borrowed(path)) } else { rebuild(path, false).map(Cow::Owned) }
}

/// Like [`normalize`], but can keep parameters and backslashes, which a rewrite must not lose.
pub(crate) fn rebuild(path: &str, keeps_all: bool) -> Result<String, BadPath> {
    if !path.starts_with('/') {
        return Err(BadPath);
    }
    let mut decoded = String::with_capacity(path.len());
    for (_, byte) in decode(path) {
        match byte {
            0 => return Err(BadPath),
            b'\\' if !keeps_all => decoded.push('/'),
            _ if is_literal(byte) => decoded.push(byte.into()),
            _ => push_encoded(&mut decoded, byte),
        }
    }
    let mut normal = String::with_capacity(decoded.len());
    let mut is_directory = false;
    for segment in decoded.split('/') {
        if segment.split(';').any(|part| part == "..") {
            return Err(BadPath);
        }
        let name = if keeps_all { segment } else { segment.split(';').next().unwrap_or_default() };
        is_directory = matches!(name, "" | ".");
        if !is_directory {
            normal.extend(["/", name]);
        }
    }
    if is_directory {
        normal.push('/');
    }
    Ok(normal)
}

/// Returns the form of the first characters of paths. Its last segment is incomplete, so `/.` stays as it is.
pub(crate) fn start(written: &str) -> Option<String> {
    let mut start = rebuild(&format!("{written}x"), true).ok()?;
    start.pop().map(|_| start)
}

/// Encodes all but visible ASCII.
pub(crate) fn encoded(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_graphic() { encoded.push(byte.into()) } else { push_encoded(&mut encoded, byte) }
    }
    encoded
}

/// Returns what follows a normalized prefix in the path as the client wrote it: nothing, or a slash and more.
pub(crate) fn after_prefix(path: &str, prefix: &str) -> String {
    let mut segments = prefix.matches('/').count();
    let mut name = Vec::new();
    let mut in_parameters = false;
    let mut bytes = decode(path).peekable();
    while let Some((_, byte)) = bytes.next() {
        match byte {
            b'/' | b'\\' => {
                segments -= usize::from(!matches!(&name[..], b"" | b"."));
                if segments == 0 {
                    return format!("/{}", bytes.peek().and_then(|(at, _)| path.get(*at..)).unwrap_or_default());
                }
                (name, in_parameters) = (Vec::new(), false);
            }
            b';' => in_parameters = true,
            _ if !in_parameters => name.push(byte),
            _ => {}
        }
    }
    String::new()
}

/// Yields each decoded byte with its offset. A `%` without two digits stands for itself.
pub(crate) fn decode(text: &str) -> impl Iterator<Item = (usize, u8)> {
    let bytes = text.as_bytes();
    let mut next = 0;
    std::iter::from_fn(move || {
        let at = next;
        let byte = *bytes.get(next)?;
        let digit = |offset: usize| char::from(*bytes.get(at + offset)?).to_digit(16);
        let encoded = if byte == b'%' { digit(1).zip(digit(2)) } else { None };
        next += if encoded.is_some() { 3 } else { 1 };
        Some((at, encoded.map_or(byte, |(high, low)| (high * 16 + low) as u8)))
    })
}

pub(crate) fn push_encoded(text: &mut String, byte: u8) {
    let digit = |value: u8| char::from(b"0123456789ABCDEF"[usize::from(value)]);
    text.extend(['%', digit(byte >> 4), digit(byte & 15)]);
}

/// Source: RFC 3986, section 3.3.
fn is_literal(byte: u8) -> bool {
    matches!(byte, b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'&'..=b'/' | b'!' | b'$' | b':' | b';' | b'=' | b'@' | b'_' | b'~')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equivalent_paths_have_one_form() {
        for path in ["/admin/", "/%61dmin/", "//admin//", "/./admin/.", "/%2Fadmin%2f", "/\\admin\\", "/;a/admin;b=c/"]
        {
            assert_eq!(normalize(path).as_deref(), Ok("/admin/"), "{path}");
        }
        for (path, normal) in [("/", "/"), ("/.a/b..", "/.a/b.."), ("/é%c3%a9", "/%C3%A9%C3%A9"), ("/%3f%", "/%3F%25")]
        {
            assert_eq!(normalize(path).as_deref(), Ok(normal));
            assert_eq!(normalize(normal).as_deref(), Ok(normal));
        }
        for path in ["", "a", "/..", "/a/%2e%2E/b", "/a/..;/b", "/a\\..\\b", "/a%2f..%2fb", "/a%00"] {
            assert_eq!(normalize(path), Err(BadPath), "{path}");
        }
    }

    #[test]
    fn the_rest_of_a_path_stays_as_written() {
        let cases =
            [("/a/b%2Fc;d", "/a", "/b%2Fc;d"), ("//%61/./b//c", "/a/b", "//c"), ("/a", "/a", ""), ("/a", "", "/a")];
        for (path, prefix, rest) in cases {
            assert_eq!(after_prefix(path, prefix), rest, "{path}");
        }
    }
}
