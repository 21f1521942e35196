//! The CAs that sign client certificates, and which clients each of them has authenticated.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_tasks::locked;
use coracle_tls::ClientVerifier;
use jiff::Timestamp;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier as _;

use crate::config::StartError;

/// Clients remembered per CA. The one that was seen longest ago makes room.
const CLIENTS_MAX: usize = 256;
/// How long a client that has not connected again is remembered.
const REMEMBERED_FOR: Duration = Duration::from_secs(24 * 3600);
/// A client that connected this recently still uses its certificate, even if its user and address use another too.
const IN_USE_FOR: Duration = Duration::from_secs(5);

/// A set of trusted CAs.
#[derive(Default)]
pub(crate) struct CaBundle(Vec<Arc<Ca>>);

/// One trusted CA. An expired CA is not trusted, because its key may no longer be protected.
pub(crate) struct Ca {
    certificate: CertificateDer<'static>,
    verifier: ClientVerifier,
    expires: Timestamp,
    is_retired: AtomicBool,
    clients: Mutex<HashMap<(String, IpAddr), Visit>>,
}

struct Visit {
    at: Instant,
    /// Each open connection holds a clone.
    connections: Arc<()>,
}

/// Ties an open connection to the CA that authenticated it.
pub(crate) struct Session {
    ca: Arc<Ca>,
    _connection: Option<Arc<()>>,
}

impl Session {
    /// Returns whether the CA is no longer trusted.
    pub(crate) fn is_revoked(&self) -> bool {
        self.ca.is_retired.load(Ordering::Relaxed)
    }
}

impl Ca {
    /// Notes that `user` has connected. Nodes are left out: they are many, and report their certificates themselves.
    pub(crate) fn begin_session(self: Arc<Self>, user: &str, address: IpAddr) -> Session {
        let connection = (!user.starts_with("system:node:")).then(|| self.record(user, address, Instant::now()));
        Session { ca: self, _connection: connection }
    }

    fn record(&self, user: &str, address: IpAddr, now: Instant) -> Arc<()> {
        let mut clients = locked(&self.clients);
        let key = (user.to_owned(), address.to_canonical());
        if clients.len() >= CLIENTS_MAX && !clients.contains_key(&key) {
            let oldest =
                clients.iter().min_by_key(|(_, visit)| (visit.is_open(), visit.at)).map(|(key, _)| key.clone());
            clients.retain(|key, _| Some(key) != oldest.as_ref());
        }
        let visit = clients.entry(key).or_insert_with(|| Visit { at: now, connections: Arc::default() });
        visit.at = now;
        Arc::clone(&visit.connections)
    }
}

impl Visit {
    fn is_open(&self) -> bool {
        Arc::strong_count(&self.connections) > 1
    }
}

impl CaBundle {
    /// Reads the CAs in `pem`. Those that `previous` has too keep their clients.
    pub(crate) fn new(pem: &str, previous: &Self) -> Result<Self, StartError> {
        let authority = |certificate: CertificateDer<'static>| {
            if let Some(known) = previous.0.iter().find(|ca| ca.certificate == certificate) {
                return Some(Arc::clone(known));
            }
            let verifier = ClientVerifier::new(vec![certificate.clone()])?;
            let expires = expiry_of(&certificate);
            Some(Arc::new(Ca { certificate, verifier, expires, is_retired: false.into(), clients: Mutex::default() }))
        };
        let all: Vec<_> = coracle_tls::certificates(pem.as_bytes()).into_iter().filter_map(authority).collect();
        if all.is_empty() {
            return Err(StartError::Certificate("the client CA has no valid certificate".to_owned()));
        }
        Ok(Self(all))
    }

    /// Revokes the sessions of the CAs that `next` lacks.
    pub(crate) fn retire_for(&self, next: &Self) {
        for ca in self.0.iter().filter(|ca| !next.0.iter().any(|kept| Arc::ptr_eq(ca, kept))) {
            ca.is_retired.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn certificates(&self) -> impl Iterator<Item = CertificateDer<'static>> {
        self.0.iter().map(|ca| ca.certificate.clone())
    }

    /// Returns the CA that signed `leaf`, and when trust in it expires.
    pub(crate) fn issuer(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Option<(Arc<Ca>, Timestamp)> {
        let timestamp = crate::time::now();
        let valid = self.0.iter().filter(|ca| ca.expires >= timestamp);
        let issuers = valid.filter(|ca| ca.verifier.verify_client_cert(leaf, intermediates, now).is_ok());
        let issuer = issuers.max_by_key(|ca| ca.expires)?;
        // Already expired certificates were not part of the verified chain.
        let chain = std::iter::once(leaf).chain(intermediates).map(expiry_of).filter(|at| *at >= timestamp);
        Some((Arc::clone(issuer), chain.fold(issuer.expires, Timestamp::min)))
    }

    /// Returns the users and addresses that depend on the CAs in `pem`: they are connected with a certificate from one,
    /// or their last connection was.
    pub(crate) fn dependents(&self, pem: &str, now: Instant) -> Vec<(String, IpAddr)> {
        let wanted = coracle_tls::certificates(pem.as_bytes());
        let (asked, others): (Vec<_>, Vec<_>) = self.0.iter().partition(|ca| wanted.contains(&ca.certificate));
        let mut found = Vec::new();
        for ca in asked {
            let visits: Vec<_> =
                locked(&ca.clients).iter().map(|(key, visit)| (key.clone(), visit.at, visit.is_open())).collect();
            for (key, at, is_open) in visits {
                let has_moved =
                    others.iter().any(|ca| locked(&ca.clients).get(&key).is_some_and(|other| other.at > at));
                let age = now.saturating_duration_since(at);
                if is_open || age < IN_USE_FOR || (age < REMEMBERED_FOR && !has_moved) {
                    found.push(key);
                }
            }
        }
        found.sort();
        found
    }
}

/// Returns a certificate's expiry. One that fails to parse here is left to the verifier to judge.
fn expiry_of(certificate: &CertificateDer<'_>) -> Timestamp {
    coracle_pki::CertificateInfo::from_der(certificate).map_or(Timestamp::MAX, |info| info.not_after)
}

#[cfg(test)]
mod tests {
    use coracle_pki::{Authority, LeafParams};
    use jiff::SignedDuration;

    use super::*;

    #[test]
    fn trust_ends_at_the_earliest_expiry() {
        let now = crate::time::now();
        let seconds = |of_authority: i64, of_leaf: i64| {
            let (authority, ca) =
                Authority::create("clients", now, SignedDuration::from_secs(of_authority)).expect("CA");
            let valid_for = SignedDuration::from_secs(of_leaf);
            let leaf = LeafParams {
                common_name: "jane",
                organizations: &[],
                alt_names: &[],
                client: true,
                server: false,
                valid_for,
            };
            let chain =
                coracle_tls::certificates(authority.issue(&leaf, now).expect("certificate").cert_pem.as_bytes());
            let authorities = CaBundle::new(&ca.cert_pem, &CaBundle::default()).expect("authorities");
            let (_, until) = authorities.issuer(&chain[0], &[], UnixTime::now()).expect("trust");
            until.as_second() - now.as_second()
        };
        assert_eq!((seconds(5000, 7000), seconds(7000, 5000)), (5000, 5000));
    }

    #[test]
    fn a_client_depends_on_a_ca_until_it_has_left_and_come_back_with_another() {
        let ca =
            |name| Authority::create(name, crate::time::now(), SignedDuration::from_hours(1)).expect("CA").1.cert_pem;
        let old = ca("old");
        let new = ca("new");
        let address = IpAddr::from([192, 0, 2, 1]);
        let both = CaBundle::new(&format!("{old}{new}"), &CaBundle::default()).expect("bundle");
        let session = Arc::clone(&both.0[0]).begin_session("open", address);
        let start = Instant::now();
        let later = Instant::now() + 2 * IN_USE_FOR;
        for user in ["idle", "moved"] {
            both.0[0].record(user, address, start);
        }
        for user in ["open", "moved"] {
            both.0[1].record(user, address, later);
        }
        let users = |now| both.dependents(&old, now).into_iter().map(|(user, _)| user).collect::<Vec<_>>();
        assert_eq!(users(start), ["idle", "moved", "open"]);
        assert_eq!(users(later), ["idle", "open"]);
        assert_eq!(users(later + REMEMBERED_FOR), ["open"]);
        both.retire_for(&CaBundle::new(&format!("{new}{old}"), &both).expect("bundle"));
        assert!(!session.is_revoked());
        both.retire_for(&CaBundle::new(&new, &both).expect("bundle"));
        assert!(session.is_revoked());
    }
}
