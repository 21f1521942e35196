//! Reads BackendTLSPolicies.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api_keys::BACKEND_TLS_POLICY;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;
use foldhash::HashMap;

use super::keys::{protective_option, unsupported_field};
use super::listener::authorities;
use super::status::{Condition, Fault, Status, Verdict};
use crate::compile::{Context, Plan};
use crate::objects::{GATEWAY_GROUP, Item, Known, text};
use crate::route::{BackendTls, Trust};

#[derive(Clone, Default)]
pub(super) struct Policies {
    all: Vec<Policy>,
    /// The port names and positions of the policies for each namespace and Service, oldest first.
    by_service: HashMap<(String, String), Vec<(String, usize)>>,
}

#[derive(Clone)]
struct Policy {
    item: Item,
    /// `None` if it is not usable.
    tls: Option<Arc<BackendTls>>,
    refused: Option<Fault>,
    unresolved: Option<Fault>,
    /// The namespaces and names of the Gateways whose routes use its Services.
    ancestors: BTreeSet<(String, String)>,
}

impl Policies {
    /// Takes the policies oldest first.
    pub fn add(&mut self, context: &mut Context<'_>, item: &Item) {
        let namespace = item.value.namespace();
        let spec = &item.value["spec"];
        // A policy without `tls` closes the backends of its targets.
        let mut policy = context.within_budget(item, |context| Policy::read(context, item)).unwrap_or_else(|| {
            let refused = Some(("Invalid", "the policy is set aside".to_owned()));
            Policy { item: item.clone(), tls: None, refused, unresolved: None, ancestors: BTreeSet::new() }
        });
        for target in spec["targetRefs"].items() {
            let name = text(&target["name"]);
            let port = text(&target["sectionName"]);
            if (text(&target["group"]), text(&target["kind"])) != ("", "Service") {
                policy.refused = Some(("Invalid", "only Services can be targets".to_owned()));
                continue;
            }
            let rivals = self.by_service.entry((namespace.to_owned(), name.to_owned())).or_default();
            if rivals.iter().any(|(other, position)| other == port && *position != self.all.len()) {
                policy.refused = Some(("Conflicted", format!("an older policy has the Service {name}")));
            }
            rivals.push((port.to_owned(), self.all.len()));
            if let Known::Found(service) = context.cluster.service(namespace, name) {
                let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
                if !port.is_empty() && !ports.any(|own| own.name.as_deref() == Some(port)) {
                    policy.refused = Some(("TargetNotFound", format!("Service {name} has no port {port}")));
                }
            }
        }
        if let Some((_, message)) =
            unsupported_field(&BACKEND_TLS_POLICY, spec).or_else(|| protective_option(&spec["options"]))
        {
            policy.tls = None;
            policy.refused = Some(("Invalid", message));
        } else if spec["options"].as_object().is_some_and(|options| !options.is_empty()) {
            context.report(item, "NoEffect", "spec.options has no effect");
        }
        self.all.push(policy);
    }

    /// Returns the TLS of a Service's port, if a policy asks for any. It is `None` if that policy is not usable.
    pub fn of_port(&self, namespace: &str, service: &str, port: &str) -> Option<Option<Arc<BackendTls>>> {
        let policies = self.by_service.get(&(namespace.to_owned(), service.to_owned()))?;
        let (_, position) = [port, ""].iter().find_map(|port| policies.iter().find(|(own, _)| own == port))?;
        Some(self.all[*position].tls.clone())
    }

    pub fn add_ancestor(&mut self, service: &(String, String), gateway: &(String, String)) {
        for (_, position) in self.by_service.get(service).into_iter().flatten() {
            self.all[*position].ancestors.insert(gateway.clone());
        }
    }

    pub fn finish(self, plan: &mut Plan) {
        for Policy { item, refused, unresolved, ancestors, .. } in self.all {
            let conditions = vec![
                Condition::unless("Accepted", refused.as_ref()),
                Condition::unless("ResolvedRefs", unresolved.as_ref()),
            ];
            if let Some((reason, message)) = unresolved.or(refused).filter(|_| !ancestors.is_empty()) {
                plan.report(&item, reason, &message);
            }
            let entry = |(namespace, name): (String, String)| {
                (
                    json!({"group": GATEWAY_GROUP, "kind": "Gateway", "namespace": namespace, "name": name}),
                    conditions.clone(),
                )
            };
            let verdict = Verdict::Parents(ancestors.into_iter().map(entry).collect());
            plan.statuses.push(Status { item, verdict });
        }
    }
}

impl Policy {
    fn read(context: &mut Context<'_>, item: &Item) -> Self {
        let validation = &item.value["spec"]["validation"];
        let (ca, unresolved) = authorities(context, item, &validation["caCertificateRefs"], "InvalidKind");
        let ca_bytes = ca.len();
        let (trust, refused) = match validation["wellKnownCACertificates"].as_str() {
            Some("System") => (Some(Trust::System), None),
            Some(other) => (None, Some(("Invalid", format!("the authorities {other} are not known")))),
            None if ca.is_empty() => (None, unresolved.clone().map(|(_, message)| ("NoValidCACertificate", message))),
            None => (unresolved.is_none().then_some(Trust::Authorities(ca)), None),
        };
        // Each of many small policies can hold a copy of large authorities.
        let trust = trust.filter(|_| context.charge(item, ca_bytes));
        let name = |entry: &Value| entry["hostname"].as_str().unwrap_or_else(|| text(&entry["uri"])).to_owned();
        let tls = trust.map(|trust| BackendTls {
            server_name: Some(text(&validation["hostname"]).to_owned()),
            trust,
            subject_alt_names: validation["subjectAltNames"].items().iter().map(name).collect(),
            ..BackendTls::default()
        });
        Policy { item: item.clone(), tls: tls.map(Arc::new), refused, unresolved, ancestors: BTreeSet::new() }
    }
}
