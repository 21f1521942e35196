//! Tokens of service accounts, and whether what they are bound to still exists. Source: `pkg/serviceaccount/claims.go`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{UserInfo, Value};
use coracle_pki::{Claims, ObjectRef};
use coracle_store::Store;
use sha2::{Digest, Sha256};

use super::uses::Uses;
use super::{Identity, Remarks, load};
use crate::cache::Cache;
use crate::config::Config;
use crate::time;

const CACHED_TOKENS_MAX: usize = 4096;
/// Longer tokens are checked each time: who asks for one may name very many audiences.
const CACHED_TOKEN_BYTES_MAX: usize = 8 * 1024;
const LEGACY_TTL: Duration = Duration::from_secs(3600);
const LEGACY_AUTO: &str = "Use tokens from the TokenRequest API or manually created secret-based tokens instead of auto-generated secret-based tokens.";
const STALE_TOKEN: &str = "authentication.k8s.io/stale-token";
/// How long after its deletion an object still counts, for those that end well. Source: `now - 60s` of the validator.
const GRACE_SECONDS: i64 = 60;

/// How often tokens were used.
#[derive(Default)]
struct Counts {
    valid: AtomicU64,
    /// After they should have been renewed.
    stale: AtomicU64,
    /// Those that never end, and of these: in secrets that somebody made, that the account names, and that are marked invalid.
    legacy: AtomicU64,
    manual: AtomicU64,
    auto: AtomicU64,
    invalid: AtomicU64,
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

pub(super) struct Accounts {
    /// Claims of tokens whose signature was checked, by the digest of the token.
    checked: Mutex<HashMap<[u8; 32], Claims>>,
    /// The same for tokens that never end.
    legacy: Cache<[u8; 32], Value>,
    uses: Uses,
    counts: Counts,
}

impl Accounts {
    pub(super) fn new(uses: Uses) -> Self {
        Self { checked: Mutex::default(), legacy: Cache::new(CACHED_TOKENS_MAX), uses, counts: Counts::default() }
    }

    /// By the names of metrics. Source: `pkg/serviceaccount/metrics.go`.
    pub(super) fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        let own = &self.counts;
        let all = [
            ("serviceaccount_valid_tokens_total", &own.valid),
            ("serviceaccount_stale_tokens_total", &own.stale),
            ("serviceaccount_legacy_tokens_total", &own.legacy),
            ("serviceaccount_legacy_manual_token_uses_total", &own.manual),
            ("serviceaccount_legacy_auto_token_uses_total", &own.auto),
            ("serviceaccount_invalid_legacy_auto_token_uses_total", &own.invalid),
        ];
        all.into_iter().map(|(name, count)| (name, count.load(Ordering::Relaxed)))
    }

    /// The account of a token, if it is meant for one of `audiences` and all it is bound to exists.
    pub(super) fn identify(
        &self,
        config: &Config,
        store: &dyn Store,
        token: &str,
        audiences: &[&str],
    ) -> Result<Identity, String> {
        let claims = self.claims(config, token)?;
        let meant: Vec<String> = claims.aud.iter().filter(|own| audiences.contains(&own.as_str())).cloned().collect();
        if meant.is_empty() {
            return Err(format!("token audiences {:?} is invalid for the target audiences {audiences:?}", claims.aud));
        }
        let user = user(store, &claims, token, &self.uses)?;
        let stale = stale(&claims);
        if claims.kubernetes.warnafter.is_some_and(|at| at != 0) {
            count(if stale.is_some() { &self.counts.stale } else { &self.counts.valid });
        }
        let remarks = stale.map(|text| Remarks { annotations: vec![(STALE_TOKEN, text)], warning: None });
        Ok(Identity { user, audiences: meant, remarks })
    }

    /// The account of a token that is bound to nothing but a secret. Source: `pkg/serviceaccount/legacy.go`.
    pub(super) fn identify_legacy(
        &self,
        config: &Config,
        store: &dyn Store,
        token: &str,
    ) -> Result<(UserInfo, Remarks), String> {
        let digest: [u8; 32] = Sha256::digest(token.as_bytes()).into();
        let claims = match self.legacy.get(&digest) {
            Some(claims) => claims,
            None => {
                let claims = config.token_keys.verify_signature(token).map_err(|error| error.to_string())?;
                self.legacy.put(digest, claims.clone(), LEGACY_TTL);
                claims
            }
        };
        count(&self.counts.legacy);
        let claim = |name: &str| match claims.str_at(&[&format!("kubernetes.io/serviceaccount/{name}")]) {
            "" => Err(format!("{name} claim is missing")),
            text => Ok(text.to_owned()),
        };
        let (namespace, secret) = (claim("namespace")?, claim("secret.name")?);
        let (name, uid) = (claim("service-account.name")?, claim("service-account.uid")?);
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
        self.uses.tell(&secret);
        check_mark(&secret, &name).inspect_err(|_| count(&self.counts.invalid))?;
        let mut named = account.at(&["secrets"]).and_then(Value::as_array).into_iter().flatten();
        let is_auto = named.any(|own| own.str_at(&["name"]) == secret.name());
        let (counter, kind, warning) = if is_auto {
            (&self.counts.auto, "authentication.k8s.io/legacy-token-autogenerated-secret", Some(LEGACY_AUTO))
        } else {
            (&self.counts.manual, "authentication.k8s.io/legacy-token-manual-secret", None)
        };
        count(counter);
        let subject = claims.str_at(&["sub"]).to_owned();
        let annotations = vec![("authentication.k8s.io/legacy-token", subject), (kind, secret.name().to_owned())];
        Ok((UserInfo::service_account(&namespace, &name, &uid), Remarks { annotations, warning }))
    }

    fn claims(&self, config: &Config, token: &str) -> Result<Claims, String> {
        let digest: [u8; 32] = Sha256::digest(token.as_bytes()).into();
        let now = time::now();
        let mut checked = self.checked.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(claims) = checked.get(&digest) {
            if claims.exp > now.as_second() {
                return Ok(claims.clone());
            }
            checked.remove(&digest);
        }
        drop(checked);
        let claims = config
            .token_keys
            .verify(token, &config.issuers(), &[], now)
            .map_err(|error| format!("invalid bearer token: {error}"))?;
        self.keep(token, digest, &claims);
        Ok(claims)
    }

    fn keep(&self, token: &str, digest: [u8; 32], claims: &Claims) {
        if token.len() > CACHED_TOKEN_BYTES_MAX {
            return;
        }
        let mut checked = self.checked.lock().unwrap_or_else(PoisonError::into_inner);
        if checked.len() >= CACHED_TOKENS_MAX {
            checked.clear();
        }
        checked.insert(digest, claims.clone());
    }
}

/// What the audit log is to know of a token that outlived what its owner asked for.
fn stale(claims: &Claims) -> Option<String> {
    let due = claims.kubernetes.warnafter.filter(|at| *at != 0)?;
    let late = time::now().as_second().saturating_sub(due);
    (late >= 0).then(|| format!("subject: {}, seconds after warning threshold: {late}", claims.sub))
}

/// Deleted for so long that nothing may be done in its name any more.
fn is_over(object: &Value) -> bool {
    let deleted: Result<jiff::Timestamp, _> = object.meta_str("deletionTimestamp").parse();
    deleted.is_ok_and(|at| at.as_second() < time::now().as_second() - GRACE_SECONDS)
}

/// The object that a token is bound to.
fn bound(store: &dyn Store, collection: &str, item: &str, wanted: &ObjectRef) -> Option<Value> {
    load(store, collection, item).filter(|found| found.uid() == wanted.uid && !is_over(found))
}

const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

/// Somebody may have marked the secret of a token, and so ended its use. Source: KEP-2799.
fn check_mark(secret: &Value, account: &str) -> Result<(), String> {
    let mark = secret.labels().and_then(|labels| labels.get(INVALID_SINCE)?.as_str()).unwrap_or_default();
    if mark.is_empty() {
        return Ok(());
    }
    let (namespace, name) = (secret.namespace(), secret.name());
    Err(format!(
        "the token in secret {namespace}/{name} for service account {namespace}/{account} has been marked invalid. Use tokens from the TokenRequest API or manually created secret-based tokens, or remove the '{INVALID_SINCE}' label from the secret to temporarily allow use of this token"
    ))
}

fn user(store: &dyn Store, claims: &Claims, token: &str, uses: &Uses) -> Result<UserInfo, String> {
    let own = &claims.kubernetes;
    let namespace = &own.namespace;
    let name = &own.serviceaccount.name;
    let account = load(store, "serviceaccounts", &format!("{namespace}/{name}"))
        .filter(|account| !is_over(account))
        .ok_or_else(|| format!("service account {namespace}/{name} has been deleted"))?;
    if account.uid() != own.serviceaccount.uid {
        return Err(format!(
            "service account UID ({}) does not match claim ({})",
            account.uid(),
            own.serviceaccount.uid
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
    if let Some(secret) = &own.secret {
        let found = bound(store, "secrets", &format!("{namespace}/{}", secret.name), secret)
            .ok_or("service account token has been invalidated")?;
        // Coracle once filled secrets with tokens that have the secret's identifier: these must still stand there. For others,
        // the secret only ends their life, whatever it is for.
        if claims.jti == secret.uid {
            let kept = STANDARD.decode(found.str_at(&["data", "token"])).unwrap_or_default();
            if !kept.is_empty() && kept != token.as_bytes() {
                return Err("service account token has been invalidated".to_owned());
            }
            uses.tell(&found);
            check_mark(&found, name)?;
        }
    }
    if let Some(pod) = &own.pod {
        bound(store, "pods", &format!("{namespace}/{}", pod.name), pod)
            .ok_or("service account token has been invalidated")?;
        extra("pod-name", &pod.name);
        extra("pod-uid", &pod.uid);
    }
    if let Some(node) = &own.node {
        if own.pod.is_none() {
            bound(store, "nodes", &node.name, node).ok_or("service account token has been invalidated")?;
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
    fn long_tokens_do_not_fill_the_memory() {
        let accounts = Accounts::new(super::super::uses::channel().0);
        accounts.keep(&"a".repeat(1500), [1; 32], &Claims::default());
        accounts.keep(&"a".repeat(CACHED_TOKEN_BYTES_MAX + 1), [2; 32], &Claims::default());
        let checked = accounts.checked.lock().expect("lock");
        assert_eq!(checked.keys().collect::<Vec<_>>(), [&[1; 32]]);
    }
}
