//! Small validating plugins that are disabled by default.

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvr, Status, Value};

use super::{Lookup, Request, list};

const HOSTNAME: &str = "kubernetes.io/hostname";

/// LimitPodHardAntiAffinityTopology: allows required anti-affinity only with the hostname topology key.
/// Source: `plugin/pkg/admission/antiaffinity`.
pub(super) fn anti_affinity(request: &Request<'_>, pod: &Value) -> Result<(), Status> {
    const TERMS: [&str; 4] = ["spec", "affinity", "podAntiAffinity", "requiredDuringSchedulingIgnoredDuringExecution"];
    if !request.is("", "pods") || !request.is_write() {
        return Ok(());
    }
    let mut keys = list(pod, &TERMS).map(|term| term.str_at(&["topologyKey"]));
    match keys.find(|key| *key != HOSTNAME) {
        None => Ok(()),
        Some(key) => Err(request.forbidden(&format!(
            "affinity.PodAntiAffinity.RequiredDuringScheduling has TopologyKey {key} but only key {HOSTNAME} is allowed"
        ))),
    }
}

/// DenyServiceExternalIPs: rejects new external IPs; existing ones may stay.
/// Source: `plugin/pkg/admission/network/denyserviceexternalips`.
pub(super) fn external_ips(request: &Request<'_>, service: &Value) -> Result<(), Status> {
    const PATH: [&str; 2] = ["spec", "externalIPs"];
    if !request.is("", "services") || !request.is_write() {
        return Ok(());
    }
    let is_existing = |address: &Value| request.old.is_some_and(|old| list(old, &PATH).any(|item| item == address));
    if list(service, &PATH).all(is_existing) {
        return Ok(());
    }
    Err(request.forbidden("Use of external IPs is denied by admission control"))
}

/// NamespaceExists: rejects requests in a missing namespace. Source: `plugin/pkg/admission/namespace/exists`.
pub(super) fn namespace_exists(request: &Request<'_>, lookup: &dyn Lookup) -> Result<(), Status> {
    let name = request.namespace;
    if name.is_empty()
        || request.is_or_subresource_of("", "namespaces")
        || lookup.find("", "namespaces", "", name).is_some()
    {
        return Ok(());
    }
    Err(Status::not_found(&Gvr::new("", "v1", "namespaces"), name))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::super::testing::{Cluster, Write, enabling};
    use super::*;

    #[test]
    fn required_anti_affinity_must_use_hostname() {
        let settings = enabling(&["LimitPodHardAntiAffinityTopology"]);
        let outcome = |key: &str| {
            let terms = json!([{"topologyKey": key}]);
            let pod = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"affinity": {"podAntiAffinity":
                {"requiredDuringSchedulingIgnoredDuringExecution": terms}}}});
            Write::create("", "pods").outcome_with(&Cluster::with(&[]), &pod, &settings)
        };
        assert_eq!(outcome(HOSTNAME), "admitted");
        assert_eq!(
            outcome("zone"),
            r#"403 pods "p" is forbidden: affinity.PodAntiAffinity.RequiredDuringScheduling has TopologyKey zone but only key kubernetes.io/hostname is allowed"#
        );
    }

    #[test]
    fn external_ips_can_only_be_removed() {
        let settings = enabling(&["DenyServiceExternalIPs"]);
        let service = |ips: Value| json!({"metadata": {"name": "s", "namespace": "n"}, "spec": {"externalIPs": ips}});
        let cluster = Cluster::with(&[]);
        let rejected = r#"403 services "s" is forbidden: Use of external IPs is denied by admission control"#;
        let create = |ips| Write::create("", "services").outcome_with(&cluster, &service(ips), &settings);
        assert_eq!((create(json!([])).as_str(), create(json!(["1.1.1.1"])).as_str()), ("admitted", rejected));
        let update = |ips| {
            Write::update("", "services", service(json!(["1.1.1.1", "2.2.2.2"]))).outcome_with(
                &cluster,
                &service(ips),
                &settings,
            )
        };
        assert_eq!(update(json!(["2.2.2.2", "1.1.1.1"])), "admitted");
        assert_eq!(update(json!(["2.2.2.2"])), "admitted");
        assert_eq!(update(json!(["3.3.3.3", "1.1.1.1"])), rejected);
    }

    #[test]
    fn disabled_plugins_do_not_run() {
        let mut settings = super::super::Settings::default();
        settings
            .select_plugins(&["NamespaceExists".to_owned()], &["NamespaceLifecycle".to_owned()])
            .expect("known plugins");
        let object = json!({"metadata": {"name": "c", "namespace": "n"}});
        let outcome = |cluster: &Cluster, settings: &super::super::Settings| {
            Write::create("", "configmaps").outcome_with(cluster, &object, settings)
        };
        let terminating =
            Cluster::with(&[("namespaces", json!({"metadata": {"name": "n"}, "status": {"phase": "Terminating"}}))]);
        assert_eq!(outcome(&terminating, &settings), "admitted");
        assert_eq!(outcome(&Cluster::default(), &settings), r#"404 namespaces "n" not found"#);
        settings.select_plugins(&[], &["NamespaceExists".to_owned()]).expect("known plugins");
        assert_eq!(outcome(&Cluster::default(), &settings), "admitted");
    }
}
