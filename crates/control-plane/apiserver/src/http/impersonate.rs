//! Acting as somebody else: constrained to what is done (KEP-5284), or in the old way.
//! Source: `k8s.io/apiserver/pkg/endpoints/filters/impersonation`.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use coracle_api_access::Attributes;
use coracle_api_meta::{FieldError, FieldPath, Status, UserInfo, names};
use http::HeaderMap;

use super::authz::{Verdict, attributes_of, forbidden_for};
use super::query::decode;
use super::{Ctx, metrics::Durations};
use crate::server::Server;

const AUTHENTICATION: &str = "authentication.k8s.io";
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
const NODE_KEYS: &str = "authentication.kubernetes.io/associated-node-keys";
/// From so many values on, the right to all of them is looked for first. Source: `manyAuthorizationChecksInLoop`.
const MANY: usize = 4;
/// Users of whom the last mode is known.
const REMEMBERED_MAX: usize = 1024;

/// The ways of acting as somebody, the most limited first.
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

    /// The group of users and groups.
    fn group(self) -> &'static str {
        if self.is_constrained() { AUTHENTICATION } else { "" }
    }

    fn is_for(self, wanted: &UserInfo, user: &UserInfo) -> bool {
        let bare = wanted.uid.is_empty() && wanted.groups.is_empty() && wanted.extra.is_empty();
        let (node, account) = (node_of(&wanted.username), account_of(&wanted.username));
        match self {
            Self::AssociatedNode => {
                let own =
                    user.extra.get(NODE_NAME).filter(|values| values.len() == 1).and_then(|values| values.first());
                bare && node.is_some() && account_of(&user.username).is_some() && own.map(String::as_str) == node
            }
            Self::ArbitraryNode => bare && node.is_some(),
            Self::ServiceAccount => bare && account.is_some(),
            Self::UserInfo => node.is_none() && account.is_none(),
            Self::Legacy => true,
        }
    }
}

/// What is remembered and counted of impersonation.
#[derive(Default)]
pub(crate) struct Impersonation {
    last: Mutex<HashMap<String, Mode>>,
    pub(crate) attempts: Durations,
    pub(crate) checks: Durations,
}

/// Who the request acts as.
pub(crate) struct Assumed {
    pub user: UserInfo,
    /// The verb of a constrained mode, for the audit log.
    pub constraint: Option<String>,
}

/// Whom the request acts as, when its user may; `None` when it acts as itself.
pub(crate) async fn apply(ctx: &Ctx, headers: &HeaderMap) -> Result<Option<Assumed>, Status> {
    let Some(wanted) = wanted(headers)? else { return Ok(None) };
    let (own, started) = (&ctx.server.impersonation, Instant::now());
    let found = Box::pin(assume(ctx, &wanted, own)).await;
    let (mode, decision) = match &found {
        Ok((mode, _)) => (mode.name(), "allowed"),
        Err(_) => ("", "denied"),
    };
    own.attempts.took(mode, decision, started.elapsed());
    let (mode, user) = found?;
    Ok(Some(Assumed { user, constraint: mode.is_constrained().then(|| mode.verb()) }))
}

/// The user of the headers, as they say it.
fn wanted(headers: &HeaderMap) -> Result<Option<UserInfo>, Status> {
    let mut wanted = UserInfo::default();
    for (key, value) in headers {
        let Some(part) = key.as_str().strip_prefix("impersonate-") else { continue };
        // Not ASCII alone: who left a name out would act as himself.
        let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
        match part {
            "user" if wanted.username.is_empty() => wanted.username = value,
            "uid" if wanted.uid.is_empty() => wanted.uid = value,
            "group" => wanted.groups.push(value),
            _ => {
                let Some(key) = part.strip_prefix("extra-") else { continue };
                wanted.extra.entry(decode(key, false)).or_default().push(value);
            }
        }
    }
    if !wanted.username.is_empty() {
        return Ok(Some(wanted));
    }
    if wanted.uid.is_empty() && wanted.groups.is_empty() && wanted.extra.is_empty() {
        return Ok(None);
    }
    Err(Status::bad_request(format!("requested {} without impersonating a user name", in_go(&wanted))))
}

/// The user as Go shows its fields.
fn in_go(user: &UserInfo) -> String {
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

/// Tries the modes, that of the last success first. What the first refusal said is told.
async fn assume(ctx: &Ctx, wanted: &UserInfo, own: &Impersonation) -> Result<(Mode, UserInfo), Status> {
    let remembered = || own.last.lock().unwrap_or_else(PoisonError::into_inner);
    let last = remembered().get(&ctx.user.username).copied();
    let others = MODES.into_iter().filter(|mode| Some(*mode) != last);
    let mut refusal = None;
    for mode in last.into_iter().chain(others).filter(|mode| mode.is_for(wanted, &ctx.user)) {
        match (Attempt { ctx, mode, wanted }).check().await {
            Ok(user) => {
                let mut last = remembered();
                if last.len() >= REMEMBERED_MAX {
                    last.clear();
                }
                last.insert(ctx.user.username.clone(), mode);
                return Ok((mode, user));
            }
            Err(status) => refusal = refusal.or(Some(status)),
        }
    }
    Err(refusal.unwrap_or_else(|| Status::internal("all impersonation modes failed")))
}

/// One mode and one wish.
struct Attempt<'a> {
    ctx: &'a Ctx,
    mode: Mode,
    wanted: &'a UserInfo,
}

impl Attempt<'_> {
    async fn check(&self) -> Result<UserInfo, Status> {
        if self.mode.is_constrained() {
            let verb = format!("impersonate-on:{}:{}", self.mode.name(), self.ctx.info.verb);
            let request = attributes_of(&self.ctx.info, &self.ctx.user, self.ctx.selectors.as_ref());
            self.may(&Attributes { verb: &verb, ..request }).await?;
        }
        let mut user = self.wanted.clone();
        self.username(&mut user).await?;
        let verb = self.mode.verb();
        if !user.uid.is_empty() {
            let asked = Attributes { name: &user.uid, ..self.wish(&verb, AUTHENTICATION, "uids") };
            self.may(&asked).await?;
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

    fn wish<'a>(&'a self, verb: &'a str, group: &'a str, resource: &'a str) -> Attributes<'a> {
        Attributes { version: "v1", ..Attributes::resource(&self.ctx.user, verb, group, resource) }
    }

    async fn username(&self, user: &mut UserInfo) -> Result<(), Status> {
        let (verb, name) = (self.mode.verb(), self.wanted.username.as_str());
        let wish = self.wish(&verb, self.mode.group(), "users");
        if let Some((namespace, name)) = account_of(name) {
            if user.groups.is_empty() {
                user.groups = vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")];
            }
            return self.may(&Attributes { resource: "serviceaccounts", namespace, name, ..wish }).await;
        }
        match node_of(name).filter(|_| self.mode.is_constrained()) {
            Some(node) => {
                user.groups = vec!["system:nodes".to_owned()];
                // The right to the own node is the same for all nodes.
                let name = if self.mode == Mode::AssociatedNode { "*" } else { node };
                self.may(&Attributes { resource: "nodes", name, ..wish }).await
            }
            None => self.may(&Attributes { name, ..wish }).await,
        }
    }

    async fn groups(&self, verb: &str) -> Result<(), Status> {
        let groups = &self.wanted.groups;
        let wish = self.wish(verb, self.mode.group(), "groups");
        if self.mode.is_constrained() {
            if groups.iter().any(String::is_empty) {
                return Err(forbidden_for(&wish, "impersonating the empty string group is not allowed"));
            }
            if self.wanted.in_group("system:masters") {
                let wish = Attributes { name: "system:masters", ..wish };
                return Err(forbidden_for(&wish, "impersonating the system:masters group is not allowed"));
            }
            if groups.len() >= MANY && self.may(&Attributes { name: "*", ..wish }).await.is_ok() {
                return Ok(());
            }
        }
        for group in groups {
            self.may(&Attributes { name: group, ..wish }).await?;
        }
        Ok(())
    }

    async fn extra(&self, verb: &str) -> Result<(), Status> {
        let extra = &self.wanted.extra;
        let wish = self.wish(verb, AUTHENTICATION, "userextras");
        if self.mode.is_constrained() {
            check_extra(extra).map_err(|why| forbidden_for(&wish, &why))?;
            let many = extra.len() >= MANY || extra.values().map(Vec::len).sum::<usize>() >= MANY;
            if many && self.may(&Attributes { subresource: "*", name: "*", ..wish }).await.is_ok() {
                return Ok(());
            }
        }
        for (key, values) in extra {
            for value in values {
                self.may(&Attributes { subresource: key, name: value, ..wish }).await?;
            }
        }
        Ok(())
    }

    async fn may(&self, asked: &Attributes<'_>) -> Result<(), Status> {
        let server: &Server = &self.ctx.server;
        let started = Instant::now();
        let associated = (self.mode == Mode::AssociatedNode).then(|| with_keys_only(asked.user));
        let asked = Attributes { user: associated.as_ref().unwrap_or(asked.user), ..*asked };
        let verdict = server.authorizer.decide(&*server.store, &asked).await;
        let decision = if verdict.is_allowed() { "allowed" } else { "denied" };
        server.impersonation.checks.took(self.mode.name(), decision, started.elapsed());
        match verdict {
            Verdict::Allow(_) => Ok(()),
            Verdict::Deny { reason, error } | Verdict::NoOpinion { reason, error } => {
                let why = match error {
                    Some(error) if reason.is_empty() => error,
                    Some(error) => format!("{error}: {reason}"),
                    None => reason,
                };
                Err(forbidden_for(&asked, &why))
            }
        }
    }
}

/// A service account without what differs from node to node.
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
        let why = "must be a domain-prefixed path (such as \"acme.io/foo\")";
        return vec![FieldError::invalid(&path, key, why).to_string()];
    };
    let mut errors: Vec<String> =
        names::is_dns1123_subdomain(host).iter().map(|why| FieldError::invalid(&path, host, why).to_string()).collect();
    if !rest.chars().all(|c| c.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:".contains(c)) {
        let why = r"Invalid path (regex used for validation is '[A-Za-z0-9/\-._~%!$&'()*+,;=:]+')";
        errors.push(FieldError::invalid(&path, rest, why).to_string());
    }
    errors
}

/// Namespace and name of a service account. Source: `serviceaccount.SplitUsername`.
fn account_of(username: &str) -> Option<(&str, &str)> {
    let (namespace, name) = username.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    let good = names::is_dns1123_label(namespace).is_empty() && names::is_dns1123_subdomain(name).is_empty();
    good.then_some((namespace, name))
}

fn node_of(username: &str) -> Option<&str> {
    username.strip_prefix("system:node:").filter(|name| names::is_dns1123_subdomain(name).is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use expect_test::{Expect, expect};

    fn extra(key: &str, value: &str, wanted: Expect) {
        let all = BTreeMap::from([(key.to_owned(), vec![value.to_owned()])]);
        wanted.assert_eq(&check_extra(&all).err().unwrap_or_default());
    }

    #[test]
    fn keys_of_extra_are_paths_of_domains() {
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
    fn names_have_letters_of_all_languages() {
        let mut headers = HeaderMap::new();
        headers.insert("impersonate-user", http::HeaderValue::from_bytes("jürgen".as_bytes()).expect("value"));
        headers.insert("impersonate-group", http::HeaderValue::from_bytes("büro".as_bytes()).expect("value"));
        let user = wanted(&headers).expect("good headers").expect("a user");
        assert_eq!((user.username.as_str(), user.groups), ("jürgen", vec!["büro".to_owned()]));
    }

    #[test]
    fn wishes_without_a_user_are_shown_as_go_shows_them() {
        let mut headers = HeaderMap::new();
        headers.insert("impersonate-group", "g".parse().expect("value"));
        headers.insert("impersonate-extra-a%2fb", "v".parse().expect("value"));
        let status = wanted(&headers).expect_err("no user");
        expect![[r#"requested &user.DefaultInfo{Name:"", UID:"", Groups:[]string{"g"}, Extra:map[string][]string{"a/b":[]string{"v"}}} without impersonating a user name"#]]
            .assert_eq(&status.message);
    }
}
