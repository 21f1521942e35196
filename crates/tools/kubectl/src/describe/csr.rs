//! The describer for CertificateSigningRequests, which shows an approver the identity that is requested.

use std::net::IpAddr;

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use coracle_api_meta::{Value, object::ObjectExt as _};
use x509_parser::asn1_rs::{Oid, Tag};
use x509_parser::oid_registry as oid;
use x509_parser::prelude::{
    AttributeTypeAndValue, FromDer as _, GeneralName, ParsedExtension, X509CertificationRequest, X509Name,
};

use super::text::{Text, formatted_labels, list};

/// Source: kubectl's `describeCertificateSigningRequest`.
pub fn describe(text: &mut Text, csr: &Value) {
    text.field(0, "Name", csr.name());
    text.field(0, "Labels", formatted_labels(csr.at(&["metadata", "labels"])));
    text.field(0, "Annotations", formatted_labels(csr.at(&["metadata", "annotations"])));
    text.time(0, "CreationTimestamp", csr.meta_str("creationTimestamp"));
    text.field(0, "Requesting User", csr.str_at(&["spec", "username"]));
    text.optional(0, "Signer", csr.str_at(&["spec", "signerName"]));
    if let Some(seconds) = csr["spec"]["expirationSeconds"].as_i64() {
        text.field(0, "Requested Duration", super::short_duration(seconds));
    }
    text.field(0, "Status", status(csr));

    if let Err(error) = request(text, csr.str_at(&["spec", "request"])) {
        text.field(0, "Subject", format!("<error parsing CSR: {error}>"));
    }
}

fn status(csr: &Value) -> String {
    let has = |kind: &str| list(csr, &["status", "conditions"]).iter().any(|condition| condition["type"] == kind);
    let decision = ["Denied", "Approved"].into_iter().find(|kind| has(kind)).unwrap_or("Pending");
    let failed = if has("Failed") { ",Failed" } else { "" };
    let issued = if csr.str_at(&["status", "certificate"]).is_empty() { "" } else { ",Issued" };
    format!("{decision}{failed}{issued}")
}

fn request(text: &mut Text, encoded: &str) -> Result<()> {
    let (_, block) = x509_parser::pem::parse_x509_pem(&BASE64_STANDARD.decode(encoded)?)?;
    let (_, request) = X509CertificationRequest::from_der(&block.contents)?;
    subject(text, &request.certification_request_info.subject);

    for extension in request.requested_extensions().into_iter().flatten() {
        if let ParsedExtension::SubjectAlternativeName(names) = extension {
            alternative_names(text, &names.general_names);
        }
    }
    Ok(())
}

fn subject(text: &mut Text, name: &X509Name<'_>) {
    let values = |kind: Oid<'static>| name.iter_by_oid(&kind).map(attribute_text).collect::<Vec<_>>();

    text.raw(0, "Subject:");
    // Of several common names, the API server takes the last as the user's name.
    rows(text, "Common Name", &[values(oid::OID_X509_COMMON_NAME).pop().unwrap_or_default()]);
    rows(text, "Serial Number", &[values(oid::OID_X509_SERIALNUMBER).pop().unwrap_or_default()]);
    rows(text, "Organization", &values(oid::OID_X509_ORGANIZATION_NAME));
    rows(text, "Organizational Unit", &values(oid::OID_X509_ORGANIZATIONAL_UNIT));
    rows(text, "Country", &values(oid::OID_X509_COUNTRY_NAME));
    rows(text, "Locality", &values(oid::OID_X509_LOCALITY_NAME));
    rows(text, "Province", &values(oid::OID_X509_STATE_OR_PROVINCE_NAME));
    rows(text, "StreetAddress", &values(oid::OID_X509_STREET_ADDRESS));
    rows(text, "PostalCode", &values(oid::OID_X509_POSTAL_CODE));
}

fn attribute_text(attribute: &AttributeTypeAndValue<'_>) -> String {
    let bytes = attribute.as_slice();
    if attribute.attr_value().tag() != Tag::BmpString {
        return String::from_utf8_lossy(bytes).into_owned();
    }

    let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(u16::from_be_bytes).collect();
    String::from_utf16_lossy(&units)
}

fn alternative_names(text: &mut Text, names: &[GeneralName<'_>]) {
    let mut lists = ["DNS Names", "Email Addresses", "URIs", "IP Addresses"].map(|title| (title, Vec::new()));
    let [(_, hosts), (_, emails), (_, uris), (_, addresses)] = &mut lists;
    for name in names {
        match *name {
            GeneralName::DNSName(host) => hosts.push(host.to_owned()),
            GeneralName::RFC822Name(email) => emails.push(email.to_owned()),
            GeneralName::URI(uri) => uris.push(uri.to_owned()),
            GeneralName::IPAddress(bytes) => addresses.extend(address(bytes).map(|address| address.to_string())),
            _ => {}
        }
    }

    if lists.iter().any(|(_, values)| !values.is_empty()) {
        text.raw(0, "Subject Alternative Names:");
    }
    for (title, values) in lists {
        rows(text, title, &values);
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Writes one row for each value. The requester has chosen the values, so a value must not add rows of its own.
fn rows(text: &mut Text, title: &str, values: &[String]) {
    let mut title = format!("{title}:");
    for value in values {
        text.raw(0, &format!("\t{}\t{}", std::mem::take(&mut title), value.replace('\n', "\\n")));
    }
}
