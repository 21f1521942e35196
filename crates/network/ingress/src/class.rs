//! Which Ingresses belong to this controller.

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::networking::v1::{
    Ingress, IngressClass, IngressLoadBalancerIngress, IngressTLS,
};

pub(crate) const NAME: &str = "coracle";
pub(crate) const CONTROLLER: &str = "coracle.local/ingress";
pub(crate) const DEFAULT_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
const LEGACY_ANNOTATION: &str = "kubernetes.io/ingress.class";

pub(crate) fn is_built_in(class: &IngressClass) -> bool {
    class.spec.as_ref().and_then(|spec| spec.controller.as_deref()) == Some(CONTROLLER)
}

fn class_name(ingress: &Ingress) -> Option<&str> {
    let field = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_deref());
    ingress.annotation(LEGACY_ANNOTATION).or(field)
}

/// Returns the Ingresses to serve, oldest first, given the IngressClass named [`NAME`].
pub(crate) fn select(class: Option<&IngressClass>, mut ingresses: Vec<Arc<Ingress>>) -> Vec<Arc<Ingress>> {
    let Some(class) = class.filter(|class| is_built_in(class)) else { return Vec::new() };
    let is_default = class.annotation(DEFAULT_ANNOTATION) == Some("true");
    ingresses.retain(|ingress| class_name(ingress).map_or(is_default, |name| name == NAME));
    ingresses.sort_by_key(|ingress| ingress.metadata.creation_timestamp.as_ref().map(|time| time.0));
    ingresses
}

/// Returns whether a new class can be the default without taking Ingresses from another controller.
pub(crate) fn may_be_default(classes: &[IngressClass], ingresses: &[Ingress]) -> bool {
    let is_served = |ingress: &Ingress| class_name(ingress).is_none() && !status_addresses(ingress).is_empty();
    classes.is_empty() && !ingresses.iter().any(is_served)
}

pub(crate) fn status_addresses(ingress: &Ingress) -> &[IngressLoadBalancerIngress] {
    ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref()).unwrap_or_default()
}

pub(crate) fn tls_entries(ingress: &Ingress) -> &[IngressTLS] {
    ingress.spec.as_ref().and_then(|spec| spec.tls.as_deref()).unwrap_or_default()
}

pub(crate) fn secret_names(ingress: &Ingress) -> impl Iterator<Item = &str> {
    tls_entries(ingress).iter().filter_map(|tls| tls.secret_name.as_deref()).filter(|name| !name.is_empty())
}
