//! Tells what is wrong with one object, from those that the caller can read.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_json::json;

use crate::access::{self, Read};
use crate::class::{self, Classes};
use crate::compile::Plan;
use crate::compiler::Compiler;
use crate::objects::{Cluster, Content, Item, Kind, Known, Reference, text};
use crate::ownership::Ledger;

/// How many regular expressions of one object are checked.
const CHECKS_MAX: usize = 200;
/// How many Services are read for the warnings of one object.
const SERVICES_MAX: usize = 8;
/// The problems that depend on objects which are not read for warnings, or may be created next.
const NOT_WARNED: [&str; 6] = [
    "Conflict",
    "InvalidCertificateRef",
    "NoMatchingListenerHostname",
    "NoMatchingParent",
    "NotAllowedByListeners",
    "RefNotPermitted",
];

/// What is wrong with an object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// Whether it belongs to this controller.
    pub served: bool,
    /// Reasons and messages, as in its Events.
    pub problems: Vec<(&'static str, String)>,
    /// The namespace, name and port of its Services. The port is `None` if it was not found.
    pub backends: Vec<(String, String, Option<u16>)>,
}

/// Diagnoses an Ingress, a Gateway, a route or a class. `others` are any objects that state their kind. A Service, Secret,
/// ConfigMap or Namespace that is not among them counts as missing only if `is_listed(kind, namespace)`. Without
/// IngressClasses, the built-in classes are assumed.
pub fn diagnose(subject: &Value, others: &[Value], is_listed: &dyn Fn(&str, &str) -> bool) -> Diagnosis {
    let Some(item) = Item::of(subject) else { return Diagnosis::default() };
    let mut items = Vec::from_iter(others.iter().filter_map(Item::of));
    let assumed = [
        (Kind::IngressClass, json!({"controller": class::CONTROLLER})),
        (Kind::GatewayClass, json!({"controllerName": class::GATEWAY_CONTROLLER})),
    ];
    for (kind, spec) in assumed {
        if !is_listed(kind.name(), "") && !items.iter().any(|item| item.kind == kind) {
            items.push(Item { kind, value: Arc::new(json!({"metadata": {"name": class::NAME}, "spec": spec})) });
        }
    }
    let cluster = Listed { objects: others, is_listed };
    let (rivals, context): (Vec<Item>, Vec<Item>) =
        items.into_iter().partition(|item| item.kind == Kind::Ingress || item.kind.is_route());
    let mut compiler = Compiler::default();
    let alone = compile_alone(&mut compiler, &item, context.clone(), &cluster);
    let ledger = match cluster.find("ConfigMap", Ledger::NAMESPACE, Ledger::NAME) {
        Known::Found(config_map) => Some(Ledger::of(config_map)),
        _ => None,
    };
    let mut plan = compiler.compile(&with(&item, [context.clone(), rivals].concat()), ledger.as_ref(), &cluster);
    let mut backends = Vec::new();
    for ((namespace, name), ports) in alone.services {
        let ports = ports.iter().map(|port| Some(*port)).chain(ports.is_empty().then_some(None));
        backends.extend(ports.map(|port| (namespace.clone(), name.clone(), port)));
    }
    let is_attached = alone.statuses.iter().any(|status| status.item.title() == item.title() && status.has_parents());
    Diagnosis {
        served: is_attached || Classes::new(&with(&item, context)).serves(&item),
        problems: plan.reports.remove(&item.title()).map(|report| report.problems).unwrap_or_default(),
        backends,
    }
}

/// Returns the API's warnings for whoever writes an object.
pub fn warnings(subject: &Value, read: Read<'_>) -> Vec<String> {
    let Some(item) = Item::of(subject) else { return Vec::new() };
    let mut context = access::classes(read);
    let cluster = Foreign { subject: &item, read, services: RefCell::default() };
    if item.kind.is_route() {
        context.extend(access::items(read, Kind::Gateway, ""));
    }
    let mut compiler = Compiler::default();
    let mut plan = compile_alone(&mut compiler, &item, context.clone(), &cluster);
    let ledger = (plan.ledger != Ledger::default()).then(|| read("configmaps", Ledger::NAMESPACE, Ledger::NAME).pop());
    let config_map = ledger.flatten().unwrap_or_default();
    let rivals = plan.ledger.rivals(&config_map, subject.namespace());
    if !rivals.is_empty() {
        if !item.kind.is_route() {
            context.extend(access::items(read, Kind::Gateway, ""));
        }
        for kind in Kind::WITH_RULES {
            context.extend(rivals.iter().flat_map(|namespace| access::items(read, kind, namespace)));
        }
        plan = compiler.compile(&with(&item, context), Some(&Ledger::of(&config_map)), &cluster);
    }
    let problems = plan.reports.remove(&item.title()).map(|report| report.problems).unwrap_or_default();
    problems.into_iter().filter(|(reason, _)| !NOT_WARNED.contains(reason)).map(|(_, message)| message).collect()
}

/// Compiles without other Ingresses and routes. Later compilations check no further regular expressions.
fn compile_alone(compiler: &mut Compiler, item: &Item, context: Vec<Item>, cluster: &dyn Cluster) -> Plan {
    compiler.patterns.checks_left = Some(CHECKS_MAX);
    let plan = compiler.compile(&with(item, context), Some(&Ledger::default()), cluster);
    compiler.patterns.checks_left = Some(0);
    plan
}

/// Replaces the stored version of an object.
fn with(item: &Item, mut items: Vec<Item>) -> Vec<Item> {
    items.retain(|other| other.kind != item.kind || other.value.object_key() != item.value.object_key());
    items.push(item.clone());
    items
}

/// Knows only the Services of other namespaces that an Ingress names. Those of its own may be created next.
struct Foreign<'a> {
    subject: &'a Item,
    read: Read<'a>,
    services: RefCell<BTreeMap<(String, String), Known<Arc<Service>>>>,
}

impl Cluster for Foreign<'_> {
    fn service(&self, namespace: &str, name: &str) -> Known<Arc<Service>> {
        let mut services = self.services.borrow_mut();
        let key = (namespace.to_owned(), name.to_owned());
        // An empty name would select all Services.
        let is_foreign = namespace != self.subject.value.namespace() && !name.is_empty();
        if self.subject.kind == Kind::Ingress && is_foreign && services.len() < SERVICES_MAX {
            let read = || coracle_api_types::Object::from_value(&(self.read)("services", namespace, name).pop()?).ok();
            services.entry(key.clone()).or_insert_with(|| read().map(Arc::new).map_or(Known::Missing, Known::Found));
        }
        services.get(&key).cloned().unwrap_or(Known::Unknown)
    }

    fn content(&self, _: &Reference) -> Known<Arc<Content>> {
        Known::Unknown
    }

    fn namespace_labels(&self, _: &str) -> Known<BTreeMap<String, String>> {
        Known::Unknown
    }
}

/// A cluster of which some objects were read.
pub(crate) struct Listed<'a> {
    pub objects: &'a [Value],
    pub is_listed: &'a dyn Fn(&str, &str) -> bool,
}

impl Listed<'_> {
    fn find(&self, kind: &str, namespace: &str, name: &str) -> Known<&Value> {
        match self
            .objects
            .iter()
            .find(|object| (object.kind(), object.namespace(), object.name()) == (kind, namespace, name))
        {
            Some(object) => Known::Found(object),
            None if (self.is_listed)(kind, namespace) => Known::Missing,
            None => Known::Unknown,
        }
    }

    fn read<T>(&self, [kind, namespace, name]: [&str; 3], convert: impl FnOnce(&Value) -> Option<T>) -> Known<T> {
        match self.find(kind, namespace, name) {
            Known::Found(object) => convert(object).map_or(Known::Unknown, Known::Found),
            Known::Missing => Known::Missing,
            Known::Unknown => Known::Unknown,
        }
    }
}

impl Cluster for Listed<'_> {
    fn service(&self, namespace: &str, name: &str) -> Known<Arc<Service>> {
        self.read(["Service", namespace, name], |object| {
            coracle_api_types::Object::from_value(object).ok().map(Arc::new)
        })
    }

    fn content(&self, reference: &Reference) -> Known<Arc<Content>> {
        let key = [reference.kind(), &reference.namespace, &reference.name];
        self.read(key, |object| Some(Arc::new(Content::of(reference.resource, object))))
    }

    fn namespace_labels(&self, name: &str) -> Known<BTreeMap<String, String>> {
        self.read(["Namespace", "", name], |object| {
            let labels = object.labels().into_iter().flat_map(|labels| labels.iter());
            Some(labels.map(|(key, value)| (key.clone(), text(value).to_owned())).collect())
        })
    }
}
