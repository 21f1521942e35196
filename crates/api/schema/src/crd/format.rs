//! String formats (`k8s.io/kube-openapi/pkg/validation/strfmt`). Formats without a check here accept any string.

use std::{collections::BTreeSet, net::IpAddr, sync::OnceLock};

use coracle_api_cel::parse_duration_format;
use coracle_api_meta::Value;
use regex::Regex;

use crate::time;

/// Formats that are checked by a pattern.
const PATTERNS: [(&str, &str); 14] = [
    ("uuid", r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12}$"),
    ("uuid3", r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?3[0-9a-f]{3}-?[0-9a-f]{4}-?[0-9a-f]{12}$"),
    ("uuid4", r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?4[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$"),
    ("uuid5", r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?5[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$"),
    ("hexcolor", r"^#?([0-9a-fA-F]{3}|[0-9a-fA-F]{6})$"),
    ("ssn", r"^[0-9]{3}[- ][0-9]{2}[- ][0-9]{4}$"),
    ("byte", r"^(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=|[A-Za-z0-9+/]{4})$"),
    (
        "rgbcolor",
        r"(?-u)^rgb\(\s*(0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])(\s*,\s*(0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])){2}\s*\)$",
    ),
    // Matched against the digits only.
    (
        "creditcard",
        r"^(?:4[0-9]{12}(?:[0-9]{3})?|5[1-5][0-9]{14}|6(?:011|5[0-9]{2})[0-9]{12}|3[47][0-9]{13}|3(?:0[0-5]|[68][0-9])[0-9]{11}|(?:2131|1800|35[0-9]{3})[0-9]{11})$",
    ),
    ("bsonobjectid", r"^[0-9a-fA-F]{24}$"),
    (
        "hostname",
        r"^([a-zA-Z0-9\p{S}\p{L}]((-?[a-zA-Z0-9\p{S}\p{L}]{0,62})?)|([a-zA-Z0-9\p{S}\p{L}](([a-zA-Z0-9-\p{S}\p{L}]{0,61}[a-zA-Z0-9\p{S}\p{L}])?)(\.)){1,}([a-zA-Z\p{L}]){2,63})$",
    ),
    (
        "mac",
        r"(?i)^([0-9a-f]{2}([:-])([0-9a-f]{2}[:-]){4}[0-9a-f]{2}|([0-9a-f]{4}\.){2}[0-9a-f]{4}|[0-9a-f]{2}[:-]([0-9a-f]{2}[:-]){6}[0-9a-f]{2})$",
    ),
    ("k8sshortname", r"^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$"),
    ("k8slongname", r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$"),
];
/// Formats with a dedicated check, or with none.
const OTHER_FORMATS: [&str; 12] =
    ["uri", "email", "ipv4", "ipv6", "cidr", "date", "datetime", "duration", "password", "isbn", "isbn10", "isbn13"];
const LONG_NAME_BYTES_MAX: usize = 253;
const HOST_NAME_BYTES_MAX: usize = 255;
const LABEL_BYTES_MAX: usize = 63;
/// Digit weights of the ISBN checksums.
const ISBN10: [u32; 10] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10];
const ISBN13: [u32; 13] = [1, 3, 1, 3, 1, 3, 1, 3, 1, 3, 1, 3, 1];

/// Returns the format to validate, or `""` if the type does not support it.
pub(super) fn supported(ty: &str, int_or_string: bool, format: &str) -> String {
    let normalized = format.replace('-', "");
    let known = match ty {
        "" | "string" if !int_or_string => {
            PATTERNS.iter().any(|(name, _)| *name == normalized) || OTHER_FORMATS.contains(&normalized.as_str())
        }
        "integer" => return if matches!(format, "int32" | "int64") { normalized } else { String::new() },
        "number" => return if matches!(format, "float" | "double") { normalized } else { String::new() },
        _ => false,
    };
    // Error messages use the original spelling.
    if known { format.to_owned() } else { String::new() }
}

/// Collects the formats in a schema that their type does not support.
pub(super) fn collect_unknown(schema: &Value, found: &mut BTreeSet<String>) {
    let text = |key: &str| schema[key].as_str().unwrap_or_default();
    if !text("format").is_empty() && supported(text("type"), false, text("format")).is_empty() {
        found.insert(text("format").to_owned());
    }
    let single = ["items", "additionalProperties", "not"].into_iter().map(|key| &schema[key]);
    let several = ["allOf", "anyOf", "oneOf"].into_iter().filter_map(|key| schema[key].as_array()).flatten();
    let properties = schema["properties"].as_object().into_iter().flatten().map(|(_, property)| property);
    let inner = single.chain(several).chain(properties);
    inner.filter(|schema| schema.is_object()).for_each(|schema| collect_unknown(schema, found));
}

pub(super) fn matches(format: &str, text: &str) -> bool {
    let normalized = format.replace('-', "");
    match normalized.as_str() {
        "uri" => is_uri(text),
        "email" => is_email(text),
        "ipv4" => text.contains('.') && parse_ip(text).is_some(),
        "ipv6" => text.parse().is_ok_and(|ip: IpAddr| ip.is_ipv6()),
        "cidr" => is_cidr(text),
        "date" => text.len() == 10 && time::parse(&format!("{text}T00:00:00Z"), false).is_ok(),
        "datetime" => time::parse(&text.to_uppercase(), false).is_ok(),
        "duration" => parse_duration_format(text).is_some(),
        "isbn" => is_isbn(text, &ISBN10, 11) || is_isbn(text, &ISBN13, 10),
        "isbn10" => is_isbn(text, &ISBN10, 11),
        "isbn13" => is_isbn(text, &ISBN13, 10),
        "creditcard" => is_credit_card(text),
        "k8slongname" if text.len() > LONG_NAME_BYTES_MAX => false,
        "hostname" if text.len() > HOST_NAME_BYTES_MAX => false,
        "hostname" if text.split('.').any(|label| label.len() > LABEL_BYTES_MAX) => false,
        name => pattern(name).is_none_or(|regex| regex.is_match(text)),
    }
}

fn pattern(name: &str) -> Option<&'static Regex> {
    static COMPILED: [OnceLock<Option<Regex>>; PATTERNS.len()] = [const { OnceLock::new() }; PATTERNS.len()];
    let index = PATTERNS.iter().position(|(known, _)| *known == name)?;
    COMPILED[index].get_or_init(|| Regex::new(PATTERNS[index].1).ok()).as_ref()
}

/// Like `url.ParseRequestURI`: accepts an absolute URI or an absolute path.
fn is_uri(text: &str) -> bool {
    if text.is_empty() || text.contains(|c: char| c.is_ascii_control() || c == ' ') {
        return false;
    }
    text.starts_with('/')
        || text.split_once(':').is_some_and(|(scheme, _)| {
            scheme.starts_with(|c: char| c.is_ascii_alphabetic())
                && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
        })
}

fn is_email(text: &str) -> bool {
    let parse_ip = text.rsplit_once('<').map_or(text, |(_, rest)| rest.trim_end_matches('>'));
    parse_ip.rsplit_once('@').is_some_and(|(user, host)| {
        let normalized = |part: &str| {
            !part.is_empty() && !part.contains(|c: char| c.is_whitespace() || "<>()[],;:\\\"@".contains(c))
        };
        normalized(user) && normalized(host) && !host.starts_with('.') && !host.ends_with('.')
    })
}

/// Parses an IP address, allowing leading zeros in IPv4 octets.
fn parse_ip(text: &str) -> Option<IpAddr> {
    if let Ok(ip) = text.parse() {
        return Some(ip);
    }
    let octet = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse::<u8>().ok()).flatten();
    let octets = text.split('.').map(octet).collect::<Option<Vec<u8>>>()?;
    <[u8; 4]>::try_from(octets).ok().map(IpAddr::from)
}

fn is_isbn(text: &str, weights: &[u32], divisor: u32) -> bool {
    let normalized = text.chars().filter(|c| !matches!(c, '\t' | '\n' | '\x0C' | '\r' | ' ' | '-'));
    // `X` means 10 as the last digit of an ISBN-10.
    let is_last = |index: usize| weights.len() == ISBN10.len() && index + 1 == ISBN10.len();
    let digit = |(index, c): (usize, char)| if c == 'X' && is_last(index) { Some(10) } else { c.to_digit(10) };
    let Some(digits) = normalized.enumerate().map(digit).collect::<Option<Vec<u32>>>() else { return false };
    let sum: u32 = digits.iter().zip(weights).map(|(digit, weight)| digit * weight).sum();
    digits.len() == weights.len() && sum.is_multiple_of(divisor)
}

/// Checks the issuer pattern and the Luhn checksum.
fn is_credit_card(text: &str) -> bool {
    let digits: String = text.chars().filter(char::is_ascii_digit).collect();
    let luhn_digit = |(index, digit): (usize, u32)| match digit * 2 {
        _ if index % 2 == 0 => digit,
        twice if twice > 9 => twice - 9,
        twice => twice,
    };
    let sum: u32 = digits.chars().rev().filter_map(|c| c.to_digit(10)).enumerate().map(luhn_digit).sum();
    pattern("creditcard").is_none_or(|regex| regex.is_match(&digits)) && sum.is_multiple_of(10)
}

fn is_cidr(text: &str) -> bool {
    let Some((ip, bits)) = text.split_once('/') else { return false };
    let max = match parse_ip(ip) {
        Some(IpAddr::V4(_)) => 32,
        Some(IpAddr::V6(_)) => 128,
        None => return false,
    };
    bits.parse::<u8>().is_ok_and(|bits| bits <= max) && bits.bytes().all(|byte| byte.is_ascii_digit())
}
