//! Impersonation, both constrained (KEP-5284) and legacy.
//! Source: `k8s.io/apiserver/pkg/endpoints/filters/impersonation`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coracle_api_access::Attributes;
use coracle_api_meta::{FieldError, FieldPath, Gate, Status, UserInfo, names};
use http::HeaderMap;

use super::Ctx;
use super::server::Server;
use crate::authz::{Verdict, forbidden_status};
use crate::cache::Cache;
use crate::metrics::Durations;
use crate::request::attributes::attributes;
use crate::request::query::decode;

const AUTHENTICATION: &str = "authentication.k8s.io";
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
const NODE_KEYS: &str = "authentication.kubernetes.io/associated-node-keys";
/// With this many values or more, a wildcard permission is checked first.
/// Source: `manyAuthorizationChecksInLoop`.
const WILDCARD_THRESHOLD: usize = 4;
/// Limit on users whose last successful mode is cached.
const CACHED_MODES_MAX: usize = 1024;
const MODE_TTL: Duration = Duration::from_secs(10 * 60);

/// Impersonation modes, most constrained first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    AssociatedNode,
    ArbitraryNode,
    ServiceAccount,
    UserInfo,
    Legacy,
}

const MODES: [Mode; 5] =
    [Mode::AssociatedNode, Mode::ArbitraryNode, Mode::ServiceAccount, Mode::UserInfo, Mode::Legacy];

impl Mode {
    fn name(self) -> &'static str {
        match self {
            Self::AssociatedNode => "associated-node",
            Self::ArbitraryNode => "arbitrary-node",
            Self::ServiceAccount => "serviceaccount",
            Self::UserInfo => "user-info",
            Self::Legacy => "legacy",
        }
    }

    fn is_constrained(self) -> bool {
        self != Self::Legacy
    }

    fn verb(self) -> String {
        if self.is_constrained() { format!("impersonate:{}", self.name()) } else { "impersonate".to_owned() }
    }

    /// Returns the API group in which `users` and `groups` are authorized.
    fn group(self) -> &'static str {
        if self.is_constrained() { AUTHENTICATION } else { "" }
    }

    fn applies_to(self, requested: &UserInfo, user: &UserInfo) -> bool {
        let bare = requested.uid.is_empty() && requested.groups.is_empty() && requested.extra.is_empty();
        let node = node_of(&requested.username);
        let account = account_of(&requested.username);
        match self {
            Self::AssociatedNode => {
                let user_node =
                    user.extra.get(NODE_NAME).filter(|values| values.len() == 1).and_then(|values| values.first());
                bare && node.is_some() && account_of(&user.username).is_some() && user_node.map(String::as_str) == node
            }
            Self::ArbitraryNode => bare && node.is_some(),
            Self::ServiceAccount => bare && account.is_some(),
            Self::UserInfo => node.is_none() && account.is_none(),
            Self::Legacy => true,
        }
    }
}

/// The mode cache and metrics of impersonation.
pub(crate) struct Impersonation {
    last: Cache<String, Mode>,
    pub(crate) attempts: Durations,
    pub(crate) checks: Durations,
}

impl Default for Impersonation {
    fn default() -> Self {
        Self { last: Cache::new(CACHED_MODES_MAX), attempts: Durations::default(), checks: Durations::default() }
    }
}

/// The identity that a request has assumed.
pub(crate) struct Impersonated {
    pub user: UserInfo,
    /// The verb of a constrained mode, for the audit log.
    pub constraint: Option<String>,
}

/// Authorizes the impersonation headers and returns the assumed identity, or `None` if there are no such headers.
pub(crate) async fn apply(ctx: &Ctx, headers: &HeaderMap) -> Result<Option<Impersonated>, Status> {
    let Some(requested) = requested_user(headers)? else { return Ok(None) };
    let state = &ctx.server.impersonation;
    let started = Instant::now();
    let found = Box::pin(try_modes(ctx, &requested, state)).await;
    let (mode, decision) = match &found {
        Ok((mode, _)) => (mode.name(), "allowed"),
        Err(_) => ("", "denied"),
    };
    state.attempts.took(mode, decision, started.elapsed());
    let (mode, user) = found?;
    Ok(Some(Impersonated { user, constraint: mode.is_constrained().then(|| mode.verb()) }))
}

/// Parses the `Impersonate-*` headers.
fn requested_user(headers: &HeaderMap) -> Result<Option<UserInfo>, Status> {
    let mut requested = UserInfo::default();
    for (key, value) in headers {
        let Some(part) = key.as_str().strip_prefix("impersonate-") else { continue };
        // Decode lossily: skipping a non-ASCII name would run the request as the impersonator.
        let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
        match part {
            "user" if requested.username.is_empty() => requested.username = value,
            "uid" if requested.uid.is_empty() => requested.uid = value,
            "group" => requested.groups.push(value),
            _ => {
                let Some(key) = part.strip_prefix("extra-") else { continue };
                requested.extra.entry(decode(key, false)).or_default().push(value);
            }
        }
    }
    if !requested.username.is_empty() {
        return Ok(Some(requested));
    }
    if requested.uid.is_empty() && requested.groups.is_empty() && requested.extra.is_empty() {
        return Ok(None);
    }
    Err(Status::bad_request(format!("requested {} without impersonating a user name", format_like_go(&requested))))
}

/// Formats a user as Go's `%#v` does.
fn format_like_go(user: &UserInfo) -> String {
    let list = |items: &[String]| {
        let items: Vec<String> = items.iter().map(|item| format!("{item:?}")).collect();
        if items.is_empty() { "[]string(nil)".to_owned() } else { format!("[]string{{{}}}", items.join(", ")) }
    };
    let pairs: Vec<String> = user.extra.iter().map(|(key, values)| format!("{key:?}:{}", list(values))).collect();
    let extra = if pairs.is_empty() {
        "map[string][]string(nil)".to_owned()
    } else {
        format!("map[string][]string{{{}}}", pairs.join(", "))
    };
    format!(
        "&user.DefaultInfo{{Name:{:?}, UID:{:?}, Groups:{}, Extra:{extra}}}",
        user.username,
        user.uid,
        list(&user.groups)
    )
}

/// Tries each applicable mode, starting with the last one that succeeded. Returns the first error if all fail.
async fn try_modes(ctx: &Ctx, requested: &UserInfo, state: &Impersonation) -> Result<(Mode, UserInfo), Status> {
    let last = state.last.get(&ctx.user.username);
    let has_constraints = ctx.server.storage.version().has(Gate::ConstrainedImpersonation);
    let others = MODES.into_iter().filter(|mode| Some(*mode) != last && (has_constraints || !mode.is_constrained()));
    let mut rejection = None;
    for mode in last.into_iter().chain(others).filter(|mode| mode.applies_to(requested, &ctx.user)) {
        match (Attempt { ctx, mode, requested }).check().await {
            Ok(user) => {
                state.last.put(ctx.user.username.clone(), mode, MODE_TTL);
                return Ok((mode, user));
            }
            Err(status) => rejection = rejection.or(Some(status)),
        }
    }
    Err(rejection.unwrap_or_else(|| Status::internal("all impersonation modes failed")))
}

/// An attempt to impersonate a user in one mode.
struct Attempt<'a> {
    ctx: &'a Ctx,
    mode: Mode,
    requested: &'a UserInfo,
}

impl Attempt<'_> {
    async fn check(&self) -> Result<UserInfo, Status> {
        if self.mode.is_constrained() {
            let verb = format!("impersonate-on:{}:{}", self.mode.name(), self.ctx.info.verb);
            let request = attributes(self.ctx);
            self.authorize(&Attributes { verb: &verb, ..request }).await?;
        }
        let mut user = self.requested.clone();
        self.username(&mut user).await?;
        let verb = self.mode.verb();
        if !user.uid.is_empty() {
            let attributes = Attributes { name: &user.uid, ..self.attributes(&verb, AUTHENTICATION, "uids") };
            self.authorize(&attributes).await?;
        }
        self.groups(&verb).await?;
        self.extra(&verb).await?;
        let anonymous = user.username == "system:anonymous";
        let group = if anonymous { "system:unauthenticated" } else { "system:authenticated" };
        if !user.in_group(group) && (anonymous || !user.in_group("system:unauthenticated")) {
            user.groups.push(group.to_owned());
        }
        Ok(user)
    }

    fn attributes<'a>(&'a self, verb: &'a str, group: &'a str, resource: &'a str) -> Attributes<'a> {
        Attributes { version: "v1", ..Attributes::resource(&self.ctx.user, verb, group, resource) }
    }

    async fn username(&self, user: &mut UserInfo) -> Result<(), Status> {
        let verb = self.mode.verb();
        let name = self.requested.username.as_str();
        let base = self.attributes(&verb, self.mode.group(), "users");
        if let Some((namespace, name)) = account_of(name) {
            if user.groups.is_empty() {
                user.groups = vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")];
            }
            return self.authorize(&Attributes { resource: "serviceaccounts", namespace, name, ..base }).await;
        }
        match node_of(name).filter(|_| self.mode.is_constrained()) {
            Some(node) => {
                user.groups = vec!["system:nodes".to_owned()];
                // The permission for the associated node does not depend on the node's name.
                let name = if self.mode == Mode::AssociatedNode { "*" } else { node };
                self.authorize(&Attributes { resource: "nodes", name, ..base }).await
            }
            None => self.authorize(&Attributes { name, ..base }).await,
        }
    }

    async fn groups(&self, verb: &str) -> Result<(), Status> {
        let groups = &self.requested.groups;
        let base = self.attributes(verb, self.mode.group(), "groups");
        if self.mode.is_constrained() {
            if groups.iter().any(String::is_empty) {
                return Err(forbidden_status(&base, "impersonating the empty string group is not allowed"));
            }
            if self.requested.in_group("system:masters") {
                let base = Attributes { name: "system:masters", ..base };
                return Err(forbidden_status(&base, "impersonating the system:masters group is not allowed"));
            }
            if groups.len() >= WILDCARD_THRESHOLD && self.authorize(&Attributes { name: "*", ..base }).await.is_ok() {
                return Ok(());
            }
        }
        for group in groups {
            self.authorize(&Attributes { name: group, ..base }).await?;
        }
        Ok(())
    }

    async fn extra(&self, verb: &str) -> Result<(), Status> {
        let extra = &self.requested.extra;
        let base = self.attributes(verb, AUTHENTICATION, "userextras");
        if self.mode.is_constrained() {
            check_extra(extra).map_err(|error| forbidden_status(&base, &error))?;
            let many =
                extra.len() >= WILDCARD_THRESHOLD || extra.values().map(Vec::len).sum::<usize>() >= WILDCARD_THRESHOLD;
            if many && self.authorize(&Attributes { subresource: "*", name: "*", ..base }).await.is_ok() {
                return Ok(());
            }
        }
        for (key, values) in extra {
            for value in values {
                self.authorize(&Attributes { subresource: key, name: value, ..base }).await?;
            }
        }
        Ok(())
    }

    async fn authorize(&self, attributes: &Attributes<'_>) -> Result<(), Status> {
        let server: &Server = &self.ctx.server;
        let started = Instant::now();
        let associated = (self.mode == Mode::AssociatedNode).then(|| with_keys_only(attributes.user));
        let attributes = Attributes { user: associated.as_ref().unwrap_or(attributes.user), ..*attributes };
        let verdict = server.registry.authorizer.decide(&*server.store, &attributes).await;
        let decision = if verdict.is_allowed() { "allowed" } else { "denied" };
        server.impersonation.checks.took(self.mode.name(), decision, started.elapsed());
        match verdict {
            Verdict::Allow(_) => Ok(()),
            Verdict::Deny { reason, error } | Verdict::NoOpinion { reason, error } => {
                let message = match error {
                    Some(error) if reason.is_empty() => error,
                    Some(error) => format!("{error}: {reason}"),
                    None => reason,
                };
                Err(forbidden_status(&attributes, &message))
            }
        }
    }
}

/// Replaces a service account's extra with just its keys, removing what differs between nodes.
fn with_keys_only(user: &UserInfo) -> UserInfo {
    let keys = user.extra.keys().cloned().collect();
    UserInfo { extra: BTreeMap::from([(NODE_KEYS.to_owned(), keys)]), ..user.clone() }
}

fn check_extra(extra: &BTreeMap<String, Vec<String>>) -> Result<(), String> {
    for (key, values) in extra {
        if key.is_empty() {
            return Err("impersonating the empty string key in extra is not allowed".to_owned());
        }
        let errors = domain_prefixed_path(key);
        if !errors.is_empty() {
            let all = if errors.len() == 1 { errors.concat() } else { format!("[{}]", errors.join(", ")) };
            return Err(format!("impersonating an invalid key in extra is not allowed: {all}"));
        }
        if key.chars().any(char::is_uppercase) {
            return Err(format!("impersonating a non-lowercase key in extra is not allowed: {key:?}"));
        }
        if values.iter().any(String::is_empty) {
            return Err("impersonating the empty string value in extra is not allowed".to_owned());
        }
    }
    Ok(())
}

/// Source: `validation.IsDomainPrefixedPath`.
fn domain_prefixed_path(key: &str) -> Vec<String> {
    let path = FieldPath::new("extra").child("key");
    let parts = key.split_once('/').filter(|(host, rest)| !host.is_empty() && !rest.is_empty());
    let Some((host, rest)) = parts else {
        let message = "must be a domain-prefixed path (such as \"acme.io/foo\")";
        return vec![FieldError::invalid(&path, key, message).to_string()];
    };
    let mut errors: Vec<String> = names::is_dns1123_subdomain(host)
        .iter()
        .map(|message| FieldError::invalid(&path, host, message).to_string())
        .collect();
    if !rest.chars().all(|c| c.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:".contains(c)) {
        let message = r"Invalid path (regex used for validation is '[A-Za-z0-9/\-._~%!$&'()*+,;=:]+')";
        errors.push(FieldError::invalid(&path, rest, message).to_string());
    }
    errors
}

/// Returns the namespace and name in a service account's user name. Source: `serviceaccount.SplitUsername`.
fn account_of(username: &str) -> Option<(&str, &str)> {
    let (namespace, name) = username.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    let valid = names::is_dns1123_label(namespace).is_empty() && names::is_dns1123_subdomain(name).is_empty();
    valid.then_some((namespace, name))
}

fn node_of(username: &str) -> Option<&str> {
    username.strip_prefix("system:node:").filter(|name| names::is_dns1123_subdomain(name).is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use expect_test::{Expect, expect};

    fn extra(key: &str, value: &str, expected: Expect) {
        let all = BTreeMap::from([(key.to_owned(), vec![value.to_owned()])]);
        expected.assert_eq(&check_extra(&all).err().unwrap_or_default());
    }

    #[test]
    fn extra_keys_must_be_domain_prefixed_paths() {
        extra("acme.io/a", "x", expect![""]);
        extra("", "x", expect!["impersonating the empty string key in extra is not allowed"]);
        extra("acme.io/a", "", expect!["impersonating the empty string value in extra is not allowed"]);
        extra("acme.io/A", "x", expect![[r#"impersonating a non-lowercase key in extra is not allowed: "acme.io/A""#]]);
        extra(
            "scopes",
            "x",
            expect![[
                r#"impersonating an invalid key in extra is not allowed: extra.key: Invalid value: "scopes": must be a domain-prefixed path (such as "acme.io/foo")"#
            ]],
        );
    }

    #[test]
    fn accepts_non_ascii_names() {
        let mut headers = HeaderMap::new();
        headers.insert("impersonate-user", http::HeaderValue::from_bytes("jürgen".as_bytes()).expect("value"));
        headers.insert("impersonate-group", http::HeaderValue::from_bytes("büro".as_bytes()).expect("value"));
        let user = requested_user(&headers).expect("valid headers").expect("a user");
        assert_eq!((user.username.as_str(), user.groups), ("jürgen", vec!["büro".to_owned()]));
    }

    #[test]
    fn reports_a_missing_user_name_in_go_format() {
        let mut headers = HeaderMap::new();
        headers.insert("impersonate-group", "g".parse().expect("value"));
        headers.insert("impersonate-extra-a%2fb", "v".parse().expect("value"));
        let status = requested_user(&headers).expect_err("no user");
        expect![[r#"requested &user.DefaultInfo{Name:"", UID:"", Groups:[]string{"g"}, Extra:map[string][]string{"a/b":[]string{"v"}}} without impersonating a user name"#]]
            .assert_eq(&status.message);
    }
}
