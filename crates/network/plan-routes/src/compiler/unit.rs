//! Compiles the units: one for each Ingress and route, and one base for all other objects.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_api_meta::ObjectExt as _;
use coracle_api_types::k8s_openapi::api::core::v1::Service;
use foldhash::HashMap;

use super::Input;
use crate::class::{Administration, Classes};
use crate::compile::{CLOSED_BYTES_MAX, Context, NAMESPACE_BYTES_MAX, Output, Problem};
use crate::gateway::address::ServiceWrite;
use crate::gateway::status::Status;
use crate::gateway::{Attached, Gateways};
use crate::hosts::Site;
use crate::ingress;
use crate::model::{Listener, Settings};
use crate::objects::{Cluster, Content, Item, Kind, Known, Reference, Title};
use crate::ownership::Ledger;
use crate::pattern::Patterns;
use crate::usage::Usage;

/// What is kept of a compiled object.
#[derive(Default)]
pub(super) struct Unit {
    pub sites: Vec<Arc<Site>>,
    pub needs: Vec<Need>,
    pub problems: Vec<Problem>,
    pub attached: Option<Box<Attached>>,
    /// What its namespace was charged.
    pub bytes: usize,
    pub shared: Vec<Arc<str>>,
}

/// What units can have in common. It stays in the model or the plan while any of them needs it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    /// Sorts first.
    ExternalName(String),
    ServicePort(String),
    Certificate(String),
    Listener(u16),
    Input(Input),
    /// See [`crate::Plan::services`].
    Backend((String, String), Vec<u16>),
    /// It holds what it is named for.
    Usable(Reference),
}

/// The classes, Gateways, ReferenceGrants and policies, on which every other unit depends.
#[derive(Default)]
pub(super) struct Base {
    classes: Vec<Item>,
    grants: HashMap<String, Vec<Item>>,
    pub settings: Settings,
    pub shared_hosts: Vec<(String, String)>,
    pub gateways: Gateways,
    pub ports: Ledger,
    pub listeners: BTreeMap<u16, (Listener, Vec<String>)>,
    pub statuses: Vec<Status>,
    pub service_writes: Vec<ServiceWrite>,
    pub bytes_used: HashMap<String, Usage>,
}

/// Notes what a unit reads, so that no dependency can be forgotten.
struct Recorder<'a> {
    cluster: &'a dyn Cluster,
    inputs: RefCell<BTreeSet<Input>>,
}

impl Base {
    pub fn compile(
        oldest_first: &[&Item],
        ledger: Option<&Ledger>,
        cluster: &dyn Cluster,
        patterns: &mut Patterns,
    ) -> (Base, Unit, Output) {
        let mut base = Base::default();
        for &item in oldest_first {
            match item.kind {
                Kind::ReferenceGrant => {
                    base.grants.entry(item.value.namespace().to_owned()).or_default().push(item.clone())
                }
                Kind::IngressClass | Kind::GatewayClass => base.classes.push(item.clone()),
                _ => {}
            }
        }

        let recorder = Recorder { cluster, inputs: RefCell::default() };
        let mut bytes_used = HashMap::default();
        let mut context = base.context(&recorder, patterns, &mut bytes_used);
        let mut administration = Administration::default();
        for &item in oldest_first {
            match (item.kind, ledger) {
                _ if !context.classes.serves(item) => {}
                (Kind::IngressClass, _) => context.read_class(item, &mut administration),
                (Kind::Gateway, Some(ledger)) => context.ports.keep(item, ledger),
                _ => {}
            }
        }
        let gateways = Gateways::new(&mut context, oldest_first);

        let mut ports = Ledger::default();
        context.ports.record(&mut ports);
        let shared_hosts =
            administration.shared_hosts.iter().map(|&(host, guest)| (host.to_owned(), guest.to_owned())).collect();
        let settings = context.settings.clone();
        let (unit, mut output) = Unit::of(context, &recorder);
        let listeners = output.listeners.clone();
        let statuses = std::mem::take(&mut output.plan.statuses);
        let service_writes = std::mem::take(&mut output.plan.service_writes);
        (
            Base { settings, shared_hosts, gateways, ports, listeners, statuses, service_writes, bytes_used, ..base },
            unit,
            output,
        )
    }

    /// Compiles an Ingress or a route, and adds to what its namespace was charged. One that meets a limit, or
    /// `is_left_out`, only closes its hosts.
    pub fn compile_item(
        &self,
        item: &Item,
        is_left_out: bool,
        cluster: &dyn Cluster,
        patterns: &mut Patterns,
        bytes_used: &mut HashMap<String, Usage>,
    ) -> (Unit, Output) {
        let recorder = Recorder { cluster, inputs: RefCell::default() };
        let mut context = self.context(&recorder, patterns, bytes_used);
        let used_before = context.usage(item).own_bytes;

        let mut attached = if is_left_out { None } else { self.add(&mut context, item, false) };
        if is_left_out || context.output.is_limited {
            let used = std::mem::replace(&mut context.usage(item).own_bytes, used_before);
            context.sites.clear();
            context.bytes_max = CLOSED_BYTES_MAX;
            context.output.is_limited = false;
            attached = self.add(&mut context, item, true);
            context.output.is_unclosed = std::mem::replace(&mut context.output.is_limited, true);
            if is_left_out && !context.sites.is_empty() {
                context.refuse(item);
            }

            // The attempt stays charged, or each further object could repeat its work.
            let usage = context.usage(item);
            usage.own_bytes = usage.own_bytes.max(used);
        }

        let bytes = context.usage(item).own_bytes - used_before;
        let (unit, mut output) = Unit::of(context, &recorder);
        (Unit { attached, bytes, shared: std::mem::take(&mut output.shared), ..unit }, output)
    }

    fn add<'a>(&self, context: &mut Context<'a>, item: &'a Item, is_closed: bool) -> Option<Box<Attached>> {
        if item.kind.is_route() {
            return context.within_budget(item, |context| Box::new(self.gateways.add_route(context, item, is_closed)));
        }
        if context.classes.serves(item) {
            let add = if is_closed { ingress::add_closed } else { ingress::add };
            context.within_budget(item, |context| add(context, item));
        }
        None
    }

    fn context<'a>(
        &'a self,
        cluster: &'a dyn Cluster,
        patterns: &'a mut Patterns,
        bytes_used: &'a mut HashMap<String, Usage>,
    ) -> Context<'a> {
        Context {
            cluster,
            classes: Classes::new(&self.classes),
            settings: self.settings.clone(),
            patterns,
            grants: &self.grants,
            bytes_used,
            bytes_max: NAMESPACE_BYTES_MAX,
            current: None,
            output: Output::default(),
            sites: Vec::new(),
            ports: Default::default(),
        }
    }
}

impl Unit {
    fn of(context: Context<'_>, recorder: &Recorder<'_>) -> (Unit, Output) {
        let Context { output, sites, .. } = context;
        let mut needs = Vec::from_iter(recorder.inputs.take().into_iter().map(Need::Input));
        needs.extend(output.external_names.keys().cloned().map(Need::ExternalName));
        needs.extend(output.service_ports.keys().cloned().map(Need::ServicePort));
        needs.extend(output.certificates.keys().cloned().map(Need::Certificate));
        needs.extend(output.listeners.keys().copied().map(Need::Listener));
        for (service, ports) in &output.plan.services {
            needs.push(Need::Backend(service.clone(), ports.iter().copied().collect()));
        }
        for (reference, _) in output.plan.references.iter().filter(|(_, is_usable)| **is_usable) {
            needs.push(Need::Usable(reference.clone()));
        }

        let mut problems = Vec::new();
        for (title, report) in &output.plan.reports {
            let title = Title::from(title.as_str());
            problems.extend(report.problems.iter().map(|(reason, message)| (title.clone(), *reason, message.clone())));
        }
        (Unit { sites: sites.into_iter().map(Arc::new).collect(), needs, problems, ..Unit::default() }, output)
    }
}

impl Cluster for Recorder<'_> {
    fn service(&self, namespace: &str, name: &str) -> Known<Arc<Service>> {
        self.inputs.borrow_mut().insert(Input::Service(namespace.to_owned(), name.to_owned()));
        self.cluster.service(namespace, name)
    }

    fn content(&self, reference: &Reference) -> Known<Arc<Content>> {
        self.inputs.borrow_mut().insert(Input::Content(reference.clone()));
        self.cluster.content(reference)
    }

    fn namespace_labels(&self, name: &str) -> Known<BTreeMap<String, String>> {
        self.inputs.borrow_mut().insert(Input::Namespace(name.to_owned()));
        self.cluster.namespace_labels(name)
    }
}
