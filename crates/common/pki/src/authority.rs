//! Certificate authorities and certificate issuance.

use jiff::{SignedDuration, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_RSA_SHA256, SanType,
};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::signing::{self, SigningOptions};
use crate::{Error, Result};

/// How far `notBefore` is backdated, to tolerate clock skew.
pub(crate) const BACKDATE: SignedDuration = SignedDuration::from_mins(5);

/// A certificate authority with its key.
pub struct Authority {
    cert_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its key, in PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issued {
    /// The certificate.
    pub cert_pem: String,
    /// The private key, unencrypted.
    pub key_pem: String,
}

/// Contents of a leaf certificate.
#[derive(Debug, Clone)]
pub struct LeafParams<'a> {
    /// The user name, in client certificates.
    pub common_name: &'a str,
    /// The groups, in client certificates.
    pub organizations: &'a [&'a str],
    /// DNS names and IP addresses, in server certificates.
    pub alt_names: &'a [String],
    /// Allows the certificate to authenticate a TLS client.
    pub client: bool,
    /// Allows the certificate to authenticate a TLS server.
    pub server: bool,
    /// The time from issuance to expiry.
    pub valid_for: SignedDuration,
}

impl Authority {
    /// Generates a CA and its key (PEM).
    pub fn create(common_name: &str, now: Timestamp, valid_for: SignedDuration) -> Result<(Self, Issued)> {
        let key = KeyPair::generate()?;
        let params = authority_params(common_name, now, valid_for)?;
        let certificate = params.self_signed(&key)?;
        let issued = Issued { cert_pem: certificate.pem(), key_pem: key.serialize_pem() };
        Ok((Self { cert_pem: certificate.pem(), issuer: Issuer::new(params, key) }, issued))
    }

    /// Loads an existing CA, which may be externally generated. It is the first certificate of `cert_pem`.
    pub fn load(cert_pem: &str, key_pem: &str) -> Result<Self> {
        let key = crate::pem::key_pair(key_pem)?;
        let cert_pem = crate::split_bundle(cert_pem).concat();
        Ok(Self { issuer: Issuer::from_ca_cert_pem(&cert_pem, key)?, cert_pem })
    }

    /// Generates a CA to replace this one. Also returns the new CA's certificate as signed by this one, through which
    /// peers that trust only this CA accept what the new one issues. `common_name` must differ from this CA's.
    pub fn create_successor(
        &self,
        common_name: &str,
        now: Timestamp,
        valid_for: SignedDuration,
    ) -> Result<(Issued, String)> {
        let own = crate::certificate_info(&self.cert_pem)?;
        let own_der = self.der()?;
        let constraints = parse(&own_der)?.basic_constraints().ok().flatten().map(|found| found.value.clone());
        if constraints.is_some_and(|constraints| constraints.path_len_constraint.is_some()) {
            return Err(Error::PathLength);
        }
        let (successor, issued) = Self::create(common_name, now, valid_for)?;
        let mut params = authority_params(common_name, now, valid_for.min(own.not_after.duration_since(now)))?;
        params.use_authority_key_identifier_extension = true;
        Ok((issued, self.sign(&params, successor.issuer.key(), None)?))
    }

    /// Returns the CA's certificate, which peers need to verify what it issued.
    #[must_use]
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Generates a key and issues a certificate for it.
    pub fn issue(&self, leaf: &LeafParams<'_>, now: Timestamp) -> Result<Issued> {
        self.certify(&KeyPair::generate()?, leaf, now)
    }

    /// Like `issue`, but with a 2048-bit RSA key, which is much slower to generate.
    pub fn issue_rsa(&self, leaf: &LeafParams<'_>, now: Timestamp) -> Result<Issued> {
        self.certify(&KeyPair::generate_for(&PKCS_RSA_SHA256)?, leaf, now)
    }

    fn certify(&self, key: &KeyPair, leaf: &LeafParams<'_>, now: Timestamp) -> Result<Issued> {
        let (few, rest) = leaf.organizations.split_at(leaf.organizations.len().min(crate::request::ORGANIZATIONS_MAX));
        let params = leaf_params(&LeafParams { organizations: few, ..leaf.clone() }, now)?;
        let subject = (!rest.is_empty()).then(|| signing::subject(leaf.common_name, leaf.organizations));
        Ok(Issued { cert_pem: self.sign(&params, key, subject.as_deref())?, key_pem: key.serialize_pem() })
    }

    /// `subject` replaces that of `params`.
    fn sign(&self, params: &CertificateParams, key: &KeyPair, subject: Option<&[u8]>) -> Result<String> {
        let certificate = params.signed_by(key, &self.issuer)?;
        let own = self.der()?;
        let parsed = parse(certificate.der())?;
        let own = parse(&own)?;
        if subject.is_none() && parsed.issuer().as_raw() == own.subject().as_raw() {
            return Ok(certificate.pem());
        }
        // The library drops repeated attributes of the CA's name, as in `DC=example,DC=com`.
        signing::with_names(
            &parsed,
            own.subject().as_raw(),
            subject.unwrap_or(parsed.subject().as_raw()),
            self.issuer.key(),
        )
    }

    fn der(&self) -> Result<Vec<u8>> {
        let first = crate::certificate_blocks(self.cert_pem.as_bytes()).into_iter().next();
        first.ok_or_else(|| Error::Read("no certificate in the PEM text".to_owned()))
    }

    /// Signs a PEM CSR unchanged and returns the PEM certificate. The caller must authorize the request.
    pub fn sign_request(&self, request_pem: &str, options: &SigningOptions<'_>) -> Result<String> {
        signing::sign(request_pem, &self.cert_pem, self.issuer.key(), options)
    }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>> {
    Ok(X509Certificate::from_der(der).map_err(|error| Error::Read(error.to_string()))?.1)
}

fn authority_params(common_name: &str, now: Timestamp, valid_for: SignedDuration) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, now, valid_for)?;
    Ok(params)
}

fn usages(client: bool, server: bool) -> Vec<ExtendedKeyUsagePurpose> {
    let mut usages = Vec::new();
    if client {
        usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    }
    if server {
        usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    usages
}

fn leaf_params(leaf: &LeafParams<'_>, now: Timestamp) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = crate::request::subject(leaf.common_name, leaf.organizations)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages(leaf.client, leaf.server);
    for name in leaf.alt_names {
        params.subject_alt_names.push(match name.parse() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName(name.as_str().try_into()?),
        });
    }
    set_validity(&mut params, now, leaf.valid_for)?;
    Ok(params)
}

fn set_validity(params: &mut CertificateParams, now: Timestamp, valid_for: SignedDuration) -> Result<()> {
    let convert =
        |at: Timestamp| time::OffsetDateTime::from_unix_timestamp(at.as_second()).map_err(|_| Error::Time(at));
    params.not_before = convert(now.checked_sub(BACKDATE).map_err(|_| Error::Time(now))?)?;
    params.not_after = convert(now.checked_add(valid_for).map_err(|_| Error::Time(now))?)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificate_info;

    const DAY: SignedDuration = SignedDuration::from_hours(24);

    fn now() -> Timestamp {
        "2026-01-02T03:04:05Z".parse().expect("time")
    }

    #[test]
    fn issues_under_a_name_with_repeated_attributes() -> Result<()> {
        let mut params = authority_params("ca", now(), DAY)?;
        let key = KeyPair::generate()?;
        params.distinguished_name.push(DnType::OrganizationalUnitName, "one");
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 11]), "two");
        let ca_pem = params.self_signed(&key)?.pem();
        let (_, cross) = Authority::load(&ca_pem, &key.serialize_pem())?.create_successor("next", now(), DAY)?;
        assert!(crate::is_issued_by(&cross, &ca_pem));
        Ok(())
    }

    #[test]
    fn a_user_may_have_many_groups() -> Result<()> {
        let (authority, ca) = Authority::create("kubernetes", now(), DAY)?;
        let organizations = &["a", "b", "c", "dé"];
        let leaf = LeafParams {
            common_name: "jane",
            organizations,
            alt_names: &[],
            client: true,
            server: false,
            valid_for: DAY,
        };
        let issued = authority.issue(&leaf, now())?;
        let info = certificate_info(&issued.cert_pem)?;
        assert_eq!((info.common_name.as_str(), info.organizations.join(" ").as_str()), ("jane", "a b c dé"));
        assert!(crate::is_issued_by(&issued.cert_pem, &ca.cert_pem));
        Ok(())
    }

    #[test]
    fn leaf_certificates_carry_user_and_groups() {
        let (authority, ca) = Authority::create("kubernetes", now(), DAY).expect("authority");
        let reloaded = Authority::load(&ca.cert_pem, &ca.key_pem).expect("load the CA");
        let names = ["localhost".to_owned(), "10.96.0.1".to_owned(), "::1".to_owned()];
        let leaf = LeafParams {
            common_name: "admin",
            organizations: &["system:masters", "ops"],
            alt_names: &names,
            client: true,
            server: true,
            valid_for: DAY,
        };
        for issuer in [&authority, &reloaded] {
            let issued = issuer.issue(&leaf, now()).expect("certificate");
            let info = certificate_info(&issued.cert_pem).expect("certificate");
            assert_eq!(info.common_name, "admin");
            assert_eq!(info.organizations, ["system:masters", "ops"]);
            assert_eq!(info.not_after, now() + DAY);
            assert_eq!(info.dns_names, ["localhost"]);
        }
    }
}
