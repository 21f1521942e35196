//! The validity of CAs, which outlast any mistake of the clock. Leaf certificates are simply issued again.

use std::path::Path;

use coracle_pki::{Authority, Issued, certificate_info};
use jiff::{SignedDuration, Timestamp};

const CA_VALIDITY: SignedDuration = SignedDuration::from_hours(24 * 3650);
/// The start of 2026. A clock that shows less is wrong, as on a board without a battery before it has a network.
const NOW_MIN: Timestamp = Timestamp::constant(1_767_225_600, 0);
/// The second day of 1970, which leaves room for backdating.
const CA_START: Timestamp = Timestamp::constant(86_400, 0);

/// Generates a CA that is valid from 1970 until ten years from now, so that it survives a correction of the clock.
pub(crate) fn create_authority(name: &str, now: Timestamp) -> coracle_pki::Result<(Authority, Issued)> {
    Authority::create(name, CA_START, now.max(NOW_MIN).duration_since(CA_START) + CA_VALIDITY)
}

/// Like [`create_authority`], for the successor of `current`. Also returns it as signed by `current`.
pub(crate) fn create_successor(
    current: &Authority,
    name: &str,
    now: Timestamp,
) -> coracle_pki::Result<(Issued, String)> {
    current.create_successor(name, CA_START, now.max(NOW_MIN).duration_since(CA_START) + CA_VALIDITY)
}

/// Warns if the clock is outside the validity of a CA, as can happen with one of an earlier version or of the user.
pub(crate) fn warn_if_invalid(path: &Path, cert_pem: &str, now: Timestamp) {
    if let Some(problem) = problem(cert_pem, now) {
        tracing::warn!("clients will reject this cluster: the CA {} {problem}", path.display());
    }
}

fn problem(cert_pem: &str, now: Timestamp) -> Option<String> {
    let info = certificate_info(cert_pem).ok()?;
    let (state, remedy) = if now < info.not_before {
        (format!("is not yet valid: it starts at {}", info.not_before), "wait until then, or sign")
    } else if now > info.not_after {
        (format!("has expired: it ended at {}", info.not_after), "sign")
    } else {
        return None;
    };
    Some(format!(
        "{state}, and the clock shows {now:.0}. If the clock is wrong, correct it. Otherwise {remedy} the certificate \
         again with the same key and subject and restart, or start over with `coracle reset`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn year(year: u32) -> Timestamp {
        format!("{year}-01-01T00:00:00Z").parse().expect("time")
    }

    #[test]
    fn a_new_ca_is_valid_after_the_clock_is_corrected() {
        for wrong in [1970, 2027, 2090] {
            let (_, ca) = create_authority("ca", year(wrong)).expect("CA");
            assert_eq!(problem(&ca.cert_pem, year(2027)), None, "created in {wrong}");
        }
    }

    #[test]
    fn another_ca_is_reported_with_both_times() {
        let (_, ca) = Authority::create("ca", year(2030), CA_VALIDITY).expect("CA");
        let problem = |now| problem(&ca.cert_pem, year(now)).unwrap_or_default();
        let early = "is not yet valid: it starts at 2029-12-31T23:55:00Z, and the clock shows 2027-01-01T00:00:00Z.";
        assert!(problem(2027).starts_with(early), "{}", problem(2027));
        assert!(problem(2045).starts_with("has expired") && problem(2035).is_empty());
    }
}
