//! Basic authentication. Hashes are slow on purpose, so they are computed off the workers, one at a time.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_plan_routes::BasicAuth;
use coracle_tasks::locked;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, StatusCode};

use crate::password;

const HEADER_BYTES_MAX: usize = 1024;
const VERIFIED_MAX: usize = 4096;
const QUEUES: usize = 32;
const WAIT_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Passwords {
    /// Digests of a hash together with its password.
    verified: Mutex<HashSet<Vec<u8>>>,
    hasher: RandomState,
    /// A request first waits in the queue of its route, so that guesses at one route delay others by one hash.
    queues: [tokio::sync::Mutex<()>; QUEUES],
    computing: Arc<tokio::sync::Mutex<()>>,
}

impl Passwords {
    pub async fn check(
        &self,
        auth: &BasicAuth,
        source: &str,
        headers: &HeaderMap,
        added: &mut HeaderMap,
    ) -> Result<(), StatusCode> {
        if let Some((user, password)) = credentials(headers)
            && let Some((_, hash)) = auth.users.iter().find(|(name, _)| name.as_bytes() == user)
        {
            let verdict = tokio::time::timeout(WAIT_TIME_MAX, self.verify(source, password, hash)).await;
            if verdict.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)? {
                return Ok(());
            }
        }
        let challenge = format!("Basic realm=\"{}\"", auth.realm).try_into();
        added.insert(WWW_AUTHENTICATE, challenge.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?);
        Err(StatusCode::UNAUTHORIZED)
    }

    async fn verify(&self, source: &str, password: Vec<u8>, hash: &str) -> bool {
        let key = digest(&SHA256, &[&hash.len().to_be_bytes(), hash.as_bytes(), &password].concat()).as_ref().to_vec();
        let is_known = || locked(&self.verified).contains(&key);
        if is_known() {
            return true;
        }
        let _turn = self.queues[self.hasher.hash_one(source) as usize % QUEUES].lock().await;
        if is_known() {
            return true;
        }
        let computing = self.computing.clone().lock_owned().await;
        let hash = hash.to_owned();
        let compute = move || {
            // Held here, because the computation goes on if the client leaves.
            let _computing = computing;
            password::matches(&password, &hash)
        };
        let is_right = coracle_tasks::spawn_blocking(compute).await.unwrap_or(false);
        if is_right {
            let mut verified = locked(&self.verified);
            if verified.len() >= VERIFIED_MAX {
                verified.clear();
            }
            verified.insert(key);
        }
        is_right
    }
}

/// Returns the user and the password. Source: RFC 7617.
fn credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let header = headers.get(AUTHORIZATION).filter(|value| value.len() <= HEADER_BYTES_MAX)?;
    let (_, encoded) =
        header.to_str().ok()?.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let decoded = STANDARD.decode(encoded.trim()).ok()?;
    let mut parts = decoded.splitn(2, |byte| *byte == b':').map(<[u8]>::to_vec);
    parts.next().zip(parts.next())
}
