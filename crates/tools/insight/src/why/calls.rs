//! Checks the Services that a pod names in variables, arguments and its log: their ports, and the policies on the way.

use coracle_api_meta::{ObjectExt as _, Value, names};

use super::exam::{Exam, Fault, Reach};
use super::facts::View;
use super::fields::{command_line, containers, has_ended, keys, listed, mentions_any, name, protocol, texts};
use super::{Subject, policy, service};

const CALLS_MAX: usize = 16;
/// The URL schemes whose authority is a host.
const SCHEMES: &str =
    "http https ws wss grpc tcp postgres postgresql mysql mariadb redis rediss mongodb amqp amqps nats";
const HOST_SUFFIXES: &[&str] = &["_HOST", "_HOSTNAME", "_ADDR", "_ADDRESS", "_SERVER", "_ENDPOINT"];
/// What common programs print before a name that does not resolve.
const UNRESOLVED: &[&str] = &[
    "bad address '",
    "can't resolve '",
    "can't find ",
    "dial tcp: lookup ",
    "host not found in upstream \"",
    "ENOTFOUND ",
    "could not translate host name \"",
    "Could not resolve host: ",
    "UnknownHostException: ",
];
/// What other programs print, without the name.
const LOOKUP_FAILED: &str = "name or service not known|name does not resolve|failure in name resolution|getaddrinfo";
/// How Docker, Podman, minikube and k3d name the host.
const FOREIGN_HOST_NAMES: [&str; 4] =
    ["host.docker.internal", "host.containers.internal", "host.minikube.internal", "host.k3d.internal"];

/// A host that the pod connects to.
#[derive(Debug, PartialEq, Eq)]
struct Call {
    host: String,
    port: Option<u16>,
    /// Where it is written.
    source: String,
    /// Whether the text can be nothing but an address.
    is_certain: bool,
    /// Whether the pod only resolves the name, and makes no connection.
    is_lookup: bool,
}

/// Returns the faults of the pod's calls. One that explains the pod's `own` fault is joined with that instead.
pub fn check(exam: &mut Exam<'_>, own: &mut Option<Fault>) -> Vec<Fault> {
    let log: Vec<String> = own.iter().flat_map(|it| &it.details).filter(|it| it.starts_with("| ")).cloned().collect();
    let is_waiting = own.as_ref().is_some_and(|fault| fault.summary.starts_with("waits for its init"));
    let mut calls = if has_ended(exam.object) { Vec::new() } else { configured(exam.view, exam.object) };
    calls.extend(log.iter().filter_map(|line| unresolved(line)));
    let mut faults = Vec::new();
    let mut seen = Vec::new();
    let mut is_joined = false;
    for mut call in calls {
        if seen.len() == CALLS_MAX || seen.contains(&(call.host.clone(), call.port, call.is_lookup)) {
            continue;
        }
        if FOREIGN_HOST_NAMES.contains(&call.host.as_str()) && !is_alias(exam.object, &call.host) {
            foreign_host(exam, &call, &log, own);
        }
        let Some(service) = service_named(exam.view, exam.object, &call.host) else { continue };
        seen.push((call.host.clone(), call.port, call.is_lookup));
        let is_logged = log.iter().any(|line| line.contains(&call.host));
        call.is_certain |= is_logged;
        let Some(fault) = examine(exam, &call, service).or_else(|| searched_name(exam, &call, &log)) else { continue };
        match own.as_mut().filter(|_| !is_joined && (is_logged || is_waiting)) {
            Some(own) => {
                is_joined = true;
                if !fault.is_conditional {
                    own.summary = format!("{}, and {}", own.summary, fault.summary);
                    own.remedies = fault.remedies;
                    own.details.extend(fault.details);
                }
                own.cause = fault.cause;
            }
            None => faults.push(fault.reach(Reach::Object)),
        }
    }
    faults
}

/// Returns the Services that must have ready endpoints for the calls that `text` names. The pod's settings may have the port.
pub fn needed_services(view: &View<'_>, pod: &Value, text: &str) -> Vec<Subject> {
    let is_named = |call: &Call| text.split(|c: char| !is_name_character(c)).any(|word| word == call.host);
    let settings = configured(view, pod).into_iter().filter(is_named);
    let needed = settings.chain(in_text(text, "")).chain(unresolved(text)).filter_map(|call| {
        let subject = service_named(view, pod, &call.host)?;
        needs_endpoints(&call, view.get(&subject).ok()??).then_some(subject)
    });
    needed.take(CALLS_MAX).collect()
}

/// Suggests the host's name here. The other name is a fault only if its lookup has failed, because the host's own DNS
/// server may know it.
fn foreign_host(exam: &mut Exam<'_>, call: &Call, log: &[String], own: &mut Option<Fault>) {
    let summary = format!("{} ({}) is no name of this cluster", call.host, call.source);
    let remedy = format!("write host.coracle.internal instead of {}", call.host);
    let has_failed = |line: &String| match unresolved(line) {
        Some(failed) => failed.host == call.host,
        None => mentions_any(line, LOOKUP_FAILED),
    };
    if !log.iter().any(has_failed) {
        exam.note(format!("may be misconfigured: {summary}; {remedy}"));
    } else if let Some(fault) = own.take_if(|fault| !fault.remedies.contains(&remedy)) {
        *own = Some(fault.explained_by(Fault::new(summary).remedy(remedy)));
    }
}

fn is_alias(pod: &Value, host: &str) -> bool {
    pod["spec"]["hostAliases"].items().iter().flat_map(|alias| texts(&alias["hostnames"])).any(|alias| alias == host)
}

/// A Service with a cluster IP resolves as soon as it exists.
fn needs_endpoints(call: &Call, service: &Value) -> bool {
    !call.is_lookup || service["spec"]["clusterIP"] == "None"
}

/// Explains a lookup of a short name that fails although its Service exists.
fn searched_name(exam: &Exam<'_>, call: &Call, log: &[String]) -> Option<Fault> {
    let host = &call.host;
    let has_failed = call.is_lookup && log.iter().any(|line| line.contains(&format!("can't find {host}.")));
    let service = exam.view.find("services", exam.namespace(), host).filter(|_| has_failed && !host.contains('.'))?;

    let summary =
        format!("looks up {host}, which exists, but BusyBox's nslookup fails unless all search domains have it");
    let remedy = format!("look up the full name, such as {host}.{}.svc.cluster.local", service.namespace());
    Some(Fault::new(summary).remedy(remedy))
}

fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || ".-".contains(character)
}

fn examine(exam: &mut Exam<'_>, call: &Call, subject: Subject) -> Option<Fault> {
    let pod = exam.object;
    let view = exam.view;
    let port = call.port.map(|port| format!(":{port}")).unwrap_or_default();
    let verb = if call.is_lookup { "looks up" } else { "calls" };
    let calls = format!("{verb} {}{port} ({})", call.host, call.source);
    let service = match view.get(&subject) {
        Ok(Some(service)) => service,
        Ok(None) => {
            let all = view.names("services", &subject.namespace);
            let elsewhere = all.iter().find(|other| other.name() == subject.name);
            let Some(other) = elsewhere else { return call.is_certain.then(|| Fault::new(calls).because(subject)) };
            let summary = format!("{calls}, but that Service is in namespace {}", other.namespace());
            return Some(Fault::new(summary).remedy(format!("write {}.{}", other.name(), other.namespace())));
        }
        Err(reason) => {
            exam.skipped(format!("{}: {reason}", subject.seen_from(pod.namespace())));
            return None;
        }
    };
    let policy = pod.str_at(&["spec", "dnsPolicy"]);
    if policy == "Default" || (policy == "ClusterFirst" && pod["spec"]["hostNetwork"] == true) {
        let wanted = if pod["spec"]["hostNetwork"] == true { "ClusterFirstWithHostNet" } else { "ClusterFirst" };
        let summary = format!("{calls}, but asks the node's DNS servers, which know no Services");
        return Some(Fault::new(summary).remedy(format!("set `dnsPolicy: {wanted}`")));
    }
    if service["spec"]["type"] == "ExternalName" || !needs_endpoints(call, service) {
        return None;
    }
    if call.is_lookup {
        return Some(Fault::new(calls).if_broken(subject, Reach::Traffic));
    }

    let ports = service["spec"]["ports"].items();
    let used = match call.port {
        Some(number) => ports.iter().find(|port| port["port"] == number),
        None => ports.first().filter(|_| ports.len() == 1),
    };
    if let Some(number) = call.port.filter(|_| used.is_none() && service["spec"]["clusterIP"] != "None") {
        let remedy = match ports.iter().find(|port| port["targetPort"] == number || port["nodePort"] == number) {
            Some(port) => format!("use port {}: clients use the Service's `port`", port["port"]),
            None => format!("use a port that it has: {}", listed(ports.iter().map(|port| &port["port"]))),
        };
        return Some(Fault::new(format!("{calls}, but {} has no port {number}", subject.object)).remedy(remedy));
    }
    let blocked = used.and_then(|port| {
        let endpoint = service::endpoints(view, service, port).into_iter().find(|it| it.pod.is_some())?;
        policy::blocked_call(exam, endpoint.pod?, endpoint.address, protocol(port))
    });
    Some(match blocked {
        Some(fault) => Fault { summary: format!("{calls}, but {}", fault.summary), ..fault },
        None => Fault::new(calls).if_broken(subject, used.map_or(Reach::Traffic, service::reach)),
    })
}

/// Returns the Service that cluster DNS would look for, or `None` if the host is none of the cluster's.
fn service_named(view: &View<'_>, pod: &Value, host: &str) -> Option<Subject> {
    let spec = &pod["spec"];
    let is_own = ["localhost", pod.name(), spec.str_at(&["hostname"]), spec.str_at(&["nodeName"])].contains(&host);
    if is_own || is_alias(pod, host) || spec["dnsPolicy"] == "None" {
        return None;
    }
    let (name, namespace) = match host.split('.').collect::<Vec<_>>()[..] {
        [name] if spec["dnsConfig"].get("searches").is_none() => (name, pod.namespace()),
        [name, namespace, "svc", ..] | [_, name, namespace, "svc", ..] => (name, namespace),
        // A namespace may have the name of a top-level domain, so the Service must exist.
        [name, namespace]
            if view.names("services", namespace).iter().any(|it| (it.name(), it.namespace()) == (name, namespace)) =>
        {
            (name, namespace)
        }
        _ => return None,
    };
    Some(view.subject("services", namespace, name))
}

/// Returns the calls in variables and arguments. The values of Secrets are not searched.
fn configured(view: &View<'_>, pod: &Value) -> Vec<Call> {
    let config = |source: &Value| Some(&view.find("configmaps", pod.namespace(), source["name"].as_str()?)?["data"]);
    let mut calls = Vec::new();
    for container in containers(&pod["spec"]) {
        let mut variables = std::collections::BTreeMap::new();
        for data in container["envFrom"].items().iter().filter_map(|source| config(&source["configMapRef"])) {
            variables.extend(keys(data).map(|key| (key, data.str_at(&[key]))));
        }
        for variable in container["env"].items() {
            let source = &variable["valueFrom"]["configMapKeyRef"];
            let stored = || config(source)?[source.str_at(&["key"])].as_str();
            variables.insert(name(variable), variable["value"].as_str().or_else(stored).unwrap_or_default());
        }
        for (variable, value) in &variables {
            let source = format!("variable {variable}");
            let stem = HOST_SUFFIXES.iter().find_map(|suffix| variable.strip_suffix(suffix));
            match stem.zip(address(value, &source)) {
                Some((stem, call)) => {
                    let port = call.port.or_else(|| variables.get(format!("{stem}_PORT").as_str())?.parse().ok());
                    calls.push(Call { port, is_certain: port.is_some() || call.host.contains(".svc"), ..call });
                }
                None => calls.extend(in_text(value, &source)),
            }
        }
        let line: Vec<&str> = command_line(container).collect();
        calls.extend(in_text(&line.join(" "), &format!("command of container {}", name(container))));
    }
    calls
}

fn in_text(text: &str, source: &str) -> Vec<Call> {
    let words: Vec<&str> =
        text.split(|c: char| c.is_whitespace() || "\"',;=".contains(c)).filter(|it| !it.is_empty()).collect();
    let found = (0..words.len()).filter_map(|index| match words[index..] {
        _ if ends_with_lookup(&words[..index]) => lookup(words[index], source),
        ["nc", flag, host, port, ..] if flag.contains('z') => address(&format!("{host}:{port}"), source),
        [word, ..] if word.contains("://") => url(word, source),
        [word, ..] if word.contains(".svc") => address(word, source),
        _ => None,
    });
    found.collect()
}

/// Whether the next word is a name that is only resolved.
fn ends_with_lookup(words: &[&str]) -> bool {
    match words {
        [.., "nslookup" | "dig"] | [.., "getent", "hosts" | "ahosts"] => true,
        [.., "nslookup" | "dig", option] => option.starts_with(['-', '+']),
        _ => false,
    }
}

fn lookup(text: &str, source: &str) -> Option<Call> {
    address(text, source).map(|call| Call { is_lookup: true, ..call })
}

fn url(text: &str, source: &str) -> Option<Call> {
    let (scheme, rest) = text.split_once("://")?;
    let scheme = scheme.rsplit(':').next().filter(|scheme| SCHEMES.split(' ').any(|known| known == *scheme))?;
    let call = address(rest.rsplit('@').next()?.split(['/', '?']).next()?, source)?;
    let default = [("http", 80), ("https", 443)].into_iter().find(|(known, _)| *known == scheme);
    Some(Call { port: call.port.or(default.map(|(_, port)| port)), ..call })
}

/// Parses `HOST[:PORT]`, unless the host is an IP address.
fn address(text: &str, source: &str) -> Option<Call> {
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, Some(port.parse().ok()?)),
        None => (text, None),
    };
    let host = host.trim_end_matches('.');
    let is_name = host.starts_with(|c: char| c.is_ascii_lowercase()) && names::is_dns1123_subdomain(host).is_empty();
    is_name.then(|| Call { host: host.to_owned(), port, source: source.to_owned(), is_certain: true, is_lookup: false })
}

fn unresolved(line: &str) -> Option<Call> {
    let rest = UNRESOLVED.iter().find_map(|phrase| Some(line.split_once(phrase)?.1))?;
    let host = rest.split(|c: char| !is_name_character(c)).next()?;
    // The scheme of a URL is no host.
    lookup(host, "its log").filter(|_| !rest[host.len()..].starts_with("://"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_hosts_in_text() {
        let found = |text: &str| {
            let calls = in_text(text, "").into_iter().chain(unresolved(text));
            listed(calls.map(|call| format!("{}:{}", call.host, call.port.unwrap_or(0))))
        };
        for (text, expected) in [
            ("jdbc:postgresql://ann:secret@db:5432/shop?ssl=true", "db:5432"),
            ("--api=http://api/v1 --cache cache.shop.svc:6379", "api:80, cache.shop.svc:6379"),
            ("until nc -z db 5432; do nslookup queue; done", "db:5432, queue:0"),
            ("wget: bad address 'orders:80'", "orders:0"),
            ("s3://bucket/key http://10.0.0.1 http://$(HOST)/ chown app:1000 http://[::1]:80", "none"),
        ] {
            assert_eq!(found(text), expected, "{text}");
        }
    }
}
