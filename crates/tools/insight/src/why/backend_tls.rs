//! Checks that a proxy and the pods behind it agree on whether they use TLS.

use std::net::SocketAddr;

use coracle_api_meta::{ObjectExt as _, Value};

use super::exam::{Exam, Fault};
use super::facts::{Answer, Want};
use super::fields::{keys, name};

const PROTOCOL: &str = "nginx.ingress.kubernetes.io/backend-protocol";

/// Checks one `port` of a Service. `endpoint` is known only behind the built-in proxy. The pod is asked only if TLS is
/// configured or the port looks like one for it, because the application sees the handshake.
pub fn check(exam: &mut Exam<'_>, sends: &str, port: &Value, endpoint: Option<(&Value, SocketAddr)>) -> Option<Fault> {
    let annotations = &exam.object["metadata"]["annotations"];
    if exam.object.kind() == "TLSRoute" || keys(annotations).any(|key| key.ends_with("/ssl-passthrough")) {
        return None;
    }
    let told = annotations[PROTOCOL].as_str().or(port["appProtocol"].as_str()).map(str::to_lowercase);
    let uses_tls = matches!(told.as_deref(), Some("https" | "grpcs" | "kubernetes.io/wss"));
    let is_usual = |number: &Value| *number == 443 || *number == 8443;
    let is_suspect = is_usual(&port["port"]) || is_usual(&port["targetPort"]) || name(port) == "https";
    if !uses_tls && !is_suspect {
        return None;
    }
    // A BackendTLSPolicy may turn TLS on for a route.
    let answer = endpoint.filter(|_| exam.object.kind() == "Ingress").map(|(pod, address)| {
        let pod = exam.view.subject_of(pod);
        (pod.object.clone(), exam.view.answer(Want::Tls { pod, port: address.port() }))
    });
    match answer {
        Some((_, Ok(Answer::Tls(has_tls)))) if *has_tls == uses_tls => exam.checked("it and its pods agree on TLS"),
        Some((pod, Ok(_))) if uses_tls => {
            let remedy = match annotations.get(PROTOCOL) {
                Some(_) => format!("remove the annotation {PROTOCOL}, or use the pod's port for TLS"),
                None => "remove `appProtocol` from the Service's port, or use the pod's port for TLS".to_owned(),
            };
            return Some(Fault::new(format!("{sends} with TLS, but {pod} answers without")).remedy(remedy));
        }
        Some((pod, Ok(_))) => {
            let fault = Fault::new(format!("{sends} without TLS, but {pod} expects it"));
            return Some(fault.remedy(format!("set the annotation `{PROTOCOL}: HTTPS`")));
        }
        Some((pod, Err(reason))) => exam.unknown(format!("whether {pod} uses TLS: {reason}")),
        None if told.is_none() => {
            exam.note(format!("{sends} without TLS, although port {} looks like one for HTTPS", port["port"]));
        }
        None => {}
    }
    None
}
