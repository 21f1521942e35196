//! Image reference parsing, as far as defaulting of the pull policy needs it.

const TAG_BYTES_MAX: usize = 128;
/// Of a repository without its registry.
const PATH_BYTES_MAX: usize = 255;

/// Returns true if the reference has the tag `latest`, or has neither tag nor digest.
#[must_use]
pub fn is_latest(name: &str) -> bool {
    if !is_reference(name) {
        return false;
    }
    let (name, digest) = name.split_once('@').map_or((name, ""), |(name, digest)| (name, digest));
    let last = name.rsplit('/').next().unwrap_or_default();
    match last.split_once(':') {
        Some((_, tag)) => tag == "latest",
        None => digest.is_empty() && !name.is_empty(),
    }
}

/// Returns true if the reference is valid. An invalid one never counts as `latest`. Source: `distribution/reference`.
fn is_reference(name: &str) -> bool {
    let (name, digest) = name.split_once('@').map_or((name, None), |(name, digest)| (name, Some(digest)));
    let (prefix, last) = name.rsplit_once('/').map_or((None, name), |(prefix, last)| (Some(prefix), last));
    let (last, tag) = last.split_once(':').map_or((last, None), |(last, tag)| (last, Some(tag)));
    // A bare image ID is not a valid repository name.
    let is_id = prefix.is_none() && tag.is_none() && digest.is_none() && last.len() == 64 && is_hex(last);
    is_component(last)
        && !is_id
        && path_bytes(prefix, last) <= PATH_BYTES_MAX
        && tag.is_none_or(is_tag)
        && digest.is_none_or(is_digest)
        && prefix.is_none_or(|prefix| {
            let mut parts = prefix.split('/');
            let first = parts.next().unwrap_or_default();
            (is_component(first) || is_domain(first)) && parts.all(is_component)
        })
}

/// Returns the length of the repository without its registry. An official image gets `library/` first.
fn path_bytes(prefix: Option<&str>, last: &str) -> usize {
    let Some(prefix) = prefix else { return "library/".len() + last.len() };
    let first = prefix.split('/').next().unwrap_or_default();
    let is_registry = first == "localhost" || first.contains(['.', ':']) || !is_component(first);
    prefix.len() + 1 + last.len() - if is_registry { first.len() + 1 } else { 0 }
}

/// A path component: lowercase letters and digits, separated by a dot, one or two underscores, or dashes.
fn is_component(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |gap: &str| matches!(gap, "." | "_" | "__") || gap.bytes().all(|byte| byte == b'-');
    text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.split(is_alphanumeric).all(is_separator)
}

fn is_domain(text: &str) -> bool {
    let (host, port) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, rest)) => {
            let is_address = !address.is_empty() && address.bytes().all(|b| b == b':' || b.is_ascii_hexdigit());
            (is_address, if rest.is_empty() { None } else { Some(rest.strip_prefix(':').unwrap_or_default()) })
        }
        None => {
            let (host, port) = text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port)));
            (host.split('.').all(is_label), port)
        }
    };
    host && port.is_none_or(|port| !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()))
}

fn is_label(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|c| is_alphanumeric(c) || c == '-')
}

fn is_tag(text: &str) -> bool {
    let word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    (1..=TAG_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| word(byte) || matches!(byte, b'.' | b'-'))
        && !text.starts_with(['.', '-'])
}

/// A digest with a supported algorithm, in lowercase hex.
fn is_digest(text: &str) -> bool {
    let Some((algorithm, hex)) = text.split_once(':') else { return false };
    matches!((algorithm, hex.len()), ("sha256", 64) | ("sha384", 96) | ("sha512", 128)) && is_hex(hex)
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::is_latest;

    #[test]
    fn a_repository_that_is_too_long_is_invalid() {
        for (prefix, bytes_max) in [("", 247), ("a/", 253), ("r.test/", 255)] {
            let name = format!("{prefix}{}", "a".repeat(bytes_max));
            assert!(is_latest(&name) && !is_latest(&format!("{name}a")), "{prefix}");
        }
    }

    #[test]
    fn detects_latest_tag() {
        let hex = "0a".repeat(32);
        let with_hex = [format!("a:latest@sha256:{hex}"), format!("r/{hex}")];
        assert!(with_hex.iter().all(|latest| is_latest(latest)));
        let other = [
            hex.clone(),
            format!("a@sha256:{hex}"),
            format!("a:latest@sha512:{hex}"),
            format!("a:latest@sha256:{}", hex.to_uppercase()),
        ];
        assert!(!other.iter().any(|other| is_latest(other)));
        let latest = ["a", "a:latest", "r:5000/a", "r/a/b:latest", "[::1]:5000/a", "[::1]/a", "A.b-c/a__b-----c.d"];
        for latest in latest {
            assert!(is_latest(latest), "{latest}");
        }
        let other = [
            "a:1",
            "r:5000/a:1",
            "a:latest@sha256:00",
            "",
            "Bad Value!",
            "../x",
            "UPPER",
            "a/B/c",
            "a___b",
            "a-",
            "r:/a",
            "[::1]x/a",
            "[]/a",
            "a:latest@sha256",
            "-r/a",
        ];
        for other in other {
            assert!(!is_latest(other), "{other}");
        }
    }
}
