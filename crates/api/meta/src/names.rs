//! Validation of names, labels and annotations. Each check returns upstream's error messages
//! (`k8s.io/apimachinery/pkg/util/validation`), or an empty list if the value is valid.

/// The limit of one DNS label, such as the name of a namespace or a Service.
pub const DNS1123_LABEL_BYTES_MAX: usize = 63;
/// The limit of a dotted DNS name, which most object names are.
pub const DNS1123_SUBDOMAIN_BYTES_MAX: usize = 253;
/// The limit of the value of a label.
pub const LABEL_VALUE_BYTES_MAX: usize = 63;
/// The limit of a label or annotation key, not counting its prefix.
pub const QUALIFIED_NAME_BYTES_MAX: usize = 63;

/// CEL keywords, which cannot be used as field or variable names.
pub const CEL_RESERVED: [&str; 21] = [
    "true",
    "false",
    "null",
    "in",
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

const DNS1123_LABEL: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
const DNS1123_SUBDOMAIN: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
const DNS1035_LABEL: &str = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic character, and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')";
const QUALIFIED_NAME: &str = "name part must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
const LABEL_VALUE: &str = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')";

fn too_long(max: usize) -> String {
    format!("must be no more than {max} bytes")
}

/// Upstream reports the length of DNS names in characters.
fn too_many_characters(max: usize) -> String {
    format!("must be no more than {max} characters")
}

fn is_lower_alphanumeric(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

fn matches_dns_label(bytes: &[u8]) -> bool {
    let (Some(&first), Some(&last)) = (bytes.first(), bytes.last()) else { return false };
    is_lower_alphanumeric(first)
        && is_lower_alphanumeric(last)
        && bytes.iter().all(|&byte| is_lower_alphanumeric(byte) || byte == b'-')
}

/// Matches dot-separated DNS labels.
fn matches_dns_subdomain(text: &str) -> bool {
    text.as_bytes().split(|byte| *byte == b'.').all(matches_dns_label)
}

fn matches_name_part(text: &str) -> bool {
    let bytes = text.as_bytes();
    let (Some(first), Some(last)) = (bytes.first(), bytes.last()) else { return false };
    first.is_ascii_alphanumeric()
        && last.is_ascii_alphanumeric()
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'))
}

/// Checks for at most 63 lower-case letters, digits and inner dashes. Returns no messages if the text is valid.
#[must_use]
pub fn is_dns1123_label(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > DNS1123_LABEL_BYTES_MAX {
        errors.push(too_many_characters(DNS1123_LABEL_BYTES_MAX));
    }
    if !matches_dns_label(text.as_bytes()) {
        let dotted = matches_dns_subdomain(text);
        errors.push(if dotted { "must not contain dots".to_owned() } else { DNS1123_LABEL.to_owned() });
    }
    errors
}

/// Checks for dot-separated DNS labels of at most 253 bytes in all. Returns no messages if the text is valid.
#[must_use]
pub fn is_dns1123_subdomain(text: &str) -> Vec<String> {
    check_subdomain(text, too_many_characters)
}

/// Like [`is_dns1123_subdomain`], with the length in bytes, as declarative validation reports it.
#[must_use]
pub fn is_long_name(text: &str) -> Vec<String> {
    check_subdomain(text, too_long)
}

fn check_subdomain(text: &str, length_error: fn(usize) -> String) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > DNS1123_SUBDOMAIN_BYTES_MAX {
        errors.push(length_error(DNS1123_SUBDOMAIN_BYTES_MAX));
    }
    if !matches_dns_subdomain(text) {
        errors.push(DNS1123_SUBDOMAIN.to_owned());
    }
    errors
}

/// Like [`is_dns1123_label`], but the first character must be a letter.
#[must_use]
pub fn is_dns1035_label(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > DNS1123_LABEL_BYTES_MAX {
        errors.push(too_many_characters(DNS1123_LABEL_BYTES_MAX));
    }
    if !matches_dns_label(text.as_bytes()) || !text.starts_with(|c: char| c.is_ascii_lowercase()) {
        errors.push(DNS1035_LABEL.to_owned());
    }
    errors
}

/// Validates `[prefix/]name`, the form of label and annotation keys, resource names and condition types.
#[must_use]
pub fn is_qualified_name(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() <= QUALIFIED_NAME_BYTES_MAX && matches_name_part(text) {
        return errors;
    }
    let parts: Vec<&str> = text.split('/').collect();
    let name = match parts.as_slice() {
        [name] => *name,
        [prefix, name] => {
            if prefix.is_empty() {
                errors.push("prefix part must be non-empty".to_owned());
            } else {
                let is_long = prefix.len() > DNS1123_SUBDOMAIN_BYTES_MAX;
                errors.extend(is_long.then(|| format!("prefix part {}", too_long(DNS1123_SUBDOMAIN_BYTES_MAX))));
                errors.extend((!matches_dns_subdomain(prefix)).then(|| format!("prefix part {DNS1123_SUBDOMAIN}")));
            }
            *name
        }
        _ => {
            return vec![format!(
                "a valid label key must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]') with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
    };
    if name.is_empty() {
        errors.push("name part must be non-empty".to_owned());
    } else if name.len() > QUALIFIED_NAME_BYTES_MAX {
        errors.push(format!("name part {}", too_long(QUALIFIED_NAME_BYTES_MAX)));
    }
    if !matches_name_part(name) {
        errors.push(QUALIFIED_NAME.to_owned());
    }
    errors
}

/// Checks for an empty text, or at most 63 letters, digits and inner `-_.`. Returns no messages if it is valid.
#[must_use]
pub fn is_label_value(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > LABEL_VALUE_BYTES_MAX {
        errors.push(too_long(LABEL_VALUE_BYTES_MAX));
    }
    if !text.is_empty() && !matches_name_part(text) {
        errors.push(LABEL_VALUE.to_owned());
    }
    errors
}

/// Validates a name that only has to be usable as a URL path segment, such as a Role's.
#[must_use]
pub fn is_path_segment(text: &str) -> Vec<String> {
    if text == "." || text == ".." {
        return vec![format!("may not be '{text}'")];
    }
    is_path_segment_prefix(text)
}

/// Validates `generateName` for kinds whose names are path segments.
#[must_use]
pub fn is_path_segment_prefix(text: &str) -> Vec<String> {
    ["/", "%"].iter().filter(|part| text.contains(**part)).map(|part| format!("may not contain '{part}'")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_names() {
        for good in ["a", "my-name", "0a"] {
            assert!(is_dns1123_label(good).is_empty(), "{good}");
        }
        for bad in ["", "-a", "a-", "A", "a_b", "a.b", "é"] {
            assert!(!is_dns1123_label(bad).is_empty(), "{bad}");
        }
        assert!(is_dns1123_subdomain("a.b-c.d").is_empty());
        assert!(!is_dns1123_subdomain("a..b").is_empty());
        assert!(!is_dns1035_label("0a").is_empty());
        assert!(is_qualified_name("app.kubernetes.io/Name_1").is_empty());
        for bad in ["", "/a", "a/", "a/b/c", "A.b/c"] {
            assert!(!is_qualified_name(bad).is_empty(), "{bad}");
        }
        assert!(is_label_value("").is_empty());
        assert!(!is_label_value("-x").is_empty());
    }
}
