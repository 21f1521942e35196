//! Authenticates bootstrap tokens, which nodes use to join.
//! Source: `plugin/pkg/auth/authenticator/token/bootstrap`.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_api_meta::UserInfo;
use coracle_api_meta::object::ObjectExt;
use coracle_pki::BootstrapToken;
use coracle_store::Store;

use super::load;
use crate::time;

const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
const GROUP: &str = "system:bootstrappers";

/// Returns the token's user if its Secret allows authentication.
pub(super) fn identify(store: &dyn Store, token: &BootstrapToken) -> Option<UserInfo> {
    let secret = load(store, "secrets", &format!("kube-system/bootstrap-token-{}", token.id))?;
    let data = |field: &str| -> String {
        let bytes = STANDARD.decode(secret.str_at(&["data", field])).unwrap_or_default();
        String::from_utf8(bytes).unwrap_or_default()
    };
    let expiration = data("expiration");
    // An unparsable expiration counts as expired.
    let expired = !expiration.is_empty() && expiration.parse::<jiff::Timestamp>().map_or(true, |at| at <= time::now());
    let same =
        aws_lc_rs::constant_time::verify_slices_are_equal(data("token-secret").as_bytes(), token.secret.as_bytes());
    let is_valid = secret.str_at(&["type"]) == SECRET_TYPE
        && secret.meta_str("deletionTimestamp").is_empty()
        && data("token-id") == token.id
        && same.is_ok()
        && data("usage-bootstrap-authentication") == "true"
        && !expired;
    if !is_valid {
        return None;
    }
    let groups = data("auth-extra-groups");
    let mut all = BTreeSet::from([GROUP]);
    for group in groups.split(',').filter(|_| !groups.is_empty()) {
        // Any empty or non-bootstrap group invalidates the token.
        if !is_bootstrap_group(group) {
            return None;
        }
        all.insert(group);
    }
    let all: Vec<&str> = all.into_iter().collect();
    Some(UserInfo::authenticated(&format!("system:bootstrap:{}", token.id), &all))
}

/// Source: `BootstrapGroupPattern`.
fn is_bootstrap_group(group: &str) -> bool {
    let Some(rest) = group.strip_prefix("system:bootstrappers:") else { return false };
    let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, ':' | '-');
    !rest.is_empty() && rest.len() <= 256 && rest.chars().all(is_valid) && !rest.ends_with([':', '-'])
}
