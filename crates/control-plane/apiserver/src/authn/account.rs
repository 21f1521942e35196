//! Authenticates service account tokens and checks that their bound objects exist.
//! Source: `pkg/serviceaccount/claims.go`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{UserInfo, Value};
use coracle_pki::{Claims, ObjectRef};
use coracle_store::Store;

use super::last_used::UsageReporter;
use super::{Identity, TokenNotices, load};
use crate::cache::Cache;
use crate::config::Config;
use crate::identity::sha256;
use crate::time;

const CACHED_TOKENS_MAX: usize = 4096;
/// Longer tokens are not cached: a TokenRequest can name any number of audiences.
const CACHED_TOKEN_BYTES_MAX: usize = 8 * 1024;
/// A token is verified again after this time, so that those of deleted pods leave the cache.
const CACHE_TTL: Duration = Duration::from_secs(5 * 60);
const LEGACY_AUTO: &str = "Use tokens from the TokenRequest API or manually created secret-based tokens instead of auto-generated secret-based tokens.";
const STALE_TOKEN: &str = "authentication.k8s.io/stale-token";
/// How long a deleted object still validates tokens, to allow graceful shutdown.
/// Source: `now - 60s` of the validator.
const GRACE_SECONDS: i64 = 60;

/// Token usage counters.
#[derive(Default)]
struct Counts {
    valid: AtomicU64,
    /// Uses after `warnafter`.
    stale: AtomicU64,
    /// Uses of legacy tokens: in total, from manually created Secrets, from auto-generated ones, and from invalidated
    /// ones.
    legacy: AtomicU64,
    manual: AtomicU64,
    auto: AtomicU64,
    invalid: AtomicU64,
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

pub(super) struct Accounts {
    /// Claims of tokens with a verified signature, by token digest.
    verified: Cache<[u8; 32], Claims>,
    /// The same for legacy tokens, which do not expire.
    legacy: Cache<[u8; 32], Value>,
    usage: UsageReporter,
    counts: Counts,
}

impl Accounts {
    pub(super) fn new(usage: UsageReporter) -> Self {
        Self {
            verified: Cache::new(CACHED_TOKENS_MAX),
            legacy: Cache::new(CACHED_TOKENS_MAX),
            usage,
            counts: Counts::default(),
        }
    }

    /// Returns the counters with their metric names. Source: `pkg/serviceaccount/metrics.go`.
    pub(super) fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        let counts = &self.counts;
        let all = [
            ("serviceaccount_valid_tokens_total", &counts.valid),
            ("serviceaccount_stale_tokens_total", &counts.stale),
            ("serviceaccount_legacy_tokens_total", &counts.legacy),
            ("serviceaccount_legacy_manual_token_uses_total", &counts.manual),
            ("serviceaccount_legacy_auto_token_uses_total", &counts.auto),
            ("serviceaccount_invalid_legacy_auto_token_uses_total", &counts.invalid),
        ];
        all.into_iter().map(|(name, count)| (name, count.load(Ordering::Relaxed)))
    }

    /// Authenticates a bound token. It must match one of `audiences`, and its bound objects must exist.
    pub(super) fn identify(
        &self,
        config: &Config,
        store: &dyn Store,
        token: &str,
        audiences: &[&str],
    ) -> Result<Identity, String> {
        let claims = self.claims(config, token)?;
        let matching: Vec<String> =
            claims.aud.iter().filter(|audience| audiences.contains(&audience.as_str())).cloned().collect();
        if matching.is_empty() {
            return Err(format!("token audiences {:?} is invalid for the target audiences {audiences:?}", claims.aud));
        }
        let user = user(store, &claims, token, &self.usage)?;
        let stale = stale_annotation(&claims);
        if claims.kubernetes.warnafter.is_some_and(|at| at != 0) {
            count(if stale.is_some() { &self.counts.stale } else { &self.counts.valid });
        }
        let notices = stale.map(|text| TokenNotices { annotations: vec![(STALE_TOKEN, text)], warning: None });
        Ok(Identity { user, audiences: matching, notices })
    }

    /// Authenticates a legacy Secret-based token. Source: `pkg/serviceaccount/legacy.go`.
    pub(super) fn identify_legacy(
        &self,
        config: &Config,
        store: &dyn Store,
        token: &str,
    ) -> Result<(UserInfo, TokenNotices), String> {
        let (keys, generation) = config.verification_keys();
        let digest = cache_key(token, generation);
        let claims = match self.legacy.get(&digest) {
            Some(claims) => claims,
            None => {
                let claims = keys.verify_signature(token).map_err(|error| error.to_string())?;
                self.legacy.put(digest, claims.clone(), CACHE_TTL);
                claims
            }
        };
        count(&self.counts.legacy);
        let claim = |name: &str| match claims.str_at(&[&format!("kubernetes.io/serviceaccount/{name}")]) {
            "" => Err(format!("{name} claim is missing")),
            text => Ok(text.to_owned()),
        };
        let namespace = claim("namespace")?;
        let secret = claim("secret.name")?;
        let name = claim("service-account.name")?;
        let uid = claim("service-account.uid")?;
        if claims.str_at(&["sub"]) != format!("system:serviceaccount:{namespace}:{name}") {
            return Err("sub claim is invalid".to_owned());
        }
        let find = |collection: &str, item: &str| {
            load(store, collection, &format!("{namespace}/{item}"))
                .filter(|found| found.meta_str("deletionTimestamp").is_empty())
        };
        let secret = find("secrets", &secret).ok_or("Token has been invalidated")?;
        if STANDARD.decode(secret.str_at(&["data", "token"])).unwrap_or_default() != token.as_bytes() {
            return Err("Token does not match server's copy".to_owned());
        }
        let account = find("serviceaccounts", &name);
        let account = account.ok_or_else(|| format!("ServiceAccount {namespace}/{name} has been deleted"))?;
        if account.uid() != uid {
            return Err(format!("ServiceAccount UID ({}) does not match claim ({uid})", account.uid()));
        }
        self.usage.report(&secret);
        check_not_invalidated(&secret, &name).inspect_err(|_| count(&self.counts.invalid))?;
        let mut named = account.at(&["secrets"]).and_then(Value::as_array).into_iter().flatten();
        let is_auto = named.any(|reference| reference.str_at(&["name"]) == secret.name());
        let (counter, kind, warning) = if is_auto {
            (&self.counts.auto, "authentication.k8s.io/legacy-token-autogenerated-secret", Some(LEGACY_AUTO))
        } else {
            (&self.counts.manual, "authentication.k8s.io/legacy-token-manual-secret", None)
        };
        count(counter);
        let subject = claims.str_at(&["sub"]).to_owned();
        let annotations = vec![("authentication.k8s.io/legacy-token", subject), (kind, secret.name().to_owned())];
        Ok((UserInfo::service_account(&namespace, &name, &uid), TokenNotices { annotations, warning }))
    }

    fn claims(&self, config: &Config, token: &str) -> Result<Claims, String> {
        let (keys, generation) = config.verification_keys();
        let digest = cache_key(token, generation);
        let now = time::now();
        if let Some(claims) = self.verified.get(&digest).filter(|claims| claims.exp > now.as_second()) {
            return Ok(claims);
        }
        let claims = keys
            .verify(token, &config.issuers(), &[], now)
            .map_err(|error| format!("invalid bearer token: {error}"))?;
        self.cache_claims(token, digest, &claims);
        Ok(claims)
    }

    fn cache_claims(&self, token: &str, digest: [u8; 32], claims: &Claims) {
        if token.len() > CACHED_TOKEN_BYTES_MAX {
            return;
        }
        self.verified.put(digest, claims.clone(), CACHE_TTL);
    }
}

/// Includes the generation of the keys, so that a token is verified again when one is withdrawn.
fn cache_key(token: &str, generation: u64) -> [u8; 32] {
    sha256([&generation.to_be_bytes(), token.as_bytes()].concat())
}

/// Returns the audit annotation for a token that has outlived its requested lifetime.
fn stale_annotation(claims: &Claims) -> Option<String> {
    let due = claims.kubernetes.warnafter.filter(|at| *at != 0)?;
    let late = time::now().as_second().saturating_sub(due);
    (late >= 0).then(|| format!("subject: {}, seconds after warning threshold: {late}", claims.sub))
}

/// Returns whether an object was deleted longer ago than the grace period.
fn is_past_grace(object: &Value) -> bool {
    let deleted: Result<jiff::Timestamp, _> = object.meta_str("deletionTimestamp").parse();
    deleted.is_ok_and(|at| at.as_second() < time::now().as_second() - GRACE_SECONDS)
}

/// Returns the object that a token is bound to, if it is still valid.
fn bound_object(store: &dyn Store, collection: &str, item: &str, expected: &ObjectRef) -> Option<Value> {
    load(store, collection, item).filter(|found| found.uid() == expected.uid && !is_past_grace(found))
}

const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

/// Rejects a token whose Secret is labelled as invalidated. Source: KEP-2799.
fn check_not_invalidated(secret: &Value, account: &str) -> Result<(), String> {
    let mark = secret.labels().and_then(|labels| labels.get(INVALID_SINCE)?.as_str()).unwrap_or_default();
    if mark.is_empty() {
        return Ok(());
    }
    let namespace = secret.namespace();
    let name = secret.name();
    Err(format!(
        "the token in secret {namespace}/{name} for service account {namespace}/{account} has been marked invalid. Use tokens from the TokenRequest API or manually created secret-based tokens, or remove the '{INVALID_SINCE}' label from the secret to temporarily allow use of this token"
    ))
}

fn user(store: &dyn Store, claims: &Claims, token: &str, usage: &UsageReporter) -> Result<UserInfo, String> {
    let private = &claims.kubernetes;
    let namespace = &private.namespace;
    let name = &private.serviceaccount.name;
    let account = load(store, "serviceaccounts", &format!("{namespace}/{name}"))
        .filter(|account| !is_past_grace(account))
        .ok_or_else(|| format!("service account {namespace}/{name} has been deleted"))?;
    if account.uid() != private.serviceaccount.uid {
        return Err(format!(
            "service account UID ({}) does not match claim ({})",
            account.uid(),
            private.serviceaccount.uid
        ));
    }
    let mut user = UserInfo::service_account(namespace, name, account.uid());
    let mut extra = |key: &str, value: &str| {
        if !value.is_empty() {
            user.extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value.to_owned()]);
        }
    };
    if !claims.jti.is_empty() {
        extra("credential-id", &format!("JTI={}", claims.jti));
    }
    if let Some(secret) = &private.secret {
        let found = bound_object(store, "secrets", &format!("{namespace}/{}", secret.name), secret)
            .ok_or("service account token has been invalidated")?;
        // Older Coracle releases filled Secrets with tokens whose ID is the Secret's UID. Such a token must still be in
        // its Secret. For any other token, the Secret only bounds its lifetime, whatever its type.
        if claims.jti == secret.uid {
            let stored = STANDARD.decode(found.str_at(&["data", "token"])).unwrap_or_default();
            if !stored.is_empty() && stored != token.as_bytes() {
                return Err("service account token has been invalidated".to_owned());
            }
            usage.report(&found);
            check_not_invalidated(&found, name)?;
        }
    }
    if let Some(pod) = &private.pod {
        bound_object(store, "pods", &format!("{namespace}/{}", pod.name), pod)
            .ok_or("service account token has been invalidated")?;
        extra("pod-name", &pod.name);
        extra("pod-uid", &pod.uid);
    }
    if let Some(node) = &private.node {
        if private.pod.is_none() {
            bound_object(store, "nodes", &node.name, node).ok_or("service account token has been invalidated")?;
        }
        extra("node-name", &node.name);
        extra("node-uid", &node.uid);
    }
    Ok(user)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_tokens_are_not_cached() {
        let accounts = Accounts::new(super::super::last_used::channel().0);
        accounts.cache_claims(&"a".repeat(1500), [1; 32], &Claims::default());
        accounts.cache_claims(&"a".repeat(CACHED_TOKEN_BYTES_MAX + 1), [2; 32], &Claims::default());
        assert_eq!([1, 2].map(|byte| accounts.verified.get(&[byte; 32]).is_some()), [true, false]);
    }
}
