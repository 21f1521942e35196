//! Explains a backend whose Service is in another namespace, and is not shared with the route's.

use coracle_api_meta::names::is_dns1123_label;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_well_known::names::SHARE_WITH;

use super::Subject;
use super::exam::{Exam, Fault};
use super::fields::listed;
use super::similar::nearest;

/// How many namespaces are suggested that have a Service of the wanted name.
const NAMESPACES_MAX: usize = 3;

/// `sends` begins the summary. Only the built-in controller needs a Service to be shared.
pub fn check(exam: &Exam<'_>, sends: &str, backend: &Subject, is_built_in: bool) -> Option<Fault> {
    match exam.view.get(backend).ok()? {
        None if exam.object.kind() == "Ingress" => misplaced(exam, sends, &backend.name, is_built_in),
        Some(service) if is_built_in => unshared_alias(exam, sends, service),
        _ => None,
    }
}

fn misplaced(exam: &Exam<'_>, sends: &str, name: &str, is_built_in: bool) -> Option<Fault> {
    let own = exam.namespace();
    let all = exam.view.names("services", own);
    let neighbors = all.iter().filter(|it| it.namespace() == own).map(|it| it.name());
    let elsewhere: Vec<&Value> = all.iter().filter(|it| it.name() == name).take(NAMESPACES_MAX).collect();
    if elsewhere.is_empty() || nearest(name, neighbors).is_some() {
        return None;
    }

    let remedy = |service: &&Value| {
        let other = service.namespace();
        let mut commands = Vec::new();
        if is_built_in {
            commands.extend(share_command(service, own));
        }
        commands.push(format!(
            "kubectl -n {own} create service externalname {name} --external-name {name}.{other}.svc.cluster.local"
        ));
        format!("move the Ingress to namespace {other}, or point to the Service there: {}", commands.join(" && "))
    };
    let namespaces = listed(elsewhere.iter().map(|it| it.namespace()));
    Some(Fault::new(format!("{sends}, which is only in namespace {namespaces}")).remedies(elsewhere.iter().map(remedy)))
}

fn unshared_alias(exam: &Exam<'_>, sends: &str, alias: &Value) -> Option<Fault> {
    let labels: Vec<&str> = alias.str_at(&["spec", "externalName"]).split('.').collect();
    let [name, other, "svc", ..] = labels[..] else { return None };
    let service = exam.view.find("services", other, name).filter(|it| it.namespace() != exam.namespace())?;
    let command = share_command(service, exam.namespace())?;
    Some(Fault::new(format!("{sends}, an alias of a Service that namespace {other} does not share")).remedy(command))
}

/// Returns the command that shares a Service with a namespace, unless it is shared already.
fn share_command(service: &Value, namespace: &str) -> Option<String> {
    let mut list: Vec<&str> =
        service.str_at(&["metadata", "annotations", SHARE_WITH]).split(',').map(str::trim).collect();
    if list.contains(&namespace) || list.contains(&"*") {
        return None;
    }

    // The annotation is another tenant's text, and goes into a command.
    list.retain(|word| is_dns1123_label(word).is_empty());
    list.push(namespace);
    let target = format!("-n {} annotate --overwrite service {}", service.namespace(), service.name());
    Some(format!("kubectl {target} {SHARE_WITH}={}", list.join(",")))
}
