//! Examines a Service: its selector, its endpoints, the policies before them and the listeners behind them.

use std::collections::{BTreeSet, HashSet};
use std::net::SocketAddr;

use coracle_api_meta::{LabelSelector, ObjectExt as _, Value};

use super::exam::{Exam, Fault, RECENT_SECONDS, Reach};
use super::facts::View;
use super::fields::{controller, declared_ports, has_ended, is_ready, keys, label_map, listed, name, protocol, texts};
use super::similar::nearest_labels;
use super::{listening, operator, policy, workload};
use crate::counted;

const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
const SLICES: &str = "endpointslices.discovery.k8s.io";
/// Pods of one controller are alike, so only this many of them are checked for each port.
const ALIKE_MAX: usize = 2;
const CHECKED_MAX: usize = 8;
const COMPONENTS: [(&str, &str); 4] = [
    ("component", "kube-scheduler"),
    ("component", "kube-controller-manager"),
    ("k8s-app", "kube-proxy"),
    ("k8s-app", "kube-dns"),
];

/// A ready endpoint of a port.
pub struct Endpoint<'a> {
    pub address: SocketAddr,
    pub pod: Option<&'a Value>,
}

/// Names the traffic of one port of a Service.
pub fn reach(port: &Value) -> Reach {
    Reach::Port(port["port"].as_i64().unwrap_or_default())
}

fn slices<'a>(view: &View<'a>, service: &Value) -> Vec<&'a Value> {
    let all = view.peek(SLICES, service.namespace()).iter();
    all.filter(|slice| slice["metadata"]["labels"]["kubernetes.io/service-name"] == service.name()).collect()
}

fn ready(slice: &Value) -> impl Iterator<Item = &Value> {
    slice["endpoints"].items().iter().filter(|endpoint| endpoint["conditions"]["ready"] != false)
}

pub fn endpoints<'a>(view: &View<'a>, service: &Value, port: &Value) -> Vec<Endpoint<'a>> {
    let mut found = Vec::new();
    for slice in slices(view, service) {
        let target = slice["ports"].items().iter().find(|it| name(it) == name(port) && protocol(it) == protocol(port));
        let Some(number) = target.and_then(|it| u16::try_from(it["port"].as_u64()?).ok()) else { continue };
        for endpoint in ready(slice) {
            let Some(ip) = texts(&endpoint["addresses"]).next() else { continue };
            let pods = view.peek("pods", service.namespace());
            let pod = match endpoint["targetRef"]["name"].as_str() {
                Some(name) => pods.binary_search_by(|pod| pod.name().cmp(name)).ok().map(|index| &pods[index]),
                None => pods
                    .iter()
                    .find(|it| it["status"]["podIP"] == ip && !has_ended(it) && it["spec"]["hostNetwork"] != true),
            };
            found.extend(ip.parse().ok().map(|ip| Endpoint { address: SocketAddr::new(ip, number), pod }));
        }
    }
    found
}

pub fn examine(exam: &mut Exam<'_>) {
    let service = exam.object;
    let spec = &exam.object["spec"];
    if spec["type"] == "ExternalName" {
        return alias(exam);
    }
    exam.state("exists");
    let listed_slices = exam.list(SLICES, exam.namespace());
    let pods = exam.list("pods", exam.namespace());
    let (Some(_), Some(all)) = (listed_slices, pods) else { return };
    let slices = slices(exam.view, service);
    let count = slices.iter().flat_map(|slice| ready(slice)).map(|it| it.get("targetRef").unwrap_or(it).to_string());
    let count = count.collect::<HashSet<_>>().len();
    exam.state(format!("has {}", counted(count, "ready endpoint")));
    let has_selector = keys(&spec["selector"]).next().is_some();
    if let Some(proxy) =
        service["metadata"]["labels"][PROXY_NAME_LABEL].as_str().filter(|_| !has_selector && count == 0)
    {
        exam.state(format!("is served by {proxy}, which needs no endpoints"));
        return addresses(exam);
    }
    if selects_built_in_component(service, all) && (spec["clusterIP"] == "None" || count > 0) {
        exam.checked("the built-in components are its endpoints");
        let fault = Fault::new("has no endpoints: that component serves no metrics to other machines");
        let remedy = (spec["selector"]["k8s-app"] == "kube-proxy")
            .then_some("to scrape the proxy, start the nodes with --metrics-bind-address 0.0.0.0:10249");
        return exam.result.faults.extend((count == 0).then(|| fault.remedies(remedy).deliberate()));
    }
    if has_selector && !selected_pods(exam, all, count) {
        return;
    }
    if count == 0 && !has_selector {
        if (service.namespace(), service.name()) == ("default", "kubernetes")
            && exam.list("nodes", "").is_none_or(<[Value]>::is_empty)
        {
            return exam
                .fault(Fault::new("has no endpoints, and there is no node whose pods would need one").deliberate());
        }
        let fault = Fault::new("has no endpoints and no selector");
        return exam.fault(fault.remedy("add `spec.selector`, or create an EndpointSlice for it"));
    }
    check_ports(exam, all, &slices);
    if spec["internalTrafficPolicy"] == "Local" {
        local_traffic(exam, &slices);
    }
    addresses(exam);
}

/// Charts declare ports for features that are turned off. So while one port works, a port that no pod serves is a problem
/// only for the objects that use it.
fn check_ports(exam: &mut Exam<'_>, all: &[Value], slices: &[&Value]) {
    let ports = exam.object["spec"]["ports"].items();
    let results: Vec<_> = ports.iter().map(|port| check_port(exam, port, all, slices)).collect();
    let has_working_port = results.iter().any(|(faults, _)| faults.is_empty());
    for (port, (faults, is_unserved)) in ports.iter().zip(results) {
        for mut fault in faults {
            fault.is_deliberate |= has_working_port && is_unserved;
            exam.fault(if fault.reach == Reach::Object { fault } else { fault.reach(reach(port)) });
        }
    }
}

fn addresses(exam: &mut Exam<'_>) {
    let service = exam.object;
    let spec = &service["spec"];
    let withheld = exam.warnings(RECENT_SECONDS).into_iter().find(|warning| warning.starts_with("AddressWithheld"));
    exam.result.faults.extend(
        withheld.map(|it| Fault::new("has an address that nodes do not serve").details([it]).reach(Reach::Object)),
    );
    if spec["type"] == "LoadBalancer" {
        let warnings = exam.warnings(RECENT_SECONDS);
        if service["status"]["loadBalancer"]["ingress"].items().is_empty() {
            let class = spec["loadBalancerClass"]
                .as_str()
                .map(|it| format!("run the controller of {it}, or remove `loadBalancerClass`"));
            exam.fault(Fault::new("has no external address").details(warnings).remedies(class).reach(Reach::Object));
        } else {
            warnings.into_iter().for_each(|warning| exam.note(format!("has the warning {warning}")));
        }
    }
}

/// Whether the Service selects a component by kubeadm's label, and the component is no pod.
fn selects_built_in_component(service: &Value, pods: &[Value]) -> bool {
    let selector = &service["spec"]["selector"];
    service.namespace() == "kube-system"
        && keys(selector).count() == 1
        && COMPONENTS.iter().any(|(key, value)| selector[*key] == *value)
        && !pods.iter().any(|pod| label_map(selector).matches(pod.labels()))
}

fn alias(exam: &mut Exam<'_>) {
    let host = exam.object.str_at(&["spec", "externalName"]);
    let summary = format!("is an alias of {host}");
    exam.state(&summary);
    match host.split('.').collect::<Vec<_>>()[..] {
        _ if host.parse::<std::net::IpAddr>().is_ok() => exam.fault(
            Fault::new(format!("{summary}, which DNS takes for a name"))
                .remedy("for an address, use a Service without a selector, and an EndpointSlice"),
        ),
        [_] | [_, _, "svc"] => exam.fault(
            Fault::new(format!("{summary}, which is not a full name"))
                .remedy("write it in full, such as NAME.NAMESPACE.svc.cluster.local"),
        ),
        [name, namespace, "svc", ..] => {
            let other = exam.view.subject("services", namespace, name);
            exam.link(&other, "alias");
            exam.fault(Fault::new(summary).if_broken(other, Reach::Traffic));
        }
        _ => exam.unknown(format!("whether {host} resolves and answers, since it is outside the cluster")),
    }
}

/// Follows the selector to pods. Returns whether any endpoint is ready.
fn selected_pods(exam: &mut Exam<'_>, all: &[Value], ready: usize) -> bool {
    let labels = label_map(&exam.object["spec"]["selector"]);
    let mut pods: Vec<&Value> = all.iter().filter(|pod| labels.matches(pod.labels()) && !has_ended(pod)).collect();
    if pods.is_empty() {
        let fault = no_pods(exam, &labels, all);
        exam.fault(fault);
        return false;
    }
    workload::worst_first(&mut pods);
    let unready = pods.iter().filter(|pod| !is_ready(pod) && !pod.is_deleting()).count();
    let summary = format!("has no ready endpoints among {}", counted(pods.len(), "pod"));
    let has_ports = exam.object["spec"]["ports"].items().iter().all(|port| unnamed_port(port, &pods).is_none());
    let is_down = ready == 0 && (has_ports || unready == pods.len());
    let label = listed(exam.object["spec"]["ports"].items().iter().map(|port| &port["port"]));
    for (index, pod) in pods.iter().take(workload::PODS_MAX).enumerate() {
        let subject = exam.view.subject_of(pod);
        exam.link(&subject, label.trim_end_matches("none"));
        if is_down {
            let fault = Fault::new(&summary).if_broken(subject, Reach::Traffic);
            exam.fault(Fault { is_conditional: index > 0, ..fault });
        } else if !pod.is_deleting() && (is_ready(pod) || exam.object["spec"]["publishNotReadyAddresses"] == true) {
            exam.fault(Fault::new("sends connections to a pod in trouble").if_broken(subject, Reach::Traffic));
        }
    }
    if unready > 0 && !is_down {
        exam.note(format!("leaves out {unready} of its {}, which are not ready", counted(pods.len(), "pod")));
    }
    let stem = |pod: &&Value| {
        let hash = pod.str_at(&["metadata", "labels", "pod-template-hash"]);
        Some(name(controller(pod)?).trim_end_matches(hash).trim_end_matches('-').to_owned())
    };
    let owners: BTreeSet<String> = pods.iter().filter_map(stem).collect();
    if owners.len() > 1 {
        exam.note(format!("spreads its connections over the pods of several workloads: {}", listed(owners)));
    }
    !is_down
}

fn no_pods(exam: &mut Exam<'_>, labels: &LabelSelector, pods: &[Value]) -> Fault {
    let view = exam.view;
    let namespace = exam.namespace();
    let fault = Fault::new(format!("has no endpoints: no pod in namespace {namespace} has the labels {labels}"));
    let kinds = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];
    let workloads: Vec<&Value> = kinds.iter().flat_map(|kind| view.peek(kind, namespace)).collect();
    if let Some(workload) = workloads.iter().find(|it| labels.matches(it["spec"]["template"].labels())) {
        exam.link(&view.subject_of(workload), "");
        return fault.because(view.subject_of(workload));
    }
    // An operator moves labels such as `role: primary` between pods. Another selector would send writes to a replica.
    if let Some(owner) = operator::owner(view, exam.object) {
        let fault = fault
            .details([format!("The operator of {} labels the pods, so leave the selector as it is.", owner.object)]);
        // Such as the Service for the replicas of a database that has none.
        let is_unused = view.get(&owner).ok().flatten().is_some_and(is_ready);
        return Fault { is_deliberate: is_unused, ..fault.because(owner) };
    }
    if let Some(key) = role_label(&exam.object["spec"]["selector"], pods) {
        return fault
            .remedy(format!("the pods differ in {key}, as during a failover: see why none has taken that role"));
    }
    if let Some(ended) = pods.iter().find(|pod| labels.matches(pod.labels())) {
        return Fault::new(format!("has no endpoints: pod/{} has ended", ended.name())).because(view.subject_of(ended));
    }
    if let Some(workload) = workloads.iter().find(|workload| labels.matches(workload.labels())) {
        let subject = view.subject_of(workload);
        let selector = label_map(&workload["spec"]["template"]["metadata"]["labels"]);
        exam.link(&subject, "");
        let fault = fault.details([format!("They are the labels of {} itself, not of its pods.", subject.object)]);
        return fault.remedy(format!("use the selector {selector}")).towards(subject);
    }
    let elsewhere =
        view.names("pods", namespace).iter().find(|it| labels.matches(it.labels()) && it.namespace() != namespace);
    let fault = fault.remedies(elsewhere.map(|pod| {
        format!(
            "a Service selects only in its own namespace: create it in {}, where pod/{} is",
            pod.namespace(),
            pod.name()
        )
    }));
    let Some((pod, difference)) = nearest_labels(labels, pods) else {
        let pairs = keys(&exam.object["spec"]["selector"]).flat_map(|key| {
            pods.iter().filter_map(move |pod| Some(format!("{key}={}", pod["metadata"]["labels"][key].as_str()?)))
        });
        let pairs: BTreeSet<String> = pairs.collect();
        return fault.details((!pairs.is_empty()).then(|| format!("The pods there have {}.", listed(pairs))));
    };
    let own = &pod["metadata"]["labels"];
    let wanted = &exam.object["spec"]["selector"];
    let kept = keys(own).filter(|key| wanted.get(*key).is_some() || difference.contains(&format!("has {key}=")));
    let selector = LabelSelector::from_pairs(kept.map(|key| (key, own.str_at(&[key]))));
    exam.link(&view.subject_of(pod), "");
    let remedy = format!("the selector {selector} would match pod/{}", pod.name());
    fault.details([difference]).remedy(remedy).towards(view.subject_of(pod))
}

/// Returns the label by which a selector asks for the leader among pods that it otherwise matches, as Patroni's does.
fn role_label<'a>(selector: &'a Value, pods: &[Value]) -> Option<&'a str> {
    let role = keys(selector).find(|key| ["primary", "master", "leader"].contains(&selector.str_at(&[key])))?;
    let others = || keys(selector).filter(|key| *key != role);
    let is_member = |pod: &Value| others().all(|key| pod["metadata"]["labels"][key] == selector[key]);
    (others().next().is_some() && pods.iter().any(is_member)).then_some(role)
}

/// Returns the fault of a port whose named target none of the pods has.
fn unnamed_port(port: &Value, pods: &[&Value]) -> Option<Fault> {
    let target = port["targetPort"].as_str()?;
    let declared = || pods.iter().flat_map(|pod| declared_ports(pod));
    if pods.is_empty() || declared().any(|it| name(it) == target && protocol(it) == protocol(port)) {
        return None;
    }
    let choice = |it: &Value| it["name"].as_str().map_or_else(|| it["containerPort"].to_string(), str::to_owned);
    let choices = listed(declared().map(choice).collect::<BTreeSet<_>>());
    let summary = format!(
        "has no endpoints for port {}: its pods have no {} port named {target:?}",
        port["port"],
        protocol(port)
    );
    Some(
        Fault::new(summary)
            .remedy(format!("give the container's port that name, or set `targetPort` to one of: {choices}")),
    )
}

/// Returns the port's faults, and whether no pod has that port open.
fn check_port(exam: &mut Exam<'_>, port: &Value, all: &[Value], slices: &[&Value]) -> (Vec<Fault>, bool) {
    let service = exam.object;
    let number = &port["port"];
    let endpoints = endpoints(exam.view, service, port);
    let Some(first) = endpoints.first() else {
        let labels = label_map(&service["spec"]["selector"]);
        let pods: Vec<&Value> = all.iter().filter(|pod| labels.matches(pod.labels())).collect();
        let offered = slices.iter().flat_map(|slice| slice["ports"].items()).map(|it| format!("{:?}", name(it)));
        let remedy = format!("name the port {:?} in its EndpointSlice too, which has {}", name(port), listed(offered));
        let fault =
            Fault::new(format!("has no endpoints for port {number}")).remedies(pods.is_empty().then_some(remedy));
        return unnamed_port(port, &pods).map_or((vec![fault], false), |unnamed| (vec![unnamed], true));
    };
    let target = first.address.port();
    if service["spec"]["clusterIP"] == "None" && *number != target {
        exam.note(format!("is headless, so clients must use the pods' port {target}, not {number}"));
    }
    let mut faults = Vec::<Fault>::new();
    let mut owners = Vec::new();
    let mut listening = 0;
    for Endpoint { address, pod } in &endpoints {
        let Some(pod) = pod.filter(|pod| is_ready(pod)) else { continue };
        let owner = (controller(pod).map_or(pod.name(), name), address.is_ipv4());
        if owners.len() == CHECKED_MAX || owners.iter().filter(|it| **it == owner).count() == ALIKE_MAX {
            continue;
        }
        owners.push(owner);
        let dropped = policy::blocked_service(exam, port, pod, *address);
        let checked = listening::check(exam, port, pod, *address);
        listening += usize::from(matches!(checked, Ok(true)));
        for fault in checked.err().map(|fault| *fault).into_iter().chain(dropped) {
            if faults.iter().all(|other| other.remedies != fault.remedies) {
                faults.push(fault);
            }
        }
    }
    let is_built_in =
        [("default", "kubernetes"), ("kube-system", "kube-dns")].contains(&(service.namespace(), service.name()));
    if listening > 0 {
        // Another targetPort would break the pods that work.
        let is_stray = |fault: &&mut Fault| finds_no_listener(fault);
        for fault in faults.iter_mut().filter(is_stray).filter(|_| owners.iter().any(|it| it.0 != owners[0].0)) {
            fault.remedies = vec!["other pods do listen: if this one is not meant, narrow the selector".to_owned()];
        }
        exam.checked(format!(
            "port {number} leads to a listener on {target} in {listening} of {}",
            counted(endpoints.len(), "endpoint")
        ));
    } else if endpoints.iter().all(|endpoint| endpoint.pod.is_none()) {
        let text = format!("whether {} of service/{} answers, since it is no pod", first.address.ip(), service.name());
        if is_built_in { exam.skipped(text) } else { exam.unknown(text) }
    }
    let is_unserved = listening == 0 && faults.iter().any(finds_no_listener);
    (faults, is_unserved)
}

fn finds_no_listener(fault: &Fault) -> bool {
    fault.summary.contains("nothing listens")
}

fn local_traffic(exam: &mut Exam<'_>, slices: &[&Value]) {
    let has_endpoint = |node: &str| slices.iter().flat_map(|slice| ready(slice)).any(|it| it["nodeName"] == node);
    let without: Vec<&str> =
        exam.view.peek("nodes", "").iter().map(|it| it.name()).filter(|it| !has_endpoint(it)).collect();
    if !without.is_empty() {
        let fault = Fault::new(format!("drops connections from nodes without one of its pods: {}", listed(without)));
        exam.fault(
            fault.remedy("set `internalTrafficPolicy: Cluster`, or run a pod on every node").reach(Reach::Object),
        );
    }
}
