//! What the steps that compile one object share.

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
use crate::hosts::Site;
use crate::model::{Certificate, Endpoints, Listener, Model, Settings};
use crate::objects::{Cluster, Content, Item, Known, Reference, Title};
use crate::ownership::Ledger;
use crate::pattern::Patterns;
use crate::usage::Usage;

pub(crate) const HTTP_PORT: u16 = 80;
pub(crate) const HTTPS_PORT: u16 = 443;
/// What the rules of one namespace may take of a proxy's memory, by the estimates below and the size of their routes.
pub(crate) const NAMESPACE_BYTES_MAX: usize = 64 << 20;
/// The same with a reserve for the closed hosts of the objects that are left out.
pub(crate) const CLOSED_BYTES_MAX: usize = NAMESPACE_BYTES_MAX + (16 << 20);
pub(crate) const OVER_LIMIT: &str =
    "the routes of the namespace exceed their limit of 64 MiB, so the hosts of this object are closed";
/// For the watch of a Secret or a ConfigMap, which a node keeps even if the object is missing.
const WATCH_BYTES: usize = 4 << 10;
pub(crate) const RULE_BYTES: usize = 1 << 10;
pub(crate) const REGEX_BYTES: usize = 10 << 10;
/// Above the limit of a namespace, which bounds what is kept. This one also counts what is built and dropped.
pub(crate) const OBJECT_MAX: Cost = Cost { bytes: 4 * NAMESPACE_BYTES_MAX as u64, ..Cost::OBJECT_MAX };
const PROBLEMS_PER_OBJECT_MAX: usize = 32;
const MESSAGE_CHARS_MAX: usize = 500;

/// The result of a compilation.
#[derive(Debug, Default)]
pub struct Plan {
    /// It lacks the endpoints of Services until [`crate::Compiler::update_endpoints`] has added them.
    pub model: Model,
    /// The Services that the plan depends on, missing ones included, by namespace and name, with the ports in use.
    pub services: BTreeMap<(String, String), BTreeSet<u16>>,

    /// The Secrets and ConfigMaps that it depends on, each with whether it holds what it is named for.
    pub references: BTreeMap<Reference, bool>,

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

/// The title of an object, a reason and a message.
pub(crate) type Problem = (Title, &'static str, String);

/// What compiling has produced, besides sites.
#[derive(Default)]
pub(crate) struct Output {
    /// Without a model.
    pub plan: Plan,
    /// Each with the titles of the objects that need it.
    pub listeners: BTreeMap<u16, (Listener, Vec<String>)>,
    pub certificates: BTreeMap<String, Arc<Certificate>>,
    /// Both by their key in [`Model::endpoints`].
    pub service_ports: BTreeMap<String, ServicePort>,
    pub external_names: BTreeMap<String, Arc<Endpoints>>,
    /// Whether it depends on how much the namespace's older objects were charged.
    pub is_limited: bool,
    /// Whether there was not even room to close all its hosts.
    pub is_unclosed: bool,
    /// See [`Usage::share`].
    pub shared: Vec<Arc<str>>,
}

pub(crate) struct Context<'a> {
    pub cluster: &'a dyn Cluster,
    pub classes: Classes<'a>,
    pub settings: Settings,
    pub patterns: &'a mut Patterns,
    /// Both by namespace.
    pub grants: &'a HashMap<String, Vec<Item>>,
    pub bytes_used: &'a mut HashMap<String, Usage>,
    pub bytes_max: usize,
    /// The object of the present step.
    pub current: Option<Item>,
    pub output: Output,
    pub sites: Vec<Site>,
    pub ports: Ports<'a>,
}

impl Plan {
    pub(crate) fn report(&mut self, item: &Item, reason: &'static str, message: &str) {
        let report = || Report { item: item.clone(), problems: Vec::new() };
        let problems = &mut self.reports.entry(item.title()).or_insert_with(report).problems;
        let problem = (reason, shortened(message));
        if !problems.contains(&problem) {
            // Its other problems could leave no room for these.
            problems.insert(if [SET_ASIDE, "LimitExceeded"].contains(&reason) { 0 } else { problems.len() }, problem);
            problems.truncate(PROBLEMS_PER_OBJECT_MAX);
        }
    }
}

impl<'a> Context<'a> {
    /// Runs one step. If it panics or is over budget, its sites are dropped and `item` is reported as set aside.
    pub fn within_budget<T>(&mut self, item: &Item, step: impl FnOnce(&mut Self) -> T) -> Option<T> {
        let sites = self.sites.len();
        let used_before = self.usage(item).own_bytes;
        self.current = Some(item.clone());
        let result = coracle_budget::run(OBJECT_MAX, || step(self));
        self.current = None;
        let fault = match result {
            Ok(result) => return Some(result),
            Err(fault) => fault,
        };

        self.sites.truncate(sites);
        self.usage(item).own_bytes = used_before;
        self.output.is_limited = true;
        self.output.plan.reports.remove(&item.title());
        self.report(item, SET_ASIDE, &format!("its rules are not served: {fault}"));
        None
    }

    pub fn report(&mut self, item: &Item, reason: &'static str, message: &str) {
        self.output.plan.report(item, reason, message);
    }

    /// Returns whether the object's namespace has room for more rules.
    pub fn charge(&mut self, item: &Item, bytes: usize) -> bool {
        if self.usage(item).bytes().saturating_add(bytes) > self.bytes_max {
            return self.refuse(item);
        }
        coracle_budget::produce(bytes);
        self.usage(item).own_bytes += bytes;
        true
    }

    /// Like [`Context::charge`] for a checked expression, of which the proxy compiles one copy.
    pub fn charge_regex(&mut self, item: &Item, source: &str) -> bool {
        self.charge(item, source.len()) && self.charge_shared(item, source, self.patterns.bytes(source))
    }

    pub fn usage(&mut self, item: &Item) -> &mut Usage {
        self.bytes_used.entry(item.value.namespace().to_owned()).or_default()
    }

    fn charge_shared(&mut self, item: &Item, key: &str, bytes: usize) -> bool {
        let Some(key) = self.usage(item).share(key, bytes, NAMESPACE_BYTES_MAX) else { return self.refuse(item) };
        self.output.shared.push(key);
        true
    }

    /// Reports the limit, and returns false.
    pub fn refuse(&mut self, item: &Item) -> bool {
        self.output.is_limited = true;
        self.report(item, "LimitExceeded", OVER_LIMIT);
        false
    }

    pub fn listen(&mut self, item: &Item, port: u16, tls: bool) {
        self.output.listeners.entry(port).or_insert((Listener { tls }, Vec::new())).1.push(item.title());
    }

    /// Returns whether an object of the Gateway API may refer to one of the core group.
    pub fn may_refer(&self, from: &Item, kind: &str, namespace: &str, name: &str) -> bool {
        let mut grants = self.grants.get(namespace).into_iter().flatten().inspect(|_| coracle_budget::spend(1));
        namespace == from.value.namespace() || grants.any(|grant| access::grants_access(&grant.value, from, kind, name))
    }

    pub fn content(&mut self, reference: &Reference, purpose: Purpose) -> Result<Arc<Content>, Unusable> {
        if let Some(item) = self.current.clone()
            && !self.charge_shared(&item, &format!("{} {}", reference.resource, reference.key()), WATCH_BYTES)
        {
            return Err(None);
        }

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
        *self.output.plan.references.entry(reference.clone()).or_default() |= result.is_ok();
        result
    }

    /// Puts the certificate of a Secret into the model, and returns its key there.
    pub fn certificate(&mut self, item: &Item, secret: &Reference) -> Result<String, Unusable> {
        let content = self.content(secret, Purpose::Certificate)?;
        if let Some(error) = &content.certificate_error {
            let message = format!("Secret {}: {error}; the last valid certificate stays in use", secret.name);
            self.report(item, "InvalidCertificate", &message);
        }
        self.output.certificates.extend(content.certificate.clone().map(|certificate| (secret.key(), certificate)));
        Ok(secret.key())
    }

    pub fn read_class(&mut self, item: &'a Item, administration: &mut Administration<'a>) {
        let (read, problems) = class::administration(&item.value);
        problems.iter().for_each(|problem| self.report(item, "InvalidAnnotation", problem));
        if item.value.name() != class::NAME {
            return;
        }
        *administration = read;
        self.settings = administration.settings.clone();
        let Some(secret) = class::default_certificate(&item.value) else { return };
        match self.certificate(item, &secret) {
            Err(Some(why)) => self.report(item, "InvalidCertificate", &why),
            _ => self.settings.default_certificate = Some(secret.key()),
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
