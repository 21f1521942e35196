//! Explains why a certificate that an Ingress or a Gateway asks the ACME CA for is missing or is not renewed.

use coracle_api_meta::ObjectExt as _;
use coracle_plan_routes::acme::{FAILED, ISSUED, REFUSED, asks};

use super::exam::{Exam, Fault};

/// Returns whether it has reported a fault. Only the controller knows the CA's responses, and repeats them in Events.
pub fn check(exam: &mut Exam<'_>, secret: &str, exists: bool) -> bool {
    if !asks(exam.object) {
        return false;
    }

    let about = format!("Secret {secret}: ");
    let mut events = exam.events();
    events.retain(|event| [ISSUED, FAILED, REFUSED].contains(&event.str_at(&["reason"])));
    let latest = events
        .iter()
        .rev()
        .find_map(|event| Some((event.str_at(&["reason"]), event.str_at(&["message"]).strip_prefix(&about)?)));

    let fault = match latest {
        Some((FAILED, why)) => Fault::new(format!("gets no new certificate for secret/{secret}: {why}"))
            .remedy("the control plane must reach the CA, and the CA must reach each host name on port 80 of a node"),
        Some((REFUSED, why)) if exists => {
            exam.note(format!("asks for ACME for secret/{secret}, but {why}"));
            return false;
        }
        Some((REFUSED, why)) => Fault::new(format!("gets no certificate for secret/{secret}: {why}")),
        _ if exists => return false,
        _ => Fault::new(format!("waits for a certificate in secret/{secret} from an ACME CA"))
            .remedy("if this lasts, check that the cluster has --acme-email or runs cert-manager"),
    };
    exam.fault(fault);
    true
}
