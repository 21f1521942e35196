//! The part of NodeRestriction for PodCertificateRequests. Signers trust what a request says of its pod.
//! Source: `admitPodCertificateRequest`.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};

use super::{Lookup, MIRROR_POD, Operation, Request};
use crate::Attributes;

/// Admits only a new request that describes a pod of `node` truthfully, for a signer that the pod names.
pub(super) fn admit(request: &Request<'_>, node: &str, object: &Value, lookup: &dyn Lookup) -> Result<(), Status> {
    let reject = |reason: String| Err(request.forbidden(&reason));
    if request.operation != Operation::Create || !request.subresource.is_empty() {
        return reject(format!("unexpected operation {}", request.operation.as_str()));
    }
    let claimed = |field: &str| object.str_at(&["spec", field]);
    if claimed("nodeName") != node {
        return reject(format!(
            "PodCertificateRequest.Spec.NodeName={:?}, which is not the requesting node {node:?}",
            claimed("nodeName")
        ));
    }

    let find = |resource: &str, namespace: &str, name: &str, uid: &str| {
        let found = lookup.find("", resource, namespace, claimed(name)).filter(|found| found.uid() == claimed(uid));
        found.ok_or_else(|| {
            request.forbidden(&format!("the PodCertificateRequest's {name} and {uid} name no existing object"))
        })
    };
    find("nodes", "", "nodeName", "nodeUID")?;
    let pod = find("pods", request.namespace, "podName", "podUID")?;
    let key = format!("{}/{}", request.namespace, pod.name());
    if pod.str_at(&["spec", "nodeName"]) != node {
        return reject(format!("pod {key:?} is not running on node {node:?} named in the PodCertificateRequest"));
    }
    if pod.at(&["metadata", "annotations", MIRROR_POD]).is_some() {
        return reject(format!("pod {key:?} is a mirror pod"));
    }
    if pod.str_at(&["spec", "serviceAccountName"]) != claimed("serviceAccountName") {
        return reject(format!("pod {key:?} does not run as the service account {:?}", claimed("serviceAccountName")));
    }
    find("serviceaccounts", request.namespace, "serviceAccountName", "serviceAccountUID")?;

    let signer = claimed("signerName");
    let granted = Attributes::resource(request.user, "request-podcertificate-signer", "certificates.k8s.io", signer);
    if names_signer(&pod, signer)
        || lookup.allows(&Attributes { namespace: request.namespace, name: claimed("serviceAccountName"), ..granted })
    {
        return Ok(());
    }
    reject(format!("pod {key:?} has no podCertificate volume for the signer {signer:?}"))
}

fn names_signer(pod: &Value, signer: &str) -> bool {
    let volumes = pod.at(&["spec", "volumes"]).and_then(Value::as_array).into_iter().flatten();
    let mut sources = volumes.filter_map(|volume| volume.at(&["projected", "sources"])?.as_array()).flatten();
    sources.any(|source| source.at(&["podCertificate", "signerName"]).is_some_and(|name| name == signer))
}
