//! Validation of Ingresses, IngressClasses, NetworkPolicies, IPAddresses and ServiceCIDRs.

use coracle_api_meta::{FieldError, Value, names};

use crate::cursor::{Cursor, Errors, IMMUTABLE};
use crate::equality::semantic_eq;
use crate::formats::{
    allow_existing_addresses, cidr, cidr_legacy, in_network, ip_legacy, parse_cidr_sloppy, parse_ip_sloppy, port_name,
    port_number, regex, wildcard_subdomain,
};
use crate::internal::to_internal;
use crate::meta::{NameRule, label_selector};

pub fn ingress(ingress: &Cursor<'_>, errors: &mut Errors) {
    let spec = ingress.get("spec");
    let rules = spec.get("rules");
    let default_backend = spec.get("defaultBackend");
    if rules.is_empty() && !default_backend.exists() {
        let reported = if rules.exists() { rules.value().clone() } else { Value::Null };
        spec.invalid_as(errors, reported, "either `defaultBackend` or `rules` must be specified");
    }
    if default_backend.exists() {
        backend(&default_backend, errors);
    }
    rules.items().iter().for_each(|item| rule(item, errors));
    for entry in spec.get("tls").items() {
        entry.get("hosts").items().iter().for_each(|item| host(item, errors));
        let secret = entry.get("secretName");
        if !secret.is_empty() {
            secret.invalid_all(errors, names::is_dns1123_subdomain(secret.str()));
        }
    }
    let class = spec.get("ingressClassName");
    if class.exists() {
        class.invalid_all(errors, names::is_dns1123_subdomain(class.str()));
    }
}

/// On create, the deprecated class annotation must match `ingressClassName`.
pub fn ingress_create(created: &Cursor<'_>, errors: &mut Errors) {
    ingress(created, errors);
    let annotation = created.get_path("metadata.annotations").value().get("kubernetes.io/ingress.class");
    let class = created.get_path("spec.ingressClassName");
    if let Some(annotation) = annotation.filter(|annotation| class.exists() && *annotation != class.value()) {
        let path = coracle_api_meta::FieldPath::new("annotations").child("kubernetes.io/ingress.class");
        let message = "must match `ingressClassName` when both are specified";
        errors.push(FieldError::invalid(&path, annotation.clone(), message));
    }
}

pub fn ingress_update(_: &Cursor<'_>, _: &Cursor<'_>, errors: &mut Errors) {
    errors.retain(|error| !error.path.as_str().starts_with("annotations."));
}

fn host(host: &Cursor<'_>, errors: &mut Errors) {
    let messages =
        if host.str().contains('*') { wildcard_subdomain(host.str()) } else { names::is_dns1123_subdomain(host.str()) };
    host.invalid_all(errors, messages);
}

fn rule(rule: &Cursor<'_>, errors: &mut Errors) {
    let name = rule.get("host");
    if !name.is_empty() {
        if parse_ip_sloppy(name.str()).is_some() {
            name.invalid(errors, "must be a DNS name, not an IP address");
        }
        host(&name, errors);
    }
    let http = rule.get("http");
    if !http.exists() {
        return;
    }
    let paths = http.get("paths");
    if paths.is_empty() {
        paths.required(errors, "");
    }
    paths.items().iter().for_each(|item| http_path(item, errors));
}

const INVALID_SEQUENCES: [&str; 5] = ["//", "/./", "/../", "%2f", "%2F"];

fn http_path(entry: &Cursor<'_>, errors: &mut Errors) {
    let kind = entry.get("pathType");
    let path = entry.get("path");
    if !kind.exists() {
        return kind.required(errors, "pathType must be specified");
    }
    let absolute = path.str().starts_with('/');
    match kind.str() {
        "Exact" | "Prefix" => {
            if !absolute {
                path.invalid(errors, "must be an absolute path");
            }
            for sequence in INVALID_SEQUENCES.into_iter().filter(|sequence| path.str().contains(sequence)) {
                path.invalid(errors, format!("must not contain '{sequence}'"));
            }
            for suffix in ["/..", "/."].into_iter().filter(|suffix| path.str().ends_with(suffix)) {
                path.invalid(errors, format!("cannot end with '{suffix}'"));
            }
        }
        "ImplementationSpecific" => {
            if !path.is_empty() && !absolute {
                path.invalid(errors, "must be an absolute path");
            }
        }
        _ => kind.unsupported(errors, &["Exact", "ImplementationSpecific", "Prefix"]),
    }
    backend(&entry.get("backend"), errors);
}

fn backend(backend: &Cursor<'_>, errors: &mut Errors) {
    let resource = backend.get("resource");
    let service = backend.get("service");
    match (resource.exists(), service.exists()) {
        (true, true) => backend.invalid_as(errors, "", "cannot set both resource and service backends"),
        (false, false) => backend.invalid_as(errors, "", "resource or service backend is required"),
        (true, false) => local_reference(&resource, errors),
        (false, true) => {
            let name = service.get("name");
            let port = service.get("port");
            if name.is_empty() {
                name.required(errors, "");
            } else {
                name.invalid_all(errors, NameRule::of_services(name.version()).check(name.str(), false));
            }
            let port_name_field = port.get("name");
            let number = port.get("number");
            match (!port_name_field.is_empty(), number.int() != 0) {
                (true, true) => backend.invalid_as(errors, "", "cannot set both port name & port number"),
                (true, false) => port_name_field.invalid_all(errors, port_name(port_name_field.str())),
                (false, true) => number.invalid_all(errors, port_number(number.int())),
                (false, false) => backend.required(errors, "port name or number is required"),
            }
        }
    }
}

fn local_reference(reference: &Cursor<'_>, errors: &mut Errors) {
    let group = reference.get("apiGroup");
    if group.exists() {
        group.invalid_all(errors, names::is_dns1123_subdomain(group.str()));
    }
    for field in ["kind", "name"].map(|field| reference.get(field)) {
        if field.is_empty() {
            field.required(errors, "");
        } else {
            field.invalid_all(errors, names::is_path_segment(field.str()));
        }
    }
}

pub fn ingress_status(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    for item in new.get_path("status.loadBalancer.ingress").items() {
        let ip = item.get("ip");
        let host = item.get("hostname");
        if !ip.is_empty() {
            ip.invalid_all(errors, ip_legacy(ip.str(), ip.version()));
        }
        if !host.is_empty() {
            host.invalid_all(errors, names::is_dns1123_subdomain(host.str()));
            if parse_ip_sloppy(host.str()).is_some() {
                host.invalid(errors, "must be a DNS name, not an IP address");
            }
        }
    }
    allow_existing_addresses(errors, &super::service::ingress_ips(old));
}

const CONTROLLER_BYTES_MAX: usize = 250;

pub fn ingress_class(class: &Cursor<'_>, errors: &mut Errors) {
    let controller = class.get_path("spec.controller");
    if controller.len() > CONTROLLER_BYTES_MAX {
        controller.too_long(errors, CONTROLLER_BYTES_MAX);
    }
    domain_path(&controller, errors);
    let parameters = class.get_path("spec.parameters");
    if !parameters.exists() {
        return;
    }
    local_reference(&parameters, errors);
    let scope = parameters.get("scope");
    let namespace = parameters.get("namespace");
    match scope.str() {
        _ if !scope.exists() => scope.required(errors, ""),
        "Namespace" if !namespace.exists() => {
            namespace.required(errors, "`parameters.scope` is set to 'Namespace'");
        }
        "Namespace" => namespace.invalid_all(errors, names::is_dns1123_label(namespace.str())),
        "Cluster" if namespace.exists() => namespace.forbidden(errors, "`parameters.scope` is set to 'Cluster'"),
        "Cluster" => {}
        _ => scope.unsupported(errors, &["Cluster", "Namespace"]),
    }
}

/// Validates a domain-prefixed path such as `acme.io/foo`.
pub(crate) fn domain_path(at: &Cursor<'_>, errors: &mut Errors) {
    if at.is_empty() {
        return at.required(errors, "");
    }
    let Some((host, path)) = at.str().split_once('/').filter(|(host, path)| !host.is_empty() && !path.is_empty())
    else {
        return at.invalid(errors, "must be a domain-prefixed path (such as \"acme.io/foo\")");
    };
    names::is_dns1123_subdomain(host).into_iter().for_each(|message| at.invalid_as(errors, host, message));
    if !regex!(r"^[A-Za-z0-9/\-._~%!$&'()*+,;=:]+$").is_match(path) {
        let message = "Invalid path (regex used for validation is '[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+')";
        at.invalid_as(errors, path, message);
    }
}

pub fn ingress_class_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    new.get_path("spec.controller").immutable(errors, &old.get_path("spec.controller"));
}

// NetworkPolicies.

pub fn network_policy(policy: &Cursor<'_>, errors: &mut Errors) {
    let spec = policy.get("spec");
    label_selector(&spec.get("podSelector"), errors);
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(direction).items() {
            rule.get("ports").items().iter().for_each(|item| policy_port(item, errors));
            rule.get(peers).items().iter().for_each(|item| peer(item, errors));
        }
    }
    let types = spec.get("policyTypes");
    if types.len() > 2 {
        return types.invalid(errors, "may not specify more than two policyTypes");
    }
    types.items().iter().for_each(|kind| kind.one_of(errors, &["Ingress", "Egress"]));
}

pub fn network_policy_update(_: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let mut existing = Vec::new();
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for peer in old.get("spec").get(direction).items().iter().flat_map(|rule| rule.get(peers).items()) {
            let block = peer.get("ipBlock");
            existing.push(block.str_field("cidr"));
            existing.extend(block.get("except").strings());
        }
    }
    allow_existing_addresses(errors, &existing);
}

fn policy_port(port: &Cursor<'_>, errors: &mut Errors) {
    port.get("protocol").one_of_if_set(errors, &["TCP", "UDP", "SCTP"]);
    let number = port.get("port");
    let end = port.get("endPort");
    match number.value() {
        Value::Null if end.exists() => end.invalid(errors, "may not be specified when `port` is not specified"),
        Value::Null => {}
        Value::String(name) => {
            if end.exists() {
                end.invalid(errors, "may not be specified when `port` is non-numeric");
            }
            number.invalid_all(errors, port_name(name));
        }
        _ => {
            number.invalid_all(errors, port_number(number.int()));
            if end.exists() {
                if end.int() < number.int() {
                    end.invalid_as(errors, number.int(), "must be greater than or equal to `port`");
                }
                end.invalid_all(errors, port_number(end.int()));
            }
        }
    }
}

fn peer(peer: &Cursor<'_>, errors: &mut Errors) {
    let selectors = ["podSelector", "namespaceSelector"].map(|field| peer.get(field));
    selectors.iter().for_each(|selector| label_selector(selector, errors));
    let block = peer.get("ipBlock");
    if block.exists() {
        ip_block(&block, errors);
    }
    let selected = selectors.iter().any(Cursor::exists);
    if !selected && !block.exists() {
        peer.required(errors, "must specify a peer");
    } else if selected && block.exists() {
        peer.forbidden(errors, "may not specify both ipBlock and another peer");
    }
}

fn ip_block(block: &Cursor<'_>, errors: &mut Errors) {
    let cidr_field = block.get("cidr");
    if cidr_field.is_empty() {
        return cidr_field.required(errors, "");
    }
    cidr_field.invalid_all(errors, cidr_legacy(cidr_field.str(), cidr_field.version()));
    let Some((network, length)) = parse_cidr_sloppy(cidr_field.str()) else { return };
    for except in block.get("except").items() {
        except.invalid_all(errors, cidr_legacy(except.str(), except.version()));
        let Some((inner, inner_length)) = parse_cidr_sloppy(except.str()) else { continue };
        if !in_network(inner, network, length) || length >= inner_length {
            except.invalid(errors, "must be a strict subset of `cidr`");
        }
    }
}

// IPAddresses and ServiceCIDRs.

pub fn ip_address(address: &Cursor<'_>, errors: &mut Errors) {
    let name = address.get_path("metadata.name");
    if !name.is_empty() {
        name.invalid_all(errors, crate::formats::ip(name.str()));
    }
    let parent = address.get_path("spec.parentRef");
    if !parent.exists() {
        return parent.required(errors, "");
    }
    let group = parent.get("group");
    if !group.is_empty() {
        group.invalid_all(errors, names::is_dns1123_subdomain(group.str()));
    }
    for field in ["resource", "name", "namespace"] {
        let at = parent.get(field);
        if !at.is_empty() {
            at.invalid_all(errors, names::is_path_segment(at.str()));
        } else if field != "namespace" {
            at.required(errors, "");
        }
    }
}

pub fn ip_address_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    new.get_path("spec.parentRef").immutable(errors, &old.get_path("spec.parentRef"));
}

pub fn service_cidr(object: &Cursor<'_>, errors: &mut Errors) {
    let list = object.get_path("spec.cidrs");
    if list.is_empty() {
        return list.required(errors, "at least one CIDR required");
    }
    if list.len() > 2 {
        let reported = to_internal("networking.v1.ServiceCIDRSpec", object.get("spec").value());
        return list.invalid_as(errors, reported, "may only hold up to 2 values");
    }
    for item in list.items() {
        item.invalid_all(errors, cidr(item.str()));
    }
    let families: Vec<bool> =
        list.strings().iter().filter_map(|message| parse_cidr_sloppy(message)).map(|(ip, _)| ip.is_ipv4()).collect();
    if families.len() == 2 && families.first() == families.last() {
        let message = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        list.invalid(errors, message);
    }
}

pub fn service_cidr_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let list = new.get_path("spec.cidrs");
    let old_list = old.get_path("spec.cidrs");
    let grows = old_list.len() == 1 && list.len() == 2;
    if list.len() != old_list.len() && !grows {
        let reported: Value = list.items().iter().map(|item| item.value().clone()).collect();
        return list.invalid_as(errors, reported, IMMUTABLE);
    }
    for (new_value, old_value) in list.items().iter().zip(&old_list.items()) {
        if !semantic_eq(new_value.value(), old_value.value()) {
            new_value.invalid(errors, IMMUTABLE);
        }
    }
    if grows {
        service_cidr(new, errors);
    }
}
