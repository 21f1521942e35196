//! Authorization. Allows `system:masters`, then consults the configured authorizers in order.
//! Source: `k8s.io/apiserver/pkg/authorization/union`, `pkg/endpoints/filters/authorization.go`.

mod node_graph;
pub(crate) mod routes;
mod webhook;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use coracle_api_access::{Attributes, Binding, ClusterRbac, NamespacedRbac, Rbac, Rules, node, rules_of};
use coracle_api_meta::{Status, UserInfo};
use coracle_store::{Key, Store};

use crate::config::StartError;
use crate::config::access::{AbacPolicies, Authorization, Mode};
use crate::config::serving::NodeIsolation;
use crate::derived::Derived;
use crate::request::RequestCtx;
use crate::request::attributes::attributes;
use crate::storage::entry_cache::EntryCache;
use crate::storage::{all_objects, held_nodes};
use node_graph::Graph;
use routes::RouteRules;
use webhook::Webhook;

pub(crate) struct Authorizer {
    rbac: Derived<ClusterRbac>,
    graph: Graph,
    isolation: Option<NodeIsolation>,
    pub routes: OnceLock<RouteRules>,
    chain: ArcSwap<Vec<Link>>,
}

/// One authorizer of the chain.
enum Link {
    Abac(AbacPolicies),
    AlwaysAllow,
    AlwaysDeny,
    Node,
    Rbac,
    Webhook(Arc<Webhook>),
}

/// An authorization decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Allow(String),
    /// Denied, without consulting later authorizers.
    Deny {
        reason: String,
        error: Option<String>,
    },
    /// No decision, with the reasons and errors collected so far.
    NoOpinion {
        reason: String,
        error: Option<String>,
    },
}

impl Verdict {
    pub(crate) fn is_allowed(&self) -> bool {
        matches!(self, Self::Allow(_))
    }
}

const CLUSTER_ROLES: &str = "rbac.authorization.k8s.io/clusterroles";
const CLUSTER_ROLE_BINDINGS: &str = "rbac.authorization.k8s.io/clusterrolebindings";
const ROLES: &str = "rbac.authorization.k8s.io/roles";
const ROLE_BINDINGS: &str = "rbac.authorization.k8s.io/rolebindings";

/// Looks up Roles and RoleBindings in the store, parsing each once.
pub(crate) struct StoredRbac<'a>(&'a dyn Store);

impl NamespacedRbac for StoredRbac<'_> {
    fn role(&self, namespace: &str, name: &str) -> Option<Rules> {
        let entry = self.0.local_get(&Key::new(ROLES, format!("{namespace}/{name}")))?;
        Some(EntryCache::derived(&entry, rules_of))
    }

    fn bindings(&self, namespace: &str) -> Vec<Arc<Binding>> {
        let entries = self.0.local_range(ROLE_BINDINGS, &format!("{namespace}/"));
        entries.iter().map(|entry| EntryCache::derived(entry, Binding::from_value)).collect()
    }
}

fn links(configuration: &Authorization) -> Result<Vec<Link>, String> {
    let link = |mode: &Mode| {
        Ok(match mode {
            Mode::Abac(policies) => Link::Abac(policies.clone()),
            Mode::AlwaysAllow => Link::AlwaysAllow,
            Mode::AlwaysDeny => Link::AlwaysDeny,
            Mode::Node => Link::Node,
            Mode::Rbac => Link::Rbac,
            Mode::Webhook(mode) => Link::Webhook(Arc::new(Webhook::new(mode)?)),
        })
    };
    configuration.modes.iter().map(link).collect()
}

impl Authorizer {
    pub(crate) fn new(configuration: &Authorization, isolation: Option<NodeIsolation>) -> Result<Self, StartError> {
        let rbac = Derived::new(&[CLUSTER_ROLES, CLUSTER_ROLE_BINDINGS], |store| {
            ClusterRbac::new(&all_objects(store, CLUSTER_ROLES), &all_objects(store, CLUSTER_ROLE_BINDINGS))
        });
        let chain = ArcSwap::from_pointee(links(configuration).map_err(StartError::Access)?);
        Ok(Self { rbac, graph: Graph::default(), isolation, routes: OnceLock::new(), chain })
    }

    /// Frees what is kept for deleted objects.
    pub(crate) fn catch_up(&self, store: &dyn Store) {
        self.rbac.get(store);
        self.graph.catch_up(store, self.routes.get());
    }

    /// Replaces the chain for new requests.
    pub(crate) fn configure(&self, configuration: &Authorization) -> Result<(), String> {
        self.chain.store(Arc::new(links(configuration)?));
        Ok(())
    }

    pub(crate) fn rbac<'a>(&self, store: &'a dyn Store) -> Rbac<StoredRbac<'a>> {
        Rbac::new(self.rbac.get(store), StoredRbac(store))
    }

    /// Requires the `create` verb for an update or patch that creates an object.
    /// Source: `withAuthorization` of the handlers.
    pub(crate) async fn authorize_create(&self, store: &dyn Store, ctx: &RequestCtx) -> Result<(), Status> {
        let attributes = Attributes { verb: "create", ..attributes(ctx) };
        match self.decide(store, &attributes).await {
            Verdict::Allow(_) => Ok(()),
            Verdict::Deny { error: Some(error), .. } | Verdict::NoOpinion { error: Some(error), .. } => {
                Err(Status::internal(error))
            }
            Verdict::Deny { reason, error: None } | Verdict::NoOpinion { reason, error: None } => {
                Err(forbidden_status(&attributes, &reason))
            }
        }
    }

    /// Authorizes a request and records the decision as audit annotations.
    pub(crate) async fn authorize(&self, store: &dyn Store, ctx: &RequestCtx) -> Result<(), Status> {
        let attributes = attributes(ctx);
        let verdict = self.decide(store, &attributes).await;
        let annotate = |decision: &str, reason: &str| {
            ctx.annotate("authorization.k8s.io/decision", decision);
            ctx.annotate("authorization.k8s.io/reason", reason);
        };
        match verdict {
            Verdict::Allow(reason) => {
                annotate("allow", &reason);
                ctx.is_allowed.store(true, Ordering::Relaxed);
                Ok(())
            }
            Verdict::Deny { error: Some(error), .. } | Verdict::NoOpinion { error: Some(error), .. } => {
                ctx.annotate("authorization.k8s.io/reason", "internal error");
                Err(Status::failure(
                    500,
                    "InternalError",
                    format!("Internal Server Error: {:?}: {error}", ctx.info.path),
                ))
            }
            Verdict::Deny { reason, error: None } | Verdict::NoOpinion { reason, error: None } => {
                annotate("forbid", &reason);
                Err(forbidden_status(&attributes, &reason))
            }
        }
    }

    /// Runs the chain. The first authorizer with an opinion decides.
    pub(crate) async fn decide(&self, store: &dyn Store, attributes: &Attributes<'_>) -> Verdict {
        let mut chain = Chain::default();
        if let Some(verdict) = chain.privileged(attributes) {
            return verdict;
        }
        let links = self.chain.load_full();
        for link in links.iter() {
            let verdict = match link {
                Link::Webhook(webhook) => Box::pin(webhook.decide(attributes)).await,
                local => self.local(local, store, attributes),
            };
            if let Some(verdict) = chain.record(verdict) {
                return verdict;
            }
        }
        chain.finish()
    }

    /// Like [`Authorizer::decide`], for synchronous callers. Webhooks are called on a dedicated thread.
    pub(crate) fn decide_blocking(&self, store: &dyn Store, attributes: &Attributes<'_>) -> Verdict {
        let mut chain = Chain::default();
        if let Some(verdict) = chain.privileged(attributes) {
            return verdict;
        }
        let links = self.chain.load_full();
        for link in links.iter() {
            let verdict = match link {
                Link::Webhook(webhook) => webhook.decide_blocking(attributes),
                local => self.local(local, store, attributes),
            };
            if let Some(verdict) = chain.record(verdict) {
                return verdict;
            }
        }
        chain.finish()
    }

    /// Returns the reason if the request is allowed. May block on a webhook.
    pub(crate) fn allows(&self, store: &dyn Store, attributes: &Attributes<'_>) -> Option<String> {
        match self.decide_blocking(store, attributes) {
            Verdict::Allow(reason) => Some(reason),
            _ => None,
        }
    }

    fn local(&self, link: &Link, store: &dyn Store, attributes: &Attributes<'_>) -> Verdict {
        let no_opinion = |reason: String| Verdict::NoOpinion { reason, error: None };
        match link {
            Link::Abac(policies) if policies.allows(attributes) => Verdict::Allow(String::new()),
            Link::Abac(_) => no_opinion("No policy matched.".to_owned()),
            Link::AlwaysAllow => Verdict::Allow(String::new()),
            Link::AlwaysDeny => no_opinion("Everything is forbidden.".to_owned()),
            Link::Node => match node::node_name(attributes.user) {
                Some(_) if attributes.path == Some(coracle_node_tunnel::PATH) && attributes.verb == "get" => {
                    Verdict::Allow(String::new())
                }
                Some(name) if gives_credentials(attributes) && self.is_deleted_node(store, attributes.user) => {
                    no_opinion(match store.local_get(&Key::new("nodes", name)) {
                        Some(_) => format!("node '{name}' was deleted, and is held until `kubectl uncordon {name}`"),
                        None => format!("node '{name}' does not exist"),
                    })
                }
                Some(name) => {
                    let decision = node::authorize(name, attributes, &self.graph.of(store));
                    match decision {
                        Err(error) if !self.is_for_a_route(store, name, attributes) => no_opinion(error),
                        _ => Verdict::Allow(String::new()),
                    }
                }
                None => no_opinion(String::new()),
            },
            Link::Rbac => {
                self.rbac(store).authorize(attributes).map_or_else(|error| no_opinion(error.0), Verdict::Allow)
            }
            Link::Webhook(_) => no_opinion(String::new()),
        }
    }

    /// Returns whether the user is a node without a Node, or one that is held since its deletion. Its certificate stays
    /// valid, and its pods stay for a while.
    pub(crate) fn is_deleted_node(&self, store: &dyn Store, user: &UserInfo) -> bool {
        let Some((isolation, name)) = self.isolation.as_ref().zip(node::node_name(user)) else { return false };
        // The node in this process serves its routes before it has registered.
        isolation.local_node.as_deref() != Some(name)
            && store.local_get(&Key::new("nodes", name)).is_none_or(|node| held_nodes::is_held(store, &node))
    }

    /// Returns whether a node reads one Secret or ConfigMap that it needs to serve an Ingress or a Gateway.
    fn is_for_a_route(&self, store: &dyn Store, node: &str, attributes: &Attributes<'_>) -> bool {
        let Attributes { verb, group, resource, subresource, namespace, name, .. } = *attributes;
        let reads_one = matches!(
            (verb, group, resource, subresource),
            ("get" | "list" | "watch", "", "secrets" | "configmaps", "")
        ) && !namespace.is_empty()
            && !name.is_empty();
        let Some(rules) = self.routes.get().filter(|_| reads_one) else { return false };
        let objects = |collection: &str, namespace: &str, name: &str| routes::read(store, collection, namespace, name);
        let referrers = self.graph.referrers(store, rules, resource, namespace, name);
        let mut referrers =
            referrers.iter().flat_map(|(collection, namespace, name)| objects(collection, namespace, name));
        (objects(resource, namespace, name).first())
            .is_some_and(|target| referrers.any(|referrer| (rules.node_may_read)(node, target, &referrer, &objects)))
    }

    /// Returns whether [`Authorizer::decide_blocking`] may block on a webhook.
    pub(crate) fn may_block(&self) -> bool {
        self.chain.load().iter().any(|link| matches!(link, Link::Webhook(_)))
    }

    /// Returns what ABAC allows `user` in `namespace`.
    pub(crate) fn abac_rules(&self, user: &UserInfo, namespace: &str) -> Vec<coracle_api_access::PolicyRule> {
        let rules = |link: &Link| match link {
            Link::Abac(policies) => policies.rules_for(user, namespace),
            _ => Vec::new(),
        };
        self.chain.load().iter().flat_map(rules).collect()
    }

    /// Returns an error for each applicable authorizer that, unlike RBAC, cannot list a user's rules.
    pub(crate) fn unresolvable_rules(&self, attributes: &Attributes<'_>) -> Vec<String> {
        let error = |link: &Link| match link {
            Link::Node if node::node_name(attributes.user).is_some() => {
                Some("node authorizer does not support user rule resolution".to_owned())
            }
            Link::Webhook(_) => Some("webhook authorizer does not support user rule resolution".to_owned()),
            _ => None,
        };
        self.chain.load().iter().filter_map(error).collect()
    }
}

fn gives_credentials(attributes: &Attributes<'_>) -> bool {
    matches!((attributes.resource, attributes.subresource), ("secrets", _) | ("serviceaccounts", "token"))
}

/// The reasons and errors of the authorizers that had no opinion.
#[derive(Default)]
struct Chain {
    reasons: Vec<String>,
    errors: Vec<String>,
}

impl Chain {
    fn privileged(&self, attributes: &Attributes<'_>) -> Option<Verdict> {
        attributes.user.in_group("system:masters").then(|| Verdict::Allow(String::new()))
    }

    fn record(&mut self, verdict: Verdict) -> Option<Verdict> {
        match verdict {
            Verdict::NoOpinion { reason, error } => {
                self.reasons.extend(Some(reason).filter(|reason| !reason.is_empty()));
                self.errors.extend(error);
                None
            }
            decided => Some(decided),
        }
    }

    fn finish(self) -> Verdict {
        let error = match self.errors.as_slice() {
            [] => None,
            [one] => Some(one.clone()),
            all => Some(format!("[{}]", all.join(", "))),
        };
        Verdict::NoOpinion { reason: self.reasons.join("\n"), error }
    }
}

/// Returns the 403 Status, with the authorizer's reason if it gave one.
/// Source: `responsewriters.ForbiddenStatusError`.
pub(crate) fn forbidden_status(attributes: &Attributes<'_>, reason: &str) -> Status {
    let mut error = attributes.forbidden_message();
    if !reason.is_empty() {
        error = format!("{error}: {reason}");
    }
    if attributes.path.is_some() {
        let mut status = Status::failure(403, coracle_api_meta::reason::FORBIDDEN, format!("forbidden: {error}"));
        status.details = Some(Default::default());
        return status;
    }
    let gvr = coracle_api_meta::Gvr::new(attributes.group, "", attributes.resource);
    Status::forbidden(&gvr, attributes.name, &error)
}
