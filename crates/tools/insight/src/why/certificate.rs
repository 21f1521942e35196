//! Checks the certificate in a TLS Secret.

use base64::Engine as _;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_pki::{certificate_info, key_matches};
use jiff::Timestamp;

use super::exam::{Exam, Fault, Reach};
use super::fields::{keys, listed};

const EXPIRY_NOTE_SECONDS: i64 = 14 * 86_400;

fn text(secret: &Value, key: &str) -> String {
    let bytes = base64::engine::general_purpose::STANDARD.decode(secret.str_at(&["data", key]));
    String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
}

/// Returns the fault of a Secret that cannot serve TLS now, for any host.
pub fn check(secret: &Value, now: Timestamp) -> Option<Fault> {
    let certificate = text(secret, "tls.crt");
    let key = text(secret, "tls.key");
    let again = "create it again with `kubectl create secret tls NAME --cert FILE --key FILE`";
    let Ok(info) = certificate_info(&certificate) else {
        let details = match certificate.starts_with("LS0tLS1") {
            true => "The value was encoded with base64 twice.".to_owned(),
            false => format!("Its keys are: {}.", listed(keys(&secret["data"]))),
        };
        return Some(Fault::new("has no PEM certificate in tls.crt").details([details]).remedy(again));
    };
    if !key.contains("PRIVATE KEY-----") || key.contains("ENCRYPTED") {
        return Some(Fault::new("has no unencrypted PEM key in tls.key").remedy(again));
    }
    if key_matches(&certificate, &key).is_ok_and(|matches| !matches) {
        let fault = Fault::new("has a key that does not belong to its certificate");
        return Some(fault.remedy("use that certificate's key, and put the certificate before its chain"));
    }
    if info.not_after < now {
        return Some(Fault::new(format!("has a certificate that expired at {}", info.not_after)).remedy("renew it"));
    }
    (info.not_before > now)
        .then(|| Fault::new(format!("has a certificate that is not valid before {}", info.not_before)))
}

/// Checks that a Secret can serve TLS for some hosts of the examined Ingress or Gateway.
pub fn serves(exam: &mut Exam<'_>, namespace: &str, name: &str, hosts: &[&str]) {
    let subject = exam.view.subject("secrets", namespace, name);
    let now = exam.view.now();
    exam.link(&subject, "TLS");
    let exists = !matches!(exam.view.get(&subject), Ok(None));
    if super::acme::check(exam, name, exists) && !exists {
        return;
    }

    let fault = Fault::new(format!("cannot serve TLS with {}", subject.object));
    let secret = match exam.view.get(&subject) {
        Ok(Some(secret)) => secret,
        Ok(None) => return exam.fault(fault.because(subject)),
        Err(reason) => return exam.unknown(format!("the certificate in {}: {reason}", subject.object)),
    };
    if let Some(own) = check(secret, now) {
        return exam.fault(match secret["type"] == "kubernetes.io/tls" {
            true => fault.if_broken(subject, Reach::Object),
            false => Fault { summary: format!("{}, which {}", fault.summary, own.summary), ..own }.towards(subject),
        });
    }
    let Ok(info) = certificate_info(&text(secret, "tls.crt")) else { return };
    if info.not_after.as_second() - now.as_second() < EXPIRY_NOTE_SECONDS {
        exam.note(format!("has a certificate in {} that expires at {}", subject.object, info.not_after));
    }
    match hosts.iter().find(|host| !host.is_empty() && !info.dns_names.iter().any(|name| covers(name, host))) {
        Some(host) => exam.fault(
            Fault::new(format!("has a certificate in {} that is not valid for {host}", subject.object))
                .details([format!("Its subject alternative names are: {}.", listed(&info.dns_names))])
                .remedy(format!("issue one with the subject alternative name {host}"))
                .towards(subject),
        ),
        None => exam
            .checked(format!("the certificate in {} is valid for its hosts until {}", subject.object, info.not_after)),
    }
}

/// Whether a name, which may be a wildcard for one label, covers a host.
pub fn covers(name: &str, host: &str) -> bool {
    let parent = host.split_once('.').map(|(_, parent)| parent);
    name.eq_ignore_ascii_case(host) || name.strip_prefix("*.").is_some_and(|domain| parent == Some(domain))
}
