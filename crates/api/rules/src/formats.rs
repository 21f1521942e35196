//! Format checks for strings and numbers, with upstream's messages (`k8s.io/apimachinery/pkg/util/validation`). Each
//! check returns a list of messages, which is empty if the value is valid.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr};

use coracle_api_meta::{Gate, KubeVersion, Value, names};

macro_rules! regex {
    ($text:expr) => {{
        static REGEX: std::sync::LazyLock<regex::Regex> =
            std::sync::LazyLock::new(|| regex::Regex::new($text).expect("valid regex"));
        &*REGEX
    }};
}
pub(crate) use regex;

fn message_if(failed: bool, text: impl Into<String>) -> Vec<String> {
    if failed { vec![text.into()] } else { Vec::new() }
}

/// Checks that a number is within inclusive bounds.
#[must_use]
pub fn in_range(value: i64, low: i64, high: i64) -> Vec<String> {
    if (low..=high).contains(&value) {
        Vec::new()
    } else {
        vec![format!("must be between {low} and {high}, inclusive")]
    }
}

/// Checks for 1 to 65535. Returns no messages if the port is valid.
#[must_use]
pub fn port_number(port: i64) -> Vec<String> {
    in_range(port, 1, 65535)
}

/// Checks a user or group ID.
#[must_use]
pub fn user_id(id: i64) -> Vec<String> {
    in_range(id, 0, i64::from(i32::MAX))
}

/// Checks a port name (an IANA service name).
#[must_use]
pub fn port_name(name: &str) -> Vec<String> {
    let mut messages = message_if(name.len() > 15, "must be no more than 15 characters");
    let has_letter = name.bytes().any(|byte| byte.is_ascii_lowercase());
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if name.is_empty() || !name.bytes().all(is_allowed) {
        messages.push("must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)".to_owned());
    }
    messages.extend(message_if(!has_letter, "must contain at least one letter (a-z)"));
    messages.extend(message_if(name.contains("--"), "must not contain consecutive hyphens"));
    messages.extend(message_if(name.starts_with('-') || name.ends_with('-'), "must not begin or end with a hyphen"));
    messages
}

/// Checks a percentage such as `25%`.
#[must_use]
pub fn percent(text: &str) -> Vec<String> {
    let valid =
        text.strip_suffix('%').is_some_and(|digits| !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit()));
    message_if(
        !valid,
        "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')",
    )
}

/// Checks for one or more letters, digits and dashes. Returns no messages if the name is valid.
#[must_use]
pub fn http_header_name(name: &str) -> Vec<String> {
    let valid = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    message_if(
        !valid,
        "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')",
    )
}

/// Checks the name of an environment variable.
#[must_use]
pub fn env_name(name: &str) -> Vec<String> {
    let mut messages = message_if(name.is_empty(), "environment variable name must be non-empty");
    let valid = name.bytes().all(|byte| (0x20..0x7f).contains(&byte) && byte != b'=');
    messages.extend(message_if(
        !valid,
        "a valid environment variable name must consist only of printable ASCII characters other than '='",
    ));
    messages
}

/// Checks a ConfigMap or Secret key, which is also used as a file name.
#[must_use]
pub fn config_key(key: &str) -> Vec<String> {
    let mut messages =
        message_if(key.len() > names::DNS1123_SUBDOMAIN_BYTES_MAX, "must be no more than 253 characters");
    let valid = !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    messages.extend(message_if(
        !valid,
        "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')",
    ));
    messages.extend(match key {
        "." => message_if(true, "must not be '.'"),
        ".." => message_if(true, "must not be '..'"),
        _ => message_if(key.starts_with(".."), "must not start with '..'"),
    });
    messages
}

/// Checks for letters, digits and underscores, with no leading digit. Returns no messages if the text is valid.
#[must_use]
pub fn c_identifier(text: &str) -> Vec<String> {
    let first = text.bytes().next().is_some_and(|byte| byte.is_ascii_alphabetic() || byte == b'_');
    let valid = first && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    message_if(
        !valid,
        "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')",
    )
}

/// Checks a wildcard DNS name such as `*.example.com`.
#[must_use]
pub fn wildcard_subdomain(text: &str) -> Vec<String> {
    let mut messages =
        message_if(text.len() > names::DNS1123_SUBDOMAIN_BYTES_MAX, "must be no more than 253 characters");
    let valid = text.strip_prefix("*.").is_some_and(|rest| names::is_dns1123_subdomain(rest).is_empty());
    messages.extend(message_if(!valid, "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must consist of lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character (e.g. '*.example.com', regex used for validation is '\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')"));
    messages
}

/// Checks the `reason` of a `metav1.Condition`.
#[must_use]
pub fn condition_reason(text: &str) -> Vec<String> {
    let valid = regex!("^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$").is_match(text);
    message_if(
        !valid,
        "a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric characters or '_,:', and must end with an alphanumeric character or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName',  or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for validation is '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')",
    )
}

/// Parses an IP address leniently, allowing leading zeros in octets, for fields that predate strict parsing.
#[must_use]
pub fn parse_ip_sloppy(text: &str) -> Option<IpAddr> {
    if let Ok(ip) = text.parse() {
        return Some(ip);
    }
    let octets: Vec<u8> = text.split('.').map(octet).collect::<Option<_>>()?;
    let octets: [u8; 4] = octets.try_into().ok()?;
    Some(IpAddr::V4(Ipv4Addr::from(octets)))
}

fn octet(text: &str) -> Option<u8> {
    let digits = !text.is_empty() && text.len() <= 8 && text.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| text.parse().ok()).flatten()
}

/// Checks an IP address in a field that predates strict parsing. Source: `IsValidIPForLegacyField`.
#[must_use]
pub fn ip_legacy(text: &str, version: KubeVersion) -> Vec<String> {
    let is_tolerated = !version.has(Gate::StrictIPCIDRValidation) && parse_ip_sloppy(text).is_some();
    if is_tolerated { Vec::new() } else { unambiguous_ip(text) }
}

/// Checks that an IP address is unambiguous. It need not be canonical.
fn unambiguous_ip(text: &str) -> Vec<String> {
    match text.parse() {
        Err(_) if parse_ip_sloppy(text).is_some() => message_if(true, "must not have leading 0s"),
        Err(_) => message_if(true, "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"),
        Ok(ip) => message_if(is_mapped(ip), "must not be an IPv4-mapped IPv6 address"),
    }
}

fn is_mapped(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some())
}

/// Checks that an IP address is valid and canonical.
#[must_use]
pub fn ip(text: &str) -> Vec<String> {
    let messages = unambiguous_ip(text);
    let canonical = parse_ip_sloppy(text).map(|ip| ip.to_string()).filter(|canonical| canonical != text);
    match canonical.filter(|_| messages.is_empty()) {
        Some(canonical) => message_if(true, format!("must be in canonical form ({canonical:?})")),
        None => messages,
    }
}

/// Parses a CIDR leniently into address and prefix length. Host bits may be set.
#[must_use]
pub fn parse_cidr_sloppy(text: &str) -> Option<(IpAddr, u8)> {
    let (ip, length) = text.split_once('/')?;
    let ip = parse_ip_sloppy(ip)?;
    let length = octet(length)?;
    let max = if ip.is_ipv4() { 32 } else { 128 };
    (length <= max).then_some((ip, length))
}

/// Checks a CIDR in a field that predates strict parsing. Source: `IsValidCIDRForLegacyField`.
#[must_use]
pub fn cidr_legacy(text: &str, version: KubeVersion) -> Vec<String> {
    let is_tolerated = !version.has(Gate::StrictIPCIDRValidation) && parse_cidr_sloppy(text).is_some();
    if is_tolerated { Vec::new() } else { unambiguous_cidr(text) }
}

/// Checks that a CIDR is unambiguous. It need not be canonical.
fn unambiguous_cidr(text: &str) -> Vec<String> {
    let Some((ip, length)) = parse_cidr_sloppy(text) else {
        return message_if(true, "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)");
    };
    let (address, digits) = text.split_once('/').unwrap_or_default();
    if address.parse::<IpAddr>().is_err() || digits != length.to_string() {
        return message_if(true, "must not have leading 0s in IP or prefix length");
    }
    if is_mapped(ip) {
        return message_if(true, "must not have an IPv4-mapped IPv6 address");
    }
    message_if(masked(ip, length) != ip, "must not have bits set beyond the prefix length")
}

/// Drops format errors for IP addresses and CIDRs that the stored object already has.
pub(crate) fn allow_existing_addresses(errors: &mut crate::cursor::Errors, existing: &[&str]) {
    let existing: HashSet<&str> = existing.iter().copied().collect();
    let is_existing = |value: &Value| value.as_str().is_some_and(|text| !text.is_empty() && existing.contains(text));
    errors.retain(|error| !(error.detail.starts_with("must not ") && is_existing(&error.value)));
}

/// Returns the network address of `ip` for a prefix length.
pub(crate) fn masked(ip: IpAddr, length: u8) -> IpAddr {
    match ip {
        IpAddr::V4(v4) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(length)).unwrap_or(0);
            IpAddr::V4((u32::from(v4) & mask).into())
        }
        IpAddr::V6(v6) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(length)).unwrap_or(0);
            IpAddr::V6((u128::from(v6) & mask).into())
        }
    }
}

/// Returns true if the network contains `ip`.
#[must_use]
pub fn in_network(ip: IpAddr, network: IpAddr, length: u8) -> bool {
    ip.is_ipv4() == network.is_ipv4() && masked(ip, length) == masked(network, length)
}

/// Checks that a CIDR is valid and canonical.
#[must_use]
pub fn cidr(text: &str) -> Vec<String> {
    let messages = unambiguous_cidr(text);
    let canonical = parse_cidr_sloppy(text).map(|(ip, length)| format!("{ip}/{length}"));
    match canonical.filter(|canonical| messages.is_empty() && canonical != text) {
        Some(canonical) => message_if(true, format!("must be in canonical form ({canonical:?})")),
        None => messages,
    }
}

/// Checks that an interface address with prefix length is valid and canonical. Host bits may be set.
#[must_use]
pub fn interface_address(text: &str) -> Vec<String> {
    let Some((ip, length)) = parse_cidr_sloppy(text) else {
        return message_if(true, "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)");
    };
    let unmapped = ip.to_canonical();
    let length = if unmapped == ip { length } else { length.saturating_sub(96) };
    let canonical = format!("{unmapped}/{length}");
    message_if(canonical != text, format!("must be in canonical form ({canonical:?})"))
}

/// Returns true if the path starts with `/`.
#[must_use]
pub fn is_absolute(path: &str) -> bool {
    path.starts_with('/')
}

/// Returns true if the path has a `..` element.
#[must_use]
pub fn has_backsteps(path: &str) -> bool {
    path.split('/').any(|part| part == "..")
}

/// Replaces the trailing dash of a `generateName` prefix with a letter, so that it can be validated as a name.
#[must_use]
pub fn mask_trailing_dash(name: &str) -> String {
    match name.strip_suffix('-') {
        Some(stem) if name.len() > 1 => format!("{stem}a"),
        _ => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_ips_and_cidrs() {
        assert!(ip("10.0.0.1").is_empty() && ip("fe80::1").is_empty());
        assert_eq!(ip("010.0.0.1"), ["must not have leading 0s"]);
        assert_eq!(ip("fe80:0::1"), [r#"must be in canonical form ("fe80::1")"#]);
        assert_eq!(ip("x"), ["must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"]);
        assert!(cidr("10.0.0.0/8").is_empty() && cidr("::/0").is_empty());
        assert_eq!(cidr("10.0.0.1/8"), ["must not have bits set beyond the prefix length"]);
        assert_eq!(cidr("10.0.0.0/08"), ["must not have leading 0s in IP or prefix length"]);
        assert_eq!(unambiguous_ip("010.0.0.1"), ["must not have leading 0s"]);
        assert_eq!(unambiguous_ip("::ffff:10.0.0.1"), ["must not be an IPv4-mapped IPv6 address"]);
        assert!(unambiguous_ip("FE80:0::1").is_empty() && unambiguous_cidr("FD00::/64").is_empty());
        assert_eq!(unambiguous_cidr("10.0.0.1/8"), ["must not have bits set beyond the prefix length"]);
    }

    #[test]
    fn checks_ports_and_keys() {
        assert!(port_name("http-2").is_empty() && config_key("a.b_c").is_empty() && env_name("A b").is_empty());
        assert_eq!(port_name("8080"), ["must contain at least one letter (a-z)"]);
        assert_eq!(config_key(".."), ["must not be '..'"]);
        assert_eq!(port_number(0), ["must be between 1 and 65535, inclusive"]);
    }
}
