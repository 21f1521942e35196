//! The objects that routing reads.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_api_types::k8s_openapi::api::core::v1::Service;

use crate::model::Certificate;
use crate::ownership::SHARE_ANNOTATION;

/// The API group of the Gateway API.
pub const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";

/// The kinds that are compiled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// An IngressClass.
    IngressClass,
    /// An Ingress.
    Ingress,
    /// A GatewayClass.
    GatewayClass,
    /// A Gateway.
    Gateway,
    /// An HTTPRoute.
    HttpRoute,
    /// A GRPCRoute.
    GrpcRoute,
    /// A TLSRoute.
    TlsRoute,
    /// A ReferenceGrant.
    ReferenceGrant,
    /// A BackendTLSPolicy.
    BackendTlsPolicy,
}

/// An object with its kind, which the items of a list can lack.
#[derive(Debug, Clone)]
pub struct Item {
    /// Its kind.
    pub kind: Kind,
    /// The object.
    pub value: Arc<Value>,
}

/// The result of [`Item::title`], which identifies an object.
pub(crate) type Title = Arc<str>;

/// What sites keep of their object. It sorts older objects first, and those that are not yet stored last.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin {
    is_new: bool,
    created: String,
    pub namespace: String,
    name: String,
    pub kind: Kind,
    pub title: Title,
    /// The value of [`SHARE_ANNOTATION`].
    pub shares: String,
}

/// Whether an object exists.
#[derive(Debug, Clone, PartialEq)]
pub enum Known<T> {
    /// It does.
    Found(T),
    /// It does not.
    Missing,
    /// It has not been read. That is not reported as a problem, and what needs it is closed.
    Unknown,
}

/// A Secret or a ConfigMap.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference {
    /// `secrets` or `configmaps`.
    pub resource: &'static str,
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

/// What a Secret or a ConfigMap holds.
#[derive(Clone, Default, PartialEq)]
pub struct Content {
    /// The object's UID.
    pub uid: String,
    /// Decoded.
    pub data: BTreeMap<String, String>,
    /// `tls.crt` and `tls.key` or, after an invalid change, the last valid pair.
    pub certificate: Option<Arc<Certificate>>,
    /// Why the present pair is not usable.
    pub certificate_error: Option<String>,
}

/// The objects that compiled ones refer to.
pub trait Cluster {
    /// Returns a Service.
    fn service(&self, namespace: &str, name: &str) -> Known<Arc<Service>>;
    /// Returns what a Secret or a ConfigMap holds.
    fn content(&self, reference: &Reference) -> Known<Arc<Content>>;
    /// Returns the labels of a namespace.
    fn namespace_labels(&self, name: &str) -> Known<BTreeMap<String, String>>;
}

impl Kind {
    /// All kinds.
    pub const ALL: [Kind; 9] = [
        Kind::IngressClass,
        Kind::Ingress,
        Kind::GatewayClass,
        Kind::Gateway,
        Kind::HttpRoute,
        Kind::GrpcRoute,
        Kind::TlsRoute,
        Kind::ReferenceGrant,
        Kind::BackendTlsPolicy,
    ];

    /// Returns the kind of an object that states it.
    pub fn of(object: &Value) -> Option<Kind> {
        let group = object.api_version().split_once('/').map(|(group, _)| group);
        Kind::ALL
            .into_iter()
            .find(|kind| kind.name() == object.kind() && group.is_none_or(|group| group == kind.group()))
    }

    /// Returns its name in the API.
    pub const fn name(self) -> &'static str {
        self.names().0
    }

    /// Returns its group and resource, such as `networking.k8s.io/ingresses`.
    pub const fn collection(self) -> &'static str {
        self.names().1
    }

    /// Returns its API group.
    pub fn group(self) -> &'static str {
        self.collection().split_once('/').unwrap_or_default().0
    }

    /// Returns its resource.
    pub fn plural(self) -> &'static str {
        self.collection().split_once('/').unwrap_or_default().1
    }

    /// The kinds whose objects are compiled one by one.
    pub(crate) const WITH_RULES: [Kind; 4] = [Kind::Ingress, Kind::HttpRoute, Kind::GrpcRoute, Kind::TlsRoute];

    pub(crate) fn title(self, namespace: &str, name: &str) -> String {
        [self.name(), " ", namespace, if namespace.is_empty() { "" } else { "/" }, name].concat()
    }

    pub(crate) fn is_route(self) -> bool {
        matches!(self, Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute)
    }

    const fn names(self) -> (&'static str, &'static str) {
        match self {
            Kind::IngressClass => ("IngressClass", "networking.k8s.io/ingressclasses"),
            Kind::Ingress => ("Ingress", "networking.k8s.io/ingresses"),
            Kind::GatewayClass => ("GatewayClass", "gateway.networking.k8s.io/gatewayclasses"),
            Kind::Gateway => ("Gateway", "gateway.networking.k8s.io/gateways"),
            Kind::HttpRoute => ("HTTPRoute", "gateway.networking.k8s.io/httproutes"),
            Kind::GrpcRoute => ("GRPCRoute", "gateway.networking.k8s.io/grpcroutes"),
            Kind::TlsRoute => ("TLSRoute", "gateway.networking.k8s.io/tlsroutes"),
            Kind::ReferenceGrant => ("ReferenceGrant", "gateway.networking.k8s.io/referencegrants"),
            Kind::BackendTlsPolicy => ("BackendTLSPolicy", "gateway.networking.k8s.io/backendtlspolicies"),
        }
    }
}

impl Item {
    /// Returns `None` for an object of another kind.
    pub fn of(object: &Value) -> Option<Item> {
        Some(Item { kind: Kind::of(object)?, value: Arc::new(object.clone()) })
    }

    /// Returns its kind, namespace and name, such as `Ingress shop/web`.
    pub fn title(&self) -> String {
        self.kind.title(self.value.namespace(), self.value.name())
    }

    pub(crate) fn origin(&self) -> Arc<Origin> {
        let created = self.value.meta_str("creationTimestamp");
        Arc::new(Origin {
            is_new: created.is_empty(),
            created: created.to_owned(),
            namespace: self.value.namespace().to_owned(),
            name: self.value.name().to_owned(),
            kind: self.kind,
            title: self.title().into(),
            shares: self.value.annotation(SHARE_ANNOTATION).unwrap_or_default().to_owned(),
        })
    }
}

impl Reference {
    pub(crate) fn secret(namespace: &str, name: &str) -> Reference {
        Reference { resource: "secrets", namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub(crate) fn kind(&self) -> &'static str {
        if self.resource == "secrets" { "Secret" } else { "ConfigMap" }
    }

    pub(crate) fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

impl Content {
    /// Reads an object of the resource `secrets` or `configmaps`. It does not check that the key fits the certificate.
    pub fn of(resource: &str, object: &Value) -> Content {
        let decode = |text: &str| match resource {
            "secrets" => {
                String::from_utf8_lossy(&base64::engine::general_purpose::STANDARD.decode(text).unwrap_or_default())
                    .into()
            }
            _ => text.to_owned(),
        };
        let entries = object["data"].as_object().into_iter().flat_map(|data| data.iter());
        let data: BTreeMap<String, String> = entries.map(|(key, value)| (key.clone(), decode(text(value)))).collect();
        let field = |name: &str| data.get(name).filter(|value| !value.is_empty()).cloned();
        let certificate =
            field("tls.crt").zip(field("tls.key")).map(|(chain, key)| Arc::new(Certificate { chain, key }));
        Content { uid: object.uid().to_owned(), data, certificate, certificate_error: None }
    }
}

impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.data.keys()).finish()
    }
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn port(value: &Value) -> Option<u16> {
    value.as_u64()?.try_into().ok()
}

/// Splits a list at its commas.
pub(crate) fn words(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|word| !word.is_empty())
}
