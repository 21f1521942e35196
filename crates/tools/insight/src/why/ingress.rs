//! Examines an Ingress: its class, its certificates and its backends. Routes share the last step.

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_plan_routes::class::{DEFAULT_ANNOTATION, NAME};

use super::exam::{Exam, Fault, RECENT_SECONDS, Reach, unlisted};
use super::fields::{listed, name, plain, protocol, texts};
use super::similar::nearest;
use super::{Subject, backend_tls, built_in, certificate, policy, service, shared};
use crate::counted;

const CLASSES: &str = "ingressclasses.networking.k8s.io";

/// Returns the backends of an Ingress, each with the host and path that lead to it.
pub fn backends(ingress: &Value) -> Vec<(String, &Value)> {
    let mut found = Vec::new();
    for rule in ingress["spec"]["rules"].items() {
        let route = |path: &Value| format!("{}{}", rule.str_at(&["host"]), path["path"].as_str().unwrap_or("/"));
        found.extend(rule["http"]["paths"].items().iter().map(|path| (route(path), &path["backend"])));
    }
    found.extend(ingress["spec"].get("defaultBackend").map(|backend| ("other requests".to_owned(), backend)));
    found
}

pub fn examine(exam: &mut Exam<'_>) {
    let ingress = exam.object;
    let backends = backends(exam.object);
    let addresses = ingress["status"]["loadBalancer"]["ingress"].items().iter();
    let addresses: Vec<&str> = addresses.filter_map(|it| it["ip"].as_str().or(it["hostname"].as_str())).collect();
    exam.state(format!("serves {} at {}", counted(backends.len(), "route"), listed(&addresses)));
    let is_built_in = class(exam, !addresses.is_empty());
    for (route, backend) in &backends {
        let Some(reference) = backend.get("service") else {
            exam.unknown(format!("the backend of {route}, which is no Service"));
            continue;
        };
        let port = reference["port"].get("number").unwrap_or(&reference["port"]["name"]);
        let service = exam.neighbor("services", name(reference));
        follow(exam, route, service, port, is_built_in);
    }
    if backends.is_empty() {
        exam.fault(Fault::new("has no backend").remedy("put `http` into the same list item as `host`, without a `-`"));
    }
    // A `-` too many makes one rule of the host and another of its paths.
    for rule in ingress["spec"]["rules"].items().iter().filter(|rule| rule.get("http").is_none()) {
        if !backends.is_empty() && ingress["spec"].get("defaultBackend").is_none() {
            let fault = Fault::new(format!("has a rule for {} without paths", rule.str_at(&["host"])));
            exam.fault(fault.remedy("put `http` into the same list item as `host`, without a `-`"));
        }
    }
    for rule in ingress["spec"]["rules"].items() {
        if matches!(rule["http"]["paths"].items(), [only] if only["path"] == "/" && only["pathType"] == "Exact") {
            exam.note(format!(
                "serves only {}/ itself: use `pathType: Prefix` for the paths below",
                rule.str_at(&["host"])
            ));
        }
    }
    tls(exam);
    if is_built_in {
        built_in::check(exam);
    } else {
        exam.skipped("the annotations of another controller, and whether NetworkPolicies admit it".to_owned());
        let warnings = exam.warnings(RECENT_SECONDS);
        exam.result.faults.extend((!warnings.is_empty()).then(|| Fault::new("has warnings").details(warnings)));
    }
    exam.skipped("DNS for the host names, and what the application answers".to_owned());
}

/// Checks that a controller serves the Ingress. Returns whether that is the built-in one.
fn class(exam: &mut Exam<'_>, has_address: bool) -> bool {
    let ingress = exam.object;
    let annotated = ingress["metadata"]["annotations"]["kubernetes.io/ingress.class"].as_str();
    let named = annotated.or(ingress["spec"]["ingressClassName"].as_str());
    let classes = exam.view.list(CLASSES, "").inspect_err(|reason| exam.skipped(unlisted(CLASSES, "", reason)));
    let is_default = |class: &Value| class["metadata"]["annotations"][DEFAULT_ANNOTATION] == "true";
    let class = classes.unwrap_or_default().iter().find(|it| named.map_or(is_default(it), |name| it.name() == name));
    let controller = class.map(|class| class.str_at(&["spec", "controller"]));
    let fault = match (named, classes) {
        // A controller may serve Ingresses without any IngressClass.
        _ if has_address && (class.is_some() || annotated.is_some() || named.is_none() || classes.is_err()) => None,
        (Some(name), Ok(_)) if class.is_none() => {
            let subject = exam.neighbor(CLASSES, name);
            exam.link(&subject, "class");
            Some(Fault::new(format!("is served by no controller: it has the class {name}")).because(subject))
        }
        (None, Ok(classes)) if class.is_none() => {
            let fault = Fault::new("is served by no controller: it names no class, and none is the default");
            Some(fault.remedy(match classes {
                [] => "install an Ingress controller".to_owned(),
                _ => format!("set `ingressClassName` to one of: {}", listed(classes.iter().map(|it| it.name()))),
            }))
        }
        _ => {
            let remedy = controller.map(|controller| format!("check that the controller {controller} runs"));
            Some(Fault::new("has no address: no controller reports that it serves it").remedies(remedy))
        }
    };
    exam.result.faults.extend(fault);
    exam.checked("a controller serves it");
    controller.map_or(classes.is_err() && named == Some(NAME), |it| it == coracle_plan_routes::class::CONTROLLER)
}

/// Follows a route to a port of a Service, which has a number or a name.
pub fn follow(exam: &mut Exam<'_>, route: &str, subject: Subject, port: &Value, is_built_in: bool) {
    let view = exam.view;
    let object = subject.seen_from(exam.namespace());
    let sends = format!("sends {route} to {object}");
    exam.link(&subject, route);
    if let Some(fault) = shared::check(exam, &sends, &subject, is_built_in) {
        return exam.fault(fault.towards(subject));
    }
    let found = view.get(&subject).ok().flatten().filter(|service| service["spec"]["type"] != "ExternalName");
    let Some(service) = found else { return exam.fault(Fault::new(sends).if_broken(subject, Reach::Traffic)) };
    let ports = || service["spec"]["ports"].items().iter().filter(|it| protocol(it) == "TCP");
    let Some(used) = ports().find(|it| it["port"] == *port || it["name"] == *port) else {
        let choice = |it: &Value| format!("{} {}", it["port"], name(it)).trim_end().to_owned();
        let remedy = match ports().find(|it| it["targetPort"] == *port || it["nodePort"] == *port) {
            Some(meant) => format!("use port {}: a backend names the Service's `port`, not the pod's", meant["port"]),
            None => format!("use a port that it has: {}", listed(ports().map(choice))),
        };
        return exam.fault(
            Fault::new(format!("{sends}, which has no TCP port {}", plain(port))).remedy(remedy).towards(subject),
        );
    };
    exam.fault(Fault::new(&sends).if_broken(subject.clone(), service::reach(used)));
    exam.checked("its Services have the ports that it names");
    let endpoints = if is_built_in { service::endpoints(view, service, used) } else { Vec::new() };
    let endpoint = endpoints.iter().find_map(|it| Some((it.pod?, it.address)));
    let mismatch = backend_tls::check(exam, &sends, used, endpoint);
    exam.result.faults.extend(mismatch.map(|fault| fault.towards(subject.clone())));
    let dropped = endpoint.and_then(|(pod, address)| policy::blocked_proxy(exam, pod, address));
    exam.result
        .faults
        .extend(dropped.map(|it| Fault { summary: format!("{sends}, but {}", it.summary), ..it }.towards(subject)));
}

fn tls(exam: &mut Exam<'_>) {
    let spec = &exam.object["spec"];
    let routed: Vec<&str> = spec["rules"].items().iter().map(|rule| rule.str_at(&["host"])).collect();
    let mut secured = Vec::new();
    for entry in spec["tls"].items() {
        let listed: Vec<&str> = texts(&entry["hosts"]).collect();
        let hosts = if listed.is_empty() { routed.clone() } else { listed };
        match entry.str_at(&["secretName"]) {
            "" => exam.unknown("the controller's default certificate, for a TLS entry without `secretName`".to_owned()),
            secret => certificate::serves(exam, exam.namespace(), secret, &hosts),
        }
        secured.extend(hosts);
    }
    for host in routed.iter().filter(|host| !host.is_empty() && !secured.is_empty()) {
        if !secured.iter().any(|name| certificate::covers(name, host)) {
            let unused = secured.iter().copied().filter(|name| !routed.contains(name));
            let remedy = match nearest(host, unused.clone()) {
                Some(other) => format!("write {host} instead of {other} in `tls.hosts`"),
                None => format!("add {host} to `tls.hosts`"),
            };
            let fault = Fault::new(format!("has no TLS entry for {host}")).remedy(remedy);
            exam.fault(if unused.count() > 0 { fault } else { fault.deliberate() });
        }
    }
}
