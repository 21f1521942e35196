//! The subject and the issuer of a client's certificate as nginx writes them: RFC 2253, with OpenSSL's names of attributes.

use std::fmt::Write as _;

use data_encoding::HEXUPPER;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

const ATTRIBUTES: [(&str, &str); 17] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "serialNumber"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "street"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "title"),
    ("2.5.4.13", "description"),
    ("2.5.4.17", "postalCode"),
    ("2.5.4.42", "GN"),
    ("2.5.4.97", "organizationIdentifier"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "emailAddress"),
];

/// Returns the subject and the issuer of a certificate in DER.
pub(crate) fn of_certificate(der: &[u8]) -> Option<[String; 2]> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    Some([certificate.subject(), certificate.issuer()].map(written))
}

fn written(name: &X509Name<'_>) -> String {
    let mut parts = Vec::new();
    for part in name.iter() {
        let mut attributes = Vec::from_iter(part.iter().map(attribute));
        attributes.reverse();
        parts.push(attributes.join("+"));
    }
    parts.reverse();
    parts.join(",")
}

/// An unknown attribute, or a value that is no text, is written as its DER in hexadecimal.
fn attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let oid = attribute.attr_type().to_id_string();
    let name = ATTRIBUTES.iter().find(|(known, _)| *known == oid).map(|(_, name)| *name);
    if let (Some(name), Ok(text)) = (name, attribute.as_str()) {
        return format!("{name}={}", escaped(text));
    }

    let value = attribute.attr_value();
    let length = match value.data.len() {
        length @ ..0x80 => format!("{length:02X}"),
        length @ 0x80..0x100 => format!("81{length:02X}"),
        length => format!("82{length:04X}"),
    };
    format!("{}=#{:02X}{length}{}", name.unwrap_or(&oid), value.tag().0, HEXUPPER.encode(value.data))
}

fn escaped(value: &str) -> String {
    let mut text = String::new();
    for (position, byte) in value.bytes().enumerate() {
        let is_special = br#",+"\<>;"#.contains(&byte)
            || (position == 0 && b"# ".contains(&byte))
            || (position + 1 == value.len() && byte == b' ');
        if !(b' '..=b'~').contains(&byte) {
            let _ = write!(text, "\\{byte:02X}");
            continue;
        }

        text.extend(is_special.then_some('\\'));
        text.push(byte.into());
    }
    text
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_value_cannot_add_an_attribute_or_a_line() {
        assert_eq!(super::escaped("# a,CN=root+é\r\n\\ "), r"\# a\,CN=root\+\C3\A9\0D\0A\\\ ");
    }
}
