//! Runs a compilation, and holds what its steps share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_meta::ObjectExt as _;
use coracle_budget::{Cost, SET_ASIDE};
use foldhash::HashMap;

use crate::access::{self, Purpose};
use crate::backends::ServicePort;
use crate::class::{self, Administration, Classes};
use crate::gateway::address::ServiceWrite;
use crate::gateway::ports::Ports;
use crate::gateway::status::Status;
use crate::hosts::{self, Site};
use crate::model::{Listener, Model};
use crate::objects::{Cluster, Content, Item, Kind, Known, Reference};
use crate::ownership::Ledger;
use crate::pattern::Patterns;
use crate::{gateway, ingress};

pub(crate) const HTTP_PORT: u16 = 80;
pub(crate) const HTTPS_PORT: u16 = 443;
/// What the rules of one namespace may take of a proxy's memory, by the estimates below and the size of their routes.
const NAMESPACE_BYTES_MAX: usize = 64 << 20;
pub(crate) const RULE_BYTES: usize = 1 << 10;
pub(crate) const REGEX_BYTES: usize = 10 << 10;
/// Above the limit of a namespace, which bounds what is kept. This one also counts what is built and dropped.
const OBJECT_MAX: Cost = Cost { bytes: 4 * NAMESPACE_BYTES_MAX as u64, ..Cost::OBJECT_MAX };
const PROBLEMS_PER_OBJECT_MAX: usize = 32;
const MESSAGE_CHARS_MAX: usize = 500;

/// Compiles objects to a [`Plan`]. It remembers only which regular expressions are valid.
#[derive(Debug, Default)]
pub struct Compiler {
    pub(crate) patterns: Patterns,
}

/// The result of a compilation.
#[derive(Debug, Default)]
pub struct Plan {
    /// It lacks the endpoints of `service_ports`, which change more often. See [`crate::endpoints`].
    pub model: Model,
    /// By their key in [`Model::endpoints`].
    pub service_ports: BTreeMap<String, ServicePort>,
    /// The Services that the plan depends on, missing ones included, by namespace and name, with the ports in use.
    pub services: BTreeMap<(String, String), BTreeSet<u16>>,
    /// Services whose creation would change what a DNS name means, and those for the addresses of Gateways.
    pub possible_services: BTreeSet<(String, String)>,
    /// The Secrets and ConfigMaps that it depends on, each with whether it holds what it is named for.
    pub references: BTreeMap<Reference, bool>,
    /// The Ingresses and Gateways that need each port.
    pub port_users: BTreeMap<u16, Vec<Item>>,
    /// The holders of host names from now on.
    pub ledger: Ledger,
    /// The objects that have problems, by [`Item::title`].
    pub reports: BTreeMap<String, Report>,
    /// For the objects of the Gateway API.
    pub statuses: Vec<Status>,
    /// For the Gateways that get an address of their own.
    pub service_writes: Vec<ServiceWrite>,
}

/// What is wrong with an object.
#[derive(Debug, Clone)]
pub struct Report {
    /// The object.
    pub item: Item,
    /// Reasons and messages.
    pub problems: Vec<(&'static str, String)>,
}

/// Why an object cannot be used. `None` if it has not been read.
pub(crate) type Unusable = Option<String>;

pub(crate) struct Context<'a> {
    pub cluster: &'a dyn Cluster,
    pub classes: Classes<'a>,
    pub patterns: &'a mut Patterns,
    pub plan: Plan,
    pub sites: Vec<Site<'a>>,
    pub ports: Ports<'a>,
    /// By namespace.
    grants: HashMap<&'a str, Vec<&'a Item>>,
    bytes_used: HashMap<&'a str, usize>,
}

impl Compiler {
    /// Compiles the objects that belong to this controller. `ledger` is `None` in a cluster that has none yet.
    pub fn compile(&mut self, items: &[Item], ledger: Option<&Ledger>, cluster: &dyn Cluster) -> Plan {
        self.patterns.start_round();
        let mut context = Context {
            cluster,
            classes: Classes::new(items),
            patterns: &mut self.patterns,
            plan: Plan::default(),
            sites: Vec::new(),
            ports: Ports::default(),
            grants: HashMap::default(),
            bytes_used: HashMap::default(),
        };
        let mut oldest_first = Vec::from_iter(items);
        oldest_first.sort_by_cached_key(|&item| item.age());
        let mut administration = Administration::default();
        for &item in &oldest_first {
            match item.kind {
                Kind::ReferenceGrant => context.grants.entry(item.value.namespace()).or_default().push(item),
                Kind::IngressClass if context.classes.serves(item) => context.read_class(item, &mut administration),
                Kind::Gateway if context.classes.serves(item) => {
                    if let Some(ledger) = ledger {
                        context.ports.keep(item, ledger);
                    }
                }
                _ => {}
            }
        }
        let mut gateways = gateway::Gateways::new(&mut context, &oldest_first);
        for (age, &item) in oldest_first.iter().enumerate() {
            if item.kind.is_route() {
                context.within_budget(&[item], |context| gateways.add_route(context, item, age));
            } else if item.kind == Kind::Ingress && context.classes.serves(item) {
                let added = context.within_budget(&[item], |context| ingress::add(context, item, age));
                if added.is_none() {
                    ingress::add_closed(&mut context, item, age);
                }
            }
        }
        let refusals = hosts::merge(&mut context, ledger, &administration.shared_hosts);
        context.ports.record(&mut context.plan.ledger);
        gateways.finish(&mut context, &refusals);
        context.plan
    }
}

impl<'a> Context<'a> {
    /// Runs one step. If it panics or is over budget, its sites are dropped and `items` are reported as set aside.
    pub fn within_budget<T>(&mut self, items: &[&Item], step: impl FnOnce(&mut Self) -> T) -> Option<T> {
        let sites = self.sites.len();
        let namespace = items.first().map_or("", |item| item.value.namespace());
        let used_before = self.bytes_used.get(namespace).copied().unwrap_or_default();
        let fault = match coracle_budget::run(OBJECT_MAX, || step(self)) {
            Ok(result) => return Some(result),
            Err(fault) => fault,
        };

        self.sites.truncate(sites);
        if let Some(used) = self.bytes_used.get_mut(namespace) {
            *used = used_before;
        }
        for item in items {
            // Its other problems could leave no room for this one.
            self.plan.reports.remove(&item.title());
            self.report(item, SET_ASIDE, &format!("its rules are not served: {fault}"));
        }
        None
    }

    pub fn report(&mut self, item: &Item, reason: &'static str, message: &str) {
        let report = || Report { item: item.clone(), problems: Vec::new() };
        let problems = &mut self.plan.reports.entry(item.title()).or_insert_with(report).problems;
        let problem = (reason, shortened(message));
        if problems.len() < PROBLEMS_PER_OBJECT_MAX && !problems.contains(&problem) {
            problems.push(problem);
        }
    }

    /// Returns whether the object's namespace has room for more rules.
    pub fn charge(&mut self, item: &'a Item, bytes: usize) -> bool {
        let used = self.bytes_used.entry(item.value.namespace()).or_default();
        let fits = used.saturating_add(bytes) <= NAMESPACE_BYTES_MAX;
        if fits {
            coracle_budget::produce(bytes);
            *used += bytes;
        } else {
            self.report(
                item,
                "LimitExceeded",
                "the namespace has too many rules, so some of this object's are left out",
            );
        }
        fits
    }

    pub fn listen(&mut self, item: &Item, port: u16, tls: bool) {
        self.plan.model.listeners.insert(port, Listener { tls });
        self.plan.port_users.entry(port).or_default().push(item.clone());
    }

    /// Returns whether an object of the Gateway API may refer to one of the core group.
    pub fn may_refer(&self, from: &Item, kind: &str, namespace: &str, name: &str) -> bool {
        let mut grants = self.grants.get(namespace).into_iter().flatten().inspect(|_| coracle_budget::spend(1));
        namespace == from.value.namespace() || grants.any(|grant| access::grants_access(&grant.value, from, kind, name))
    }

    pub fn content(&mut self, reference: &Reference, purpose: Purpose) -> Result<Arc<Content>, Unusable> {
        let title = || format!("{} {}", reference.kind(), reference.name);
        let result = match self.cluster.content(reference) {
            Known::Found(content) if purpose.is_held_by(reference, &content) => Ok(content),
            Known::Found(content) => Err(Some(match (&content.certificate_error, purpose) {
                (Some(error), Purpose::Certificate | Purpose::ClientCertificate) => format!("{}: {error}", title()),
                _ => format!("{} does not hold {}", title(), purpose.description()),
            })),
            Known::Missing => Err(Some(format!("{}: not found", title()))),
            Known::Unknown => Err(None),
        };
        *self.plan.references.entry(reference.clone()).or_default() |= result.is_ok();
        result
    }

    /// Puts the certificate of a Secret into the model, and returns its key there.
    pub fn certificate(&mut self, item: &Item, secret: &Reference) -> Result<String, Unusable> {
        let content = self.content(secret, Purpose::Certificate)?;
        if let Some(error) = &content.certificate_error {
            let message = format!("Secret {}: {error}; the last valid certificate stays in use", secret.name);
            self.report(item, "InvalidCertificate", &message);
        }
        self.plan.model.certificates.extend(content.certificate.clone().map(|certificate| (secret.key(), certificate)));
        Ok(secret.key())
    }

    fn read_class(&mut self, item: &'a Item, administration: &mut Administration<'a>) {
        let (read, problems) = class::administration(&item.value);
        problems.iter().for_each(|problem| self.report(item, "InvalidAnnotation", problem));
        if item.value.name() != class::NAME {
            return;
        }
        *administration = read;
        self.plan.model.settings = administration.settings.clone();
        let Some(secret) = class::default_certificate(&item.value) else { return };
        match self.certificate(item, &secret) {
            Err(Some(why)) => self.report(item, "InvalidCertificate", &why),
            _ => self.plan.model.settings.default_certificate = Some(secret.key()),
        }
    }
}

/// A message can quote a long value.
pub(crate) fn shortened(message: &str) -> String {
    match message.char_indices().nth(MESSAGE_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &message[..end]),
        None => message.to_owned(),
    }
}

/// Estimates the memory of a value by its size in JSON.
pub(crate) fn bytes_of(value: &impl serde::Serialize) -> usize {
    coracle_json::to_vec(value).map_or(0, |bytes| bytes.len())
}
