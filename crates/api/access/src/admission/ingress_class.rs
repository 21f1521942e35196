//! DefaultIngressClass: sets the default class on new Ingresses. Source:
//! `plugin/pkg/admission/network/defaultingressclass`.

use coracle_api_meta::Value;

use super::storage::newest;
use super::{Lookup, Request, set};
use coracle_api_meta::object::ObjectExt;

const DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

pub(super) fn mutate(request: &Request<'_>, ingress: &mut Value, lookup: &dyn Lookup) {
    let has_class = ingress.at(&["spec", "ingressClassName"]).is_some_and(|name| !name.is_null());
    if !request.is_create("networking.k8s.io", "ingresses")
        || has_class
        || ingress.annotation(CLASS_ANNOTATION).is_some()
    {
        return;
    }
    let mut classes = lookup.list("networking.k8s.io", "ingressclasses", "");
    classes.retain(|class| class.annotation(DEFAULT) == Some("true"));
    if let (Some(class), Some(spec)) = (newest(classes), ingress.get_mut("spec")) {
        set(spec, "ingressClassName", class.name());
    }
}
