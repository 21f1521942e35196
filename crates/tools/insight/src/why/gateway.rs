//! Examines the Gateways and routes of the Gateway API.

use coracle_api_meta::{ObjectExt as _, Value};

use super::exam::{Exam, Fault, Reach};
use super::fields::{condition, listed, name, texts};
use super::generic::failed_condition;
use super::{Subject, built_in, certificate, ingress};
use crate::counted;

pub const GATEWAYS: &str = "gateways.gateway.networking.k8s.io";
pub const ROUTES: &[&str] = &[
    "httproutes.gateway.networking.k8s.io",
    "grpcroutes.gateway.networking.k8s.io",
    "tlsroutes.gateway.networking.k8s.io",
];

/// By the reason of a route's condition.
const REMEDIES: &[(&str, &str)] = &[
    ("notallowedbylisteners", "allow the route's namespace and kind in the listener's `allowedRoutes`"),
    ("nomatchinglistenerhostname", "give the route a host name that the listener's `hostname` covers"),
    ("nomatchingparent", "correct `sectionName` or `port` in `parentRefs`"),
    ("refnotpermitted", "create a ReferenceGrant in the namespace of what is referred to"),
];

fn with_remedy(fault: Fault) -> Fault {
    let remedy = super::fields::remedy_for(&fault.details.join(" "), REMEDIES);
    fault.remedies(remedy)
}

/// Whether a controller has written some conditions for the present version of the object.
fn is_current(object: &Value, conditions: &Value) -> bool {
    conditions
        .items()
        .iter()
        .any(|it| it.get("observedGeneration").is_none_or(|it| *it == object["metadata"]["generation"]))
}

pub fn gateway(exam: &mut Exam<'_>) {
    let gateway = exam.object;
    let status = &exam.object["status"];
    let addresses = listed(status["addresses"].items().iter().map(|address| address.str_at(&["value"])));
    exam.state(format!("has {} at {addresses}", counted(gateway["spec"]["listeners"].items().len(), "listener")));
    exam.checked("its class, and its own conditions and those of its listeners");
    let class =
        exam.neighbor("gatewayclasses.gateway.networking.k8s.io", gateway.str_at(&["spec", "gatewayClassName"]));
    if condition(gateway, "Accepted", "True").is_none() {
        let fault = failed_condition(&status["conditions"]).unwrap_or_else(|| Fault::new("is served by no controller"));
        exam.link(&class, "class");
        return exam.fault(fault.because(class));
    }
    for listener in gateway["spec"]["listeners"].items() {
        let before = exam.result.faults.len();
        for reference in
            listener["tls"]["certificateRefs"].items().iter().filter(|it| matches!(it.kind(), "" | "Secret"))
        {
            // Of several certificates, one need cover the host.
            let is_only = listener["tls"]["certificateRefs"].items().len() == 1;
            let host = Some(listener.str_at(&["hostname"])).filter(|host| is_only && !host.starts_with('*'));
            let namespace = reference["namespace"].as_str().unwrap_or(exam.namespace());
            certificate::serves(exam, namespace, name(reference), host.as_slice());
        }
        let reported = status["listeners"].items().iter().find(|it| it["name"] == listener["name"]);
        if let Some(fault) =
            reported.and_then(|it| failed_condition(&it["conditions"])).filter(|_| exam.result.faults.len() == before)
        {
            exam.fault(with_remedy(Fault {
                summary: format!("has the listener {}, which {}", name(listener), fault.summary),
                ..fault
            }));
        }
        let reach = Reach::Port(listener["port"].as_i64().unwrap_or_default());
        exam.result.faults.iter_mut().skip(before).for_each(|fault| fault.reach = reach);
    }
    if exam.result.faults.is_empty() {
        exam.result.faults.extend(failed_condition(&status["conditions"]));
    }
    if !is_current(gateway, &status["conditions"]) {
        exam.fault(Fault::new("has a change that its controller has not seen yet"));
    }
}

pub fn route(exam: &mut Exam<'_>) {
    let route = exam.object;
    let spec = &exam.object["spec"];
    let hosts = texts(&spec["hostnames"]).next().unwrap_or_default();
    let reports = route["status"]["parents"].items();
    let is_built_in = reports.iter().any(|it| it["controllerName"] == coracle_plan_routes::class::GATEWAY_CONTROLLER);
    exam.state(format!("is attached to {}", listed(spec["parentRefs"].items().iter().map(name))));
    exam.checked("its Gateways accept it");
    if spec["parentRefs"].items().is_empty() {
        exam.fault(Fault::new("is attached to no Gateway").remedy("name one in `parentRefs`"));
    }
    let mut is_resolved = true;
    for rule in spec["rules"].items() {
        let label = format!("{hosts}{}", rule["matches"][0]["path"]["value"].as_str().unwrap_or("/"));
        for backend in
            rule["backendRefs"].items().iter().filter(|it| matches!(it.kind(), "" | "Service") && it["weight"] != 0)
        {
            let service =
                exam.view.subject("services", backend["namespace"].as_str().unwrap_or(exam.namespace()), name(backend));
            let has_port =
                |found: &Value| found["spec"]["ports"].items().iter().any(|it| it["port"] == backend["port"]);
            is_resolved &= exam.view.get(&service).map_or(true, |found| found.is_some_and(has_port));
            ingress::follow(exam, &label, service, &backend["port"], is_built_in);
        }
        if ["backendRefs", "filters"].iter().all(|field| rule[*field].items().is_empty()) {
            exam.fault(Fault::new(format!("has no backend for {label}")).remedy("add `backendRefs` to that rule"));
        }
    }
    let backends = std::mem::take(&mut exam.result.faults);
    for reference in spec["parentRefs"].items() {
        let resource = if matches!(reference.kind(), "" | "Gateway") { GATEWAYS } else { reference.kind() };
        let parent =
            exam.view.subject(resource, reference["namespace"].as_str().unwrap_or(exam.namespace()), name(reference));
        attachment(exam, reference, parent, is_resolved);
    }
    let is_accepted = exam.result.faults.iter().all(|fault| fault.is_conditional);
    exam.result.faults.extend(backends);
    if is_built_in && is_accepted {
        built_in::check(exam);
    }
    exam.skipped("DNS for the host names, and what the application answers".to_owned());
}

/// Checks what a parent says about the route. Unless `is_resolved`, a missing backend has been reported already.
fn attachment(exam: &mut Exam<'_>, reference: &Value, parent: Subject, is_resolved: bool) {
    let route = exam.object;
    let object = parent.seen_from(exam.namespace());
    let is_same = |it: &&Value| {
        ["name", "namespace", "sectionName", "port"]
            .iter()
            .all(|field| reference.get(*field).is_none_or(|own| it["parentRef"][*field] == *own))
    };
    let report = route["status"]["parents"].items().iter().find(is_same);
    let found = exam.view.get(&parent);
    match found {
        Ok(_) => exam.link(&parent, reference.str_at(&["sectionName"])),
        Err(reason) => exam.skipped(format!("{object}: {reason}")),
    }
    let Some(report) = report.filter(|it| is_current(route, &it["conditions"]) && !matches!(found, Ok(None))) else {
        return exam.fault(Fault::new(format!("is not attached to {object} (`parentRefs`)")).because(parent));
    };
    let conditions = report["conditions"].items().iter().filter(|it| is_resolved || it["type"] != "ResolvedRefs");
    if let Some(fault) = failed_condition(&conditions.cloned().collect()) {
        let is_refused = fault.summary.ends_with("Accepted");
        let summary = if is_refused { format!("{} by {object}", fault.summary) } else { fault.summary.clone() };
        return exam.fault(with_remedy(Fault { summary, towards: is_refused.then_some(parent), ..fault }));
    }
    let Ok(Some(gateway)) = found else { return };
    let listener = gateway["spec"]["listeners"].items().iter().find(|it| it["name"] == reference["sectionName"]);
    let port = listener.map_or(&reference["port"], |listener| &listener["port"]).as_i64();
    exam.fault(
        Fault::new(format!("is attached to {object}")).if_broken(parent, port.map_or(Reach::Traffic, Reach::Port)),
    );
}
