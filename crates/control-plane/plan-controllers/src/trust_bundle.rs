//! Publishes the CAs that verify the API server as a ClusterTrustBundle.
//! Source: `pkg/controller/certificates/clustertrustbundlepublisher`.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use coracle_api_types::Object;
use coracle_plan_core::{Action, Plan};
use data_encoding::HEXLOWER;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;

/// The signer whose bundles the publisher owns.
pub const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";
/// How much of the content's hash is in a bundle's name.
const HASH_BYTES: usize = 12;

/// Makes the bundle with `ca_pem` the only one of the signer, whose bundles are `existing`.
#[must_use]
pub fn plan(existing: &[Arc<ClusterTrustBundle>], ca_pem: &str) -> Plan {
    let name = name_for(ca_pem);
    let current = existing.iter().find(|bundle| bundle.name() == name);

    let mut wanted = current.map(|bundle| ClusterTrustBundle::clone(bundle)).unwrap_or_default();
    wanted.metadata.name = Some(name.clone());
    wanted.spec.signer_name = Some(SIGNER.to_owned());
    ca_pem.clone_into(&mut wanted.spec.trust_bundle);

    let mut plan = Plan::nothing();
    match current {
        None => plan.push(Action::ensure(&wanted)),
        Some(bundle) if **bundle != wanted => plan.push(Action::update(&wanted)),
        Some(_) => {}
    }

    // The deletions depend on that write, so pods are never left without a bundle.
    let outdated = existing.iter().filter(|bundle| bundle.name() != name && !bundle.is_deleting());
    plan.then(Plan::independent(outdated.map(|bundle| Action::delete(&**bundle))));
    plan
}

fn name_for(ca_pem: &str) -> String {
    let digits = HEXLOWER.encode(&digest(&SHA256, ca_pem.as_bytes()).as_ref()[..HASH_BYTES]);
    format!("{}:{digits}", SIGNER.replace('/', ":"))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn keeps_exactly_the_bundle_of_the_current_cas() {
        // The SHA-256 of "abc" is a published test vector.
        const NAME: &str = "kubernetes.io:kube-apiserver-serving:ba7816bf8f01cfea414140de";
        let steps = |existing: &[(&str, &str)]| {
            let bundle = |(name, pem): &(&str, &str)| {
                let bundle = json!({"metadata": {"name": name}, "spec": {"signerName": SIGNER, "trustBundle": pem}});
                Arc::new(ClusterTrustBundle::from_value(&bundle).expect("a bundle"))
            };
            let existing: Vec<_> = existing.iter().map(bundle).collect();
            plan(&existing, "abc").to_string().replace(" clustertrustbundles.certificates.k8s.io", "")
        };

        assert_eq!(steps(&[(NAME, "abc")]), "");
        assert_eq!(steps(&[(NAME, "edited")]), format!("update {NAME}\n"));
        assert_eq!(steps(&[("old", "earlier")]), format!("create {NAME}\ndelete old\n"));
    }
}
