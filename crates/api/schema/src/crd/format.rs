//! String formats (`k8s.io/kube-openapi/pkg/validation/strfmt`). Formats without a check here accept every text.

use std::{collections::BTreeSet, net::IpAddr, sync::OnceLock};

use coracle_api_cel::read_duration;
use coracle_api_meta::Value;
use regex::Regex;

use crate::time;

/// Formats whose texts have a pattern.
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
    // Its digits alone.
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
/// Formats with a check of their own, or none.
const OTHERS: [&str; 12] =
    ["uri", "email", "ipv4", "ipv6", "cidr", "date", "datetime", "duration", "password", "isbn", "isbn10", "isbn13"];
const LONG_NAME_BYTES_MAX: usize = 253;
const HOST_NAME_BYTES_MAX: usize = 255;
const LABEL_BYTES_MAX: usize = 63;
/// How much each digit of a book's number counts.
const ISBN10: [u32; 10] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10];
const ISBN13: [u32; 13] = [1, 3, 1, 3, 1, 3, 1, 3, 1, 3, 1, 3, 1];

/// The format as it is checked; empty when the type does not have it.
pub(super) fn supported(ty: &str, int_or_string: bool, format: &str) -> String {
    let plain = format.replace('-', "");
    let known = match ty {
        "" | "string" if !int_or_string => {
            PATTERNS.iter().any(|(name, _)| *name == plain) || OTHERS.contains(&plain.as_str())
        }
        "integer" => return if matches!(format, "int32" | "int64") { plain } else { String::new() },
        "number" => return if matches!(format, "float" | "double") { plain } else { String::new() },
        _ => false,
    };
    // Messages name the format as it was written.
    if known { format.to_owned() } else { String::new() }
}

/// Adds the formats in a schema that mean nothing where they stand.
pub(super) fn unknown(schema: &Value, found: &mut BTreeSet<String>) {
    let text = |key: &str| schema[key].as_str().unwrap_or_default();
    if !text("format").is_empty() && supported(text("type"), false, text("format")).is_empty() {
        found.insert(text("format").to_owned());
    }
    let single = ["items", "additionalProperties", "not"].into_iter().map(|key| &schema[key]);
    let several = ["allOf", "anyOf", "oneOf"].into_iter().filter_map(|key| schema[key].as_array()).flatten();
    let properties = schema["properties"].as_object().into_iter().flatten().map(|(_, property)| property);
    let inner = single.chain(several).chain(properties);
    inner.filter(|schema| schema.is_object()).for_each(|schema| unknown(schema, found));
}

pub(super) fn matches(format: &str, text: &str) -> bool {
    let plain = format.replace('-', "");
    match plain.as_str() {
        "uri" => is_uri(text),
        "email" => is_email(text),
        "ipv4" => text.contains('.') && address(text).is_some(),
        "ipv6" => text.parse().is_ok_and(|ip: IpAddr| ip.is_ipv6()),
        "cidr" => is_cidr(text),
        "date" => text.len() == 10 && time::parse(&format!("{text}T00:00:00Z"), false).is_ok(),
        "datetime" => time::parse(&text.to_uppercase(), false).is_ok(),
        "duration" => read_duration(text).is_some(),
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

/// `url.ParseRequestURI`: absolute, or a path.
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
    let address = text.rsplit_once('<').map_or(text, |(_, rest)| rest.trim_end_matches('>'));
    address.rsplit_once('@').is_some_and(|(user, host)| {
        let plain = |part: &str| {
            !part.is_empty() && !part.contains(|c: char| c.is_whitespace() || "<>()[],;:\\\"@".contains(c))
        };
        plain(user) && plain(host) && !host.starts_with('.') && !host.ends_with('.')
    })
}

/// An address, whose octets may begin with zeros.
fn address(text: &str) -> Option<IpAddr> {
    if let Ok(ip) = text.parse() {
        return Some(ip);
    }
    let octet = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse::<u8>().ok()).flatten();
    let octets = text.split('.').map(octet).collect::<Option<Vec<u8>>>()?;
    <[u8; 4]>::try_from(octets).ok().map(IpAddr::from)
}

fn is_isbn(text: &str, weights: &[u32], divisor: u32) -> bool {
    let plain = text.chars().filter(|c| !matches!(c, '\t' | '\n' | '\x0C' | '\r' | ' ' | '-'));
    // `X` is ten, at the end of the short form.
    let ends = |at: usize| weights.len() == ISBN10.len() && at + 1 == ISBN10.len();
    let digit = |(at, c): (usize, char)| if c == 'X' && ends(at) { Some(10) } else { c.to_digit(10) };
    let Some(digits) = plain.enumerate().map(digit).collect::<Option<Vec<u32>>>() else { return false };
    let sum: u32 = digits.iter().zip(weights).map(|(digit, weight)| digit * weight).sum();
    digits.len() == weights.len() && sum.is_multiple_of(divisor)
}

/// Every second digit counts twice, from the end.
fn is_credit_card(text: &str) -> bool {
    let digits: String = text.chars().filter(char::is_ascii_digit).collect();
    let counted = |(at, digit): (usize, u32)| match digit * 2 {
        _ if at % 2 == 0 => digit,
        twice if twice > 9 => twice - 9,
        twice => twice,
    };
    let sum: u32 = digits.chars().rev().filter_map(|c| c.to_digit(10)).enumerate().map(counted).sum();
    pattern("creditcard").is_none_or(|regex| regex.is_match(&digits)) && sum.is_multiple_of(10)
}

fn is_cidr(text: &str) -> bool {
    let Some((ip, bits)) = text.split_once('/') else { return false };
    let max = match address(ip) {
        Some(IpAddr::V4(_)) => 32,
        Some(IpAddr::V6(_)) => 128,
        None => return false,
    };
    bits.parse::<u8>().is_ok_and(|bits| bits <= max) && bits.bytes().all(|byte| byte.is_ascii_digit())
}
