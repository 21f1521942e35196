//! Which objects belong to this controller, and what an administrator set on its classes.

use std::collections::BTreeMap;

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_well_known::names;

use crate::model::Settings;
use crate::objects::{Item, Kind, Reference, text, words};
use crate::route::Range;

/// The name of the built-in IngressClass and GatewayClass. Without that IngressClass nothing is served.
pub const NAME: &str = "coracle";
/// The controller of our IngressClasses.
pub const CONTROLLER: &str = names::INGRESS_CONTROLLER;
/// The controller of our GatewayClasses.
pub const GATEWAY_CONTROLLER: &str = names::GATEWAY_CONTROLLER;
/// Marks the default IngressClass.
pub const DEFAULT_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
/// Marks the built-in class while another class is the default in its place.
pub const YIELDED_ANNOTATION: &str = names::YIELDED_DEFAULT;

/// Source: `NewDefault` in ingress-nginx's `controller/config`.
const NGINX_HSTS: &str = "max-age=31536000; includeSubDomains";
const NGINX_BODY_BYTES_MAX: u64 = 1 << 20;

const LEGACY_ANNOTATION: &str = "kubernetes.io/ingress.class";
pub(crate) const EXTRA_PORTS: &str = names::EXTRA_PORTS;
/// NodeRestriction keeps a node from setting the labels of these domains on itself.
const LABEL_DOMAINS: [&str; 2] = ["node-restriction.kubernetes.io/", "node-role.kubernetes.io/"];

/// The classes of this controller.
#[derive(Debug, Default)]
pub struct Classes<'a> {
    built_in: Option<&'a Value>,
    ingress: Vec<&'a Value>,
    gateway: Vec<&'a Value>,
}

/// What the Ingresses of a class get unless they say otherwise.
#[derive(Debug, Default)]
pub(crate) struct Defaults {
    pub is_nginx: bool,
    pub ssl_redirect: bool,
    pub hsts: Option<String>,
    pub body_bytes_max: Option<u64>,
}

/// The annotations of the built-in IngressClass.
#[derive(Debug, Default)]
pub(crate) struct Administration<'a> {
    pub settings: Settings,
    /// Hosts, each with a namespace that may use it. Either can be `*`.
    pub shared_hosts: Vec<(&'a str, &'a str)>,
}

impl<'a> Classes<'a> {
    /// Picks our classes from any objects.
    pub fn new(items: &'a [Item]) -> Self {
        let ours = |kind: Kind, field: &str, controller: &str| -> Vec<&'a Value> {
            let classes = items.iter().filter(|item| item.kind == kind).map(|item| &*item.value);
            classes.filter(|class| text(&class["spec"][field]) == controller).collect()
        };
        let ingress = ours(Kind::IngressClass, "controller", CONTROLLER);
        match ingress.iter().copied().find(|class| class.name() == NAME) {
            None => Self::default(),
            built_in => {
                Self { built_in, ingress, gateway: ours(Kind::GatewayClass, "controllerName", GATEWAY_CONTROLLER) }
            }
        }
    }

    /// Returns whether the controller is turned on.
    pub fn is_enabled(&self) -> bool {
        self.built_in.is_some()
    }

    /// Returns whether this is an Ingress, a Gateway or a class of this controller.
    pub fn serves(&self, item: &Item) -> bool {
        let has = |classes: &[&Value], name: &str| classes.iter().any(|class| class.name() == name);
        match item.kind {
            Kind::Ingress => self.of_ingress(&item.value).is_some(),
            Kind::IngressClass => has(&self.ingress, item.value.name()),
            Kind::Gateway => has(&self.gateway, text(&item.value["spec"]["gatewayClassName"])),
            Kind::GatewayClass => has(&self.gateway, item.value.name()),
            _ => false,
        }
    }

    /// Returns whether only nodes with a label serve.
    pub fn selects_nodes(&self) -> bool {
        self.built_in.is_some_and(|class| class.annotation(names::NODE_LABEL).is_some())
    }

    /// Returns whether a node serves, given its labels. With a label that a node could give itself, none does.
    pub fn is_served_by<'l>(&self, label: impl Fn(&str) -> Option<&'l str>) -> bool {
        let Some(class) = self.built_in else { return false };
        let Some(wanted) = class.annotation(names::NODE_LABEL) else { return true };
        let (key, value) = wanted.split_once('=').map_or((wanted, None), |(key, value)| (key, Some(value)));
        is_restricted(key) && label(key).is_some_and(|found| value.is_none_or(|value| value == found))
    }

    pub(crate) fn defaults(&self, ingress: &Value) -> Defaults {
        let Some(class) = self.of_ingress(ingress) else { return Defaults::default() };
        let is_nginx = class.annotation(names::SEMANTICS).and_then(means_nginx).unwrap_or(class.name() == "nginx");
        let hsts = class.annotation(names::HSTS).filter(|value| is_hsts(value)).or(is_nginx.then_some(NGINX_HSTS));
        Defaults {
            is_nginx,
            ssl_redirect: class.annotation(names::SSL_REDIRECT).and_then(|it| it.parse().ok()).unwrap_or(is_nginx),
            hsts: hsts.filter(|value| *value != "false").map(str::to_owned),
            body_bytes_max: class
                .annotation(names::MAX_BODY_BYTES)
                .and_then(positive)
                .or(is_nginx.then_some(NGINX_BODY_BYTES_MAX)),
        }
    }

    pub(crate) fn gateway_class(&self, name: &str) -> Option<&'a Value> {
        self.gateway.iter().copied().find(|class| class.name() == name)
    }

    fn of_ingress(&self, ingress: &Value) -> Option<&'a Value> {
        let name = class_name(ingress);
        self.ingress.iter().copied().find(|class| name.map_or_else(|| is_default(class), |name| name == class.name()))
    }
}

/// Returns the version in which to use a CRD of the Gateway API, once that is established.
pub fn served_version(definition: &Value) -> Option<&'static str> {
    let mut conditions = definition["status"]["conditions"].items().iter();
    conditions.find(|condition| condition["type"] == "Established" && condition["status"] == "True")?;

    // These have the fields of `v1`.
    ["v1", "v1beta1"].into_iter().find(|name| {
        let mut versions = definition["spec"]["versions"].items().iter();
        versions.any(|version| version["name"] == *name && version["served"].as_bool() == Some(true))
    })
}

/// Returns whether a new class can be the default without taking Ingresses from another controller.
pub fn may_be_default(classes: &[Value], ingresses: &[Value]) -> bool {
    let is_served = |ingress: &Value| {
        class_name(ingress).is_none() && !ingress["status"]["loadBalancer"]["ingress"].items().is_empty()
    };
    classes.is_empty() && !ingresses.iter().any(is_served)
}

/// Returns whether the built-in class must now become the default, or stop being it. It yields to another default, and
/// comes back when that is gone.
pub fn default_change(items: &[Item]) -> Option<bool> {
    let ours = Classes::new(items).built_in?;
    let is_rival =
        |item: &Item| item.kind == Kind::IngressClass && item.value.name() != NAME && is_default(&item.value);
    match items.iter().any(is_rival) {
        true => is_default(ours).then_some(false),
        false => ours.annotation(YIELDED_ANNOTATION).map(|_| true),
    }
}

pub(crate) fn default_certificate(class: &Value) -> Option<Reference> {
    let (namespace, name) =
        class.annotation(names::DEFAULT_CERTIFICATE).filter(|_| class.name() == NAME)?.split_once('/')?;
    (!namespace.is_empty() && !name.is_empty()).then(|| Reference::secret(namespace, name))
}

/// Reads the annotations of one of our IngressClasses, and describes those that have no effect.
pub(crate) fn administration(class: &Value) -> (Administration<'_>, Vec<String>) {
    let mut read = Administration::default();
    let mut problems = Vec::new();
    let annotations = class.annotations().into_iter().flat_map(|all| all.iter());
    let ours: BTreeMap<&str, &str> = annotations.map(|(name, value)| (name.as_str(), text(value))).collect();
    for (name, value) in ours.into_iter().filter(|(name, _)| name.starts_with(names::PREFIX)) {
        let ranges = || words(value).map(|word| word.parse::<Range>().ok()).collect::<Option<Vec<_>>>();
        let (valid, form) = match name {
            names::SSL_REDIRECT => (matches!(value, "true" | "false"), "must be true or false"),
            names::SEMANTICS => (means_nginx(value).is_some(), "must be ingress-nginx or coracle"),
            names::HSTS => (is_hsts(value), "must be false, or start with max-age="),
            names::MAX_BODY_BYTES => (positive(value).is_some(), "must be a positive number"),
            _ if class.name() != NAME => (false, "has an effect only on the IngressClass coracle"),
            YIELDED_ANNOTATION => continue,
            names::DEFAULT_CERTIFICATE => (default_certificate(class).is_some(), "must be NAMESPACE/NAME"),
            names::NODE_LABEL => (
                is_restricted(value),
                "must start with node-restriction.kubernetes.io/ or node-role.kubernetes.io/; until then no node serves",
            ),
            names::TRUSTED_PROXIES => (set(&mut read.settings.trusted_proxies, ranges()), "must list CIDR ranges"),
            names::PROXY_PROTOCOL => (set(&mut read.settings.proxy_protocol, ranges()), "must list CIDR ranges"),
            EXTRA_PORTS => {
                let ports = words(value).map(|word| word.parse().ok()).collect();
                (set(&mut read.settings.extra_ports, ports), "must list port numbers")
            }
            names::SHARED_HOSTS => {
                let pairs =
                    words(value).map(|word| word.split_once('=').filter(|(host, _)| !host.is_empty())).collect();
                (set(&mut read.shared_hosts, pairs), "must list pairs HOST=NAMESPACE")
            }
            _ => (false, "is unknown and has no effect"),
        };
        if !valid {
            problems.push(format!("{name} {form}"));
        }
    }
    if !class["spec"]["parameters"].is_null() {
        problems.push("spec.parameters has no effect".to_owned());
    }
    (read, problems)
}

fn means_nginx(semantics: &str) -> Option<bool> {
    matches!(semantics, "ingress-nginx" | "coracle").then_some(semantics != "coracle")
}

fn is_hsts(value: &str) -> bool {
    value == "false" || (value.starts_with("max-age=") && crate::header::value(value).is_some())
}

fn positive(value: &str) -> Option<u64> {
    value.parse().ok().filter(|number| *number > 0)
}

fn set<T>(field: &mut T, value: Option<T>) -> bool {
    value.map(|value| *field = value).is_some()
}

fn is_restricted(label: &str) -> bool {
    LABEL_DOMAINS.iter().any(|domain| label.starts_with(domain))
}

fn is_default(class: &Value) -> bool {
    class.annotation(DEFAULT_ANNOTATION) == Some("true")
}

fn class_name(ingress: &Value) -> Option<&str> {
    ingress.annotation(LEGACY_ANNOTATION).or(ingress["spec"]["ingressClassName"].as_str())
}
