//! Checks that the pods behind a port of a Service listen on its target port.

use std::net::SocketAddr;

use coracle_api_meta::{ObjectExt as _, Value};

use super::exam::{Exam, Fault};
use super::facts::{Answer, View, Want};
use super::fields::{declared_ports, listed, port_number, protocol};
use crate::Listener;

pub fn ask(view: &View<'_>, pod: &Value, address: SocketAddr, protocol: &str) -> Listener {
    match view.answer(Want::Listener { pod: view.subject_of(pod), address, protocol: protocol.to_owned() }) {
        Ok(Answer::Listener(listener)) => listener.clone(),
        answer => Listener::Unknown(answer.err().unwrap_or_default().to_owned()),
    }
}

/// Checks one ready pod. Returns whether it is known to listen.
pub fn check(exam: &mut Exam<'_>, port: &Value, pod: &Value, address: SocketAddr) -> Result<bool, Box<Fault>> {
    let number = address.port();
    let transport = protocol(port);
    let subject = exam.view.subject_of(pod);
    if transport == "TCP" && is_probed(pod, address) {
        return Ok(true);
    }
    let sends = format!("sends port {} to port {number}/{transport} of its pods", port["port"]);
    let object = &subject.object;
    let declared: Vec<String> =
        declared_ports(pod).map(|it| format!("{}/{}", it["containerPort"], protocol(it))).collect();
    let fault = match ask(exam.view, pod, address, transport) {
        Listener::Listening => return Ok(true),
        Listener::Unknown(reason) => {
            exam.unknown(format!("whether {object} listens on port {number}/{transport}: {reason}"));
            if !declared.is_empty() && !declared.contains(&format!("{number}/{transport}")) {
                exam.note(format!("{sends}, which declare only {}", listed(declared)));
            }
            return Ok(false);
        }
        Listener::Elsewhere(address) => Fault::new(format!("{sends}, but {object} listens only on {address}"))
            .remedy("make the application listen on all addresses (0.0.0.0 or ::)"),
        Listener::Nothing(others) => {
            let other_protocol =
                declared_ports(pod).find(|it| it["containerPort"] == number && protocol(it) != transport);
            let declared =
                declared_ports(pod).filter(|it| it["containerPort"] != number).map(|it| &it["containerPort"]);
            let remedy = match (other_protocol, listed(declared)) {
                (Some(other), _) => Some(format!("set `protocol: {}`, as the pod declares it", protocol(other))),
                _ if !others.is_empty() => {
                    Some(format!("set `targetPort` to a port that the pod listens on: {}", listed(others)))
                }
                (None, ports) => {
                    (ports != "none").then(|| format!("set `targetPort` to a port that the pod declares: {ports}"))
                }
            };
            Fault::new(format!("{sends}, but nothing listens there in {object}")).remedies(remedy)
        }
    };
    Err(Box::new(fault.towards(subject)))
}

/// Whether the kubelet keeps connecting to this address, so that a ready pod listens on it.
fn is_probed(pod: &Value, address: SocketAddr) -> bool {
    let probes = pod["spec"]["containers"].items().iter().map(|container| &container["readinessProbe"]);
    let mut actions = probes.flat_map(|probe| ["httpGet", "tcpSocket", "grpc"].map(|kind| &probe[kind]));
    pod.str_at(&["status", "podIP"]).parse() == Ok(address.ip())
        && actions
            .any(|action| action.get("host").is_none() && port_number(pod, &action["port"]) == Some(address.port()))
}
