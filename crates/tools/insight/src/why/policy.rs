//! Finds the NetworkPolicies that drop a connection. The planner of the nodes' rules decides, as for `net trace`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use coracle_api_meta::{LabelSelector, ObjectExt as _, Value};
use coracle_api_types::Object as _;
use coracle_json::json;
use coracle_nft::Proto;
use coracle_plan_policy::explain::{Cluster, Connection, Direction, decide};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;

use super::exam::{Exam, Fault, Reach, unlisted};
use super::facts::{Known, View};
use super::fields::{has_ended, keys, listed, plain, protocol, selector, texts};
use super::similar::nearest_labels;
use super::{service, workload};
use crate::counted;

const POLICIES: &str = "networkpolicies.networking.k8s.io";
const NAME_LABEL: &str = "kubernetes.io/metadata.name";
const NAMESPACES_MAX: usize = 32;
/// The labels with which the built-in Ingress proxy and DNS server count as pods of `kube-system`.
const PROXY_LABEL: (&str, &str) = ("app.kubernetes.io/name", "coracle-ingress");
const DNS_LABEL: (&str, &str) = ("k8s-app", "kube-dns");

/// One end of a connection.
type End<'a> = (IpAddr, Option<&'a Value>);

/// The policies that select one pod in one direction.
struct Judge<'a> {
    view: &'a View<'a>,
    policies: Vec<&'a Value>,
    direction: Direction,
}

impl<'a> Judge<'a> {
    /// `None` if no policy selects the pod, or if the policies cannot be read.
    fn of(exam: &mut Exam<'a>, pod: &Value, direction: Direction) -> Option<Self> {
        let kind = if direction == Direction::Egress { "Egress" } else { "Ingress" };
        let all = match exam.view.list(POLICIES, pod.namespace()) {
            Ok(all) => all,
            Err(reason) => {
                let text = unlisted(POLICIES, pod.namespace(), reason);
                if exam.object.kind() == "Pod" {
                    exam.skipped(text)
                } else {
                    exam.unknown(text)
                }
                return None;
            }
        };
        let selects = |it: &&Value| selector(&it["spec"]["podSelector"]).matches(pod.labels());
        let policies = all.iter().filter(|it| texts(&it["spec"]["policyTypes"]).any(|it| it == kind)).filter(selects);
        let policies: Vec<&Value> = policies.collect();
        (!policies.is_empty() && pod["spec"]["hostNetwork"] != true).then_some(Self {
            view: exam.view,
            policies,
            direction,
        })
    }

    fn names(&self) -> String {
        format!("the NetworkPolicy {}", listed(self.policies.iter().map(|policy| policy.name())))
    }

    fn rules(&self) -> impl Iterator<Item = &'a Value> + '_ {
        let field = if self.direction == Direction::Egress { "egress" } else { "ingress" };
        self.policies.iter().copied().flat_map(move |policy| policy["spec"][field].items())
    }

    fn peers(&self) -> impl Iterator<Item = &'a Value> + '_ {
        self.rules().flat_map(peers)
    }

    /// Fails if the result depends on the labels of a namespace that cannot be read.
    fn allows(&self, source: End<'_>, (ip, pod): End<'_>, transport: &str, port: u16) -> Known<'a, bool> {
        let mut namespaces = Vec::new();
        let mut hidden = None;
        for name in [source.1, pod].into_iter().flatten().map(|pod| pod.namespace()) {
            let found = self.view.get(&self.view.subject("namespaces", "", name));
            hidden = hidden.or(found.err());
            namespaces
                .extend(Namespace::from_value(&found.ok().flatten().cloned().unwrap_or_else(|| namespace(name))).ok());
        }
        let policies: Vec<NetworkPolicy> =
            self.policies.iter().filter_map(|it| NetworkPolicy::from_value(it).ok()).collect();
        let [from, to] = [source.1, pod].map(|pod| pod.and_then(|pod| Pod::from_value(pod).ok()));
        let protocol = Proto::parse(transport).unwrap_or(Proto::Tcp);
        let connection =
            Connection { source: (source.0, from.as_ref()), destination: (ip, to.as_ref()), protocol, port };
        let cluster = Cluster { policies: &policies, namespaces: &namespaces, dns_servers: &[] };
        let by_label =
            |peer: &Value| selector(&peer["namespaceSelector"]).requirements.iter().any(|it| it.key() != NAME_LABEL);
        match (decide(&cluster, &connection, self.direction).is_allowed(), hidden) {
            (false, Some(reason)) if self.peers().any(by_label) => Err(reason),
            (is_allowed, _) => Ok(is_allowed),
        }
    }

    /// Returns one line for each rule.
    fn describe(&self) -> Vec<String> {
        let word = if self.direction == Direction::Egress { "to" } else { "from" };
        let line = |rule: &Value| {
            let ports = rule["ports"]
                .items()
                .iter()
                .map(|it| format!("{}/{}", it.get("port").map_or("any".to_owned(), plain), protocol(it)));
            let ports = listed(ports);
            let peers = listed(peers(rule).iter().map(describe_peer));
            let or = |text: String, all: &str| if text == "none" { all.to_owned() } else { text };
            format!("Allowed: {} {word} {}.", or(ports, "all ports"), or(peers, "anywhere"))
        };
        self.rules().map(line).collect()
    }
}

fn peers(rule: &Value) -> &[Value] {
    rule.get("from").unwrap_or(&rule["to"]).items()
}

fn describe_peer(peer: &Value) -> String {
    let part = |field: &str, what: &str| {
        let labels = selector(peer.get(field)?);
        Some(if labels.is_everything() { format!("all {what}") } else { format!("{what} with {labels}") })
    };
    match (peer["ipBlock"]["cidr"].as_str(), part("podSelector", "pods"), part("namespaceSelector", "namespaces")) {
        (Some(cidr), ..) => cidr.to_owned(),
        (None, Some(pods), Some(namespaces)) => format!("{pods} in {namespaces}"),
        (None, Some(pods), None) => format!("{pods} in its namespace"),
        (None, None, namespaces) => namespaces.unwrap_or_default(),
    }
}

fn namespace(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": {NAME_LABEL: name}}})
}

/// Returns the pod that a built-in server counts as.
fn stand_in((key, value): (&str, &str)) -> Value {
    let ports = json!([{"name": "dns", "containerPort": 53, "protocol": "UDP"}]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": value, "namespace": "kube-system", "labels": {key: value}},
        "spec": {"containers": [{"name": value, "ports": ports}]}})
}

/// Returns an address for documentation in the family of `other`, for an end whose own address is not known.
fn anywhere(other: IpAddr) -> IpAddr {
    if other.is_ipv4() {
        Ipv4Addr::new(203, 0, 113, 1).into()
    } else {
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()
    }
}

fn address_of(pod: &Value, other: IpAddr) -> Option<IpAddr> {
    let mut addresses =
        pod["status"]["podIPs"].items().iter().filter_map(|it| it.str_at(&["ip"]).parse::<IpAddr>().ok());
    addresses.find(|ip| ip.is_ipv4() == other.is_ipv4())
}

/// Returns a pod that a peer with selectors matches, or else why none does.
fn find_peer<'a>(view: &View<'a>, own: &str, peer: &Value) -> Known<'a, Result<Value, String>> {
    let mut names = vec![own];
    if let Some(labels) = peer.get("namespaceSelector").map(selector) {
        let all = view.list("namespaces", "")?;
        names = all.iter().filter(|it| labels.matches(it.labels())).map(|it| it.name()).collect();
        if names.is_empty() {
            let values = &peer["namespaceSelector"]["matchLabels"];
            let named = all.iter().find(|it| keys(values).any(|key| values[key] == it.name()));
            let hint = named.map(|it| format!(" To select one by name, write {NAME_LABEL}: {}.", it.name()));
            return Ok(Err(format!("No namespace has the labels {labels}.{}", hint.unwrap_or_default())));
        }
    }
    let labels = peer.get("podSelector").map_or_else(LabelSelector::everything, selector);
    let mut built_in = [PROXY_LABEL, DNS_LABEL].map(stand_in).into_iter().filter(|_| names.contains(&"kube-system"));
    if let Some(pod) = built_in.find(|pod| labels.matches(pod.labels())) {
        return Ok(Ok(pod));
    }
    let mut others = Vec::new();
    for name in names.iter().take(NAMESPACES_MAX) {
        let pods = view.list("pods", name)?;
        if let Some(pod) = pods.iter().find(|it| labels.matches(it.labels()) && it["spec"]["hostNetwork"] != true) {
            return Ok(Ok(pod.clone()));
        }
        if let Some((owner, template)) = workload::with_labels(view, name, &labels) {
            let metadata = json!({"name": owner.name(), "namespace": *name, "labels": &template["metadata"]["labels"]});
            return Ok(Ok(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": &template["spec"]})));
        }
        others.extend(pods);
    }
    if names.len() > NAMESPACES_MAX {
        return Err("there are too many namespaces");
    }
    let elsewhere = view.names("pods", own).iter().find(|it| !labels.is_everything() && labels.matches(it.labels()));
    let hint = match (elsewhere, nearest_labels(&labels, others)) {
        (Some(pod), _) => {
            format!(" One is in namespace {}, which needs a namespaceSelector beside the podSelector.", pod.namespace())
        }
        (None, Some((_, difference))) => format!(" The nearest, {difference}."),
        (None, None) => String::new(),
    };
    Ok(Err(format!("There are no {}.{hint}", describe_peer(peer).trim_start_matches("all "))))
}

/// Returns the fault of a Service if no client can reach one of its pods, or none outside of the cluster.
pub fn blocked_service(exam: &mut Exam<'_>, port: &Value, pod: &Value, address: SocketAddr) -> Option<Fault> {
    let Some(judge) = Judge::of(exam, pod, Direction::Ingress) else {
        exam.checked("no NetworkPolicy isolates its pods");
        return None;
    };
    let ip = address.ip();
    let target = address.port();
    let mut clients = vec![(anywhere(ip), None)];
    let mut unmatched = Vec::new();
    let mut hidden = None;
    for peer in judge.peers() {
        match peer["ipBlock"]["cidr"].as_str().map(str::parse::<ipnet::IpNet>) {
            Some(block) => clients.extend(block.iter().flat_map(|it| [(it.network(), None), (it.broadcast(), None)])),
            None => match find_peer(judge.view, pod.namespace(), peer) {
                Ok(Ok(client)) => clients.push((anywhere(ip), Some(client))),
                Ok(Err(reason)) => unmatched.push(reason),
                Err(reason) => hidden = Some(reason),
            },
        }
    }
    clients.retain(|(from, _)| from.is_ipv4() == ip.is_ipv4());
    // The built-in load balancer counts as the Ingress proxy.
    let is_balanced = exam.object["spec"]["type"] == "LoadBalancer";
    let is_balancer = |client: &Value| is_balanced && client.name() == PROXY_LABEL.1;
    let admitted = |number: u16, only_outside: bool| {
        let mut clients = clients.iter().filter(|(_, client)| !only_outside || client.as_ref().is_none_or(is_balancer));
        clients.any(|(from, client)| {
            judge.allows((*from, client.as_ref()), (ip, Some(pod)), protocol(port), number) != Ok(false)
        })
    };
    let names = judge.names();
    let number = &port["port"];
    let subject = exam.view.subject_of(pod);
    let fault = |summary: String| Fault::new(summary).details(judge.describe()).towards(subject.clone());
    if admitted(target, false) {
        exam.checked(format!("{names} admits some clients to port {target}, and `coracle net trace` tells which"));
        unmatched
            .into_iter()
            .for_each(|reason| exam.note(format!("is behind a NetworkPolicy rule without effect. {reason}")));
        let is_exposed = ["NodePort", "LoadBalancer"].contains(&exam.object.str_at(&["spec", "type"]));
        return (is_exposed && !admitted(target, true)).then(|| {
            fault(format!("gets no connection from outside the cluster: {names} admits only pods to port {target}"))
                .remedy(format!("add an ingress rule for port {target} with an `ipBlock`, or without `from`"))
                .reach(Reach::Object)
        });
    }
    if let Some(reason) = hidden {
        exam.unknown(format!("whether the clients that {names} admits exist: {reason}"));
        return None;
    }
    let remedy = match number.as_u64().and_then(|it| u16::try_from(it).ok()).filter(|it| admitted(*it, false)) {
        Some(_) => {
            format!("write port {target} in the policy: it sees the pod's port, not the Service's port {number}")
        }
        None if unmatched.is_empty() => {
            format!("add an ingress rule that admits the clients to port {target}/{}", protocol(port))
        }
        None => "correct the policy's selectors, or the labels of the clients".to_owned(),
    };
    Some(
        fault(format!("gets no connection on port {number}: {names} drops them all")).details(unmatched).remedy(remedy),
    )
}

/// Returns the fault of the examined pod if its connections to another one are dropped.
pub fn blocked_call(exam: &mut Exam<'_>, target: &Value, address: SocketAddr, transport: &str) -> Option<Fault> {
    let pod = exam.object;
    let from =
        address_of(pod, address.ip()).filter(|from| *from != address.ip() && pod["spec"]["hostNetwork"] != true)?;
    let port = address.port();
    for (direction, selected, other, rule) in
        [(Direction::Egress, pod, target, "egress rule to"), (Direction::Ingress, target, pod, "ingress rule from")]
    {
        let Some(judge) = Judge::of(exam, selected, direction) else { continue };
        match judge.allows((from, Some(pod)), (address.ip(), Some(target)), transport, port) {
            Ok(true) => {}
            Ok(false) => {
                let labels = &other["metadata"]["labels"];
                let labels = listed(
                    keys(labels)
                        .filter(|it| !it.ends_with("-hash"))
                        .map(|key| format!("{key}={}", labels.str_at(&[key]))),
                );
                let fault = Fault::new(format!("{} in namespace {} drops that", judge.names(), selected.namespace()));
                let remedy =
                    format!("add an {rule} the pods with {labels} in namespace {}, for port {port}", other.namespace());
                return Some(fault.details(judge.describe()).remedy(remedy));
            }
            Err(reason) => exam.skipped(unlisted("namespaces", "", reason)),
        }
    }
    None
}

/// Returns the fault of the examined Ingress or route if the built-in proxy may not connect to a pod.
pub fn blocked_proxy(exam: &mut Exam<'_>, pod: &Value, address: SocketAddr) -> Option<Fault> {
    let judge = Judge::of(exam, pod, Direction::Ingress)?;
    let proxy = stand_in(PROXY_LABEL);
    let port = address.port();
    let (key, value) = PROXY_LABEL;
    let allowed = judge.allows((anywhere(address.ip()), Some(&proxy)), (address.ip(), Some(pod)), "TCP", port);
    if allowed.is_err() || (allowed == Ok(false) && judge.peers().any(|peer| peer.get("ipBlock").is_some())) {
        exam.unknown(format!("whether {} admits the Ingress proxy", judge.names()));
        return None;
    }
    (allowed == Ok(false)).then(|| {
        Fault::new(format!("{} does not admit the Ingress proxy", judge.names())).details(judge.describe()).remedy(
            format!("admit the pods with {key}={value} in the namespace with {NAME_LABEL}=kube-system to port {port}"),
        )
    })
}

/// Returns the fault of the examined pod if it may not reach cluster DNS.
pub fn blocked_dns(exam: &mut Exam<'_>) -> Option<Fault> {
    let pod = exam.object;
    let view = exam.view;
    let from: IpAddr =
        pod.str_at(&["status", "podIP"]).parse().ok().filter(|_| pod["spec"]["dnsPolicy"] == "ClusterFirst")?;
    let judge = Judge::of(exam, pod, Direction::Egress)?;
    let built_in = stand_in(DNS_LABEL);
    let dns = view.find("services", "kube-system", "kube-dns");
    let port = dns.and_then(|dns| dns["spec"]["ports"].items().iter().find(|port| protocol(port) == "UDP"));
    let endpoints = dns.zip(port).map(|(dns, port)| service::endpoints(view, dns, port)).unwrap_or_default();
    let server = endpoints.iter().find(|endpoint| endpoint.address.is_ipv4() == from.is_ipv4());
    let (ip, port) = server.map_or((anywhere(from), 53), |it| (it.address.ip(), it.address.port()));
    let allowed =
        judge.allows((from, Some(pod)), (ip, Some(server.and_then(|it| it.pod).unwrap_or(&built_in))), "UDP", port);
    if allowed.is_err()
        || (allowed == Ok(false) && server.is_none() && judge.peers().any(|it| it.get("ipBlock").is_some()))
    {
        exam.skipped(format!("whether {} allows DNS, which needs the right to read kube-system", judge.names()));
        return None;
    }
    (allowed == Ok(false)).then(|| {
        Fault::new(format!("cannot resolve names: {} drops its DNS queries", judge.names()))
            .details(judge.describe())
            .remedy(format!(
                "add an egress rule for port 53, UDP and TCP, to the namespace with {NAME_LABEL}=kube-system"
            ))
            .reach(Reach::Object)
    })
}

/// Returns a fault if the examined pod calls the API server and may not. `is_called` gets the API's cluster IP.
pub fn blocked_api(exam: &mut Exam<'_>, is_called: impl Fn(&str) -> bool) -> Option<Fault> {
    let pod = exam.object;
    let view = exam.view;
    pod["status"].get("podIP")?;
    let judge = Judge::of(exam, pod, Direction::Egress)?;
    let api =
        view.find("services", "default", "kubernetes").filter(|it| is_called(it.str_at(&["spec", "clusterIP"])))?;

    let is_dropped = |server: &SocketAddr| {
        let allowed = |from| judge.allows((from, Some(pod)), (server.ip(), None), "TCP", server.port());
        address_of(pod, server.ip()).map(allowed) == Some(Ok(false))
    };
    let endpoints = service::endpoints(view, api, api["spec"]["ports"].items().first()?);
    let server = endpoints.iter().map(|endpoint| endpoint.address).find(is_dropped)?;

    let block = format!("{}/{}", server.ip(), if server.is_ipv4() { 32 } else { 128 });
    let remedy = format!(
        "add an egress rule for TCP port {} to the `ipBlock` {block}, which is behind the Service",
        server.port()
    );
    let fault = Fault::new(format!("{} drops its connections to the API server", judge.names()));
    Some(fault.details(judge.describe()).remedy(remedy))
}

/// Examines a NetworkPolicy itself.
pub fn examine(exam: &mut Exam<'_>) {
    let spec = &exam.object["spec"];
    let view = exam.view;
    let Some(all) = exam.list("pods", exam.namespace()) else { return };
    let labels = selector(&spec["podSelector"]);
    let pods: Vec<&Value> = all.iter().filter(|pod| labels.matches(pod.labels()) && !has_ended(pod)).collect();
    exam.state(format!("isolates {} for {}", counted(pods.len(), "pod"), listed(texts(&spec["policyTypes"]))));
    exam.checked("its selectors match; `why` on a Service or pod says whether it drops their traffic");
    if pods.is_empty() && !labels.is_everything() {
        let fault = Fault::new(format!("has no effect: no pod has the labels {labels}"));
        match workload::with_labels(view, exam.namespace(), &labels) {
            Some((owner, _)) => exam.note(format!("is for {}, which runs no pod now", view.subject_of(owner).object)),
            None => exam.fault(fault.details(nearest_labels(&labels, all).map(|(_, difference)| difference))),
        }
    }
    for (field, kind) in [("ingress", "Ingress"), ("egress", "Egress")] {
        if !spec[field].items().is_empty() && !texts(&spec["policyTypes"]).any(|it| it == kind) {
            exam.fault(
                Fault::new(format!("has {field} rules that are ignored"))
                    .remedy(format!("add {kind} to `policyTypes`")),
            );
        }
        for peer in spec[field].items().iter().flat_map(peers).filter(|peer| peer.get("ipBlock").is_none()) {
            match find_peer(view, exam.namespace(), peer) {
                Ok(Ok(_)) => {}
                Ok(Err(reason)) => exam.fault(
                    Fault::new(format!("has an {field} rule for {}, which matches nothing", describe_peer(peer)))
                        .details([reason])
                        .deliberate(),
                ),
                Err(reason) => exam.skipped(format!("whether there are {}: {reason}", describe_peer(peer))),
            }
        }
    }
}
