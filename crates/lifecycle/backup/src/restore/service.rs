//! Decides which address or node port a Service gives up when the API server cannot allocate it.

use coracle_api_meta::Status;
use coracle_json::Value;

use super::remove;

/// Removes the one value that `refusal` is about, so that the server chooses another, and describes it. Returns `None`
/// if the refusal has another cause.
pub(super) fn release(service: &mut Value, refusal: &Status) -> Option<String> {
    let cause = refusal.details.as_ref().and_then(|details| details.causes.first());
    let field = cause.map_or("", |cause| cause.field.as_str());
    if field.starts_with("spec.clusterIP") && service["spec"]["clusterIP"] != "None" {
        let address = service["spec"]["clusterIP"].as_str()?.to_owned();
        remove(service, "/spec", &["clusterIP", "clusterIPs"]);
        return Some(format!("address {address}"));
    }

    let (parent, name) = match field.strip_prefix("spec.ports[").and_then(|rest| rest.strip_suffix("].nodePort")) {
        Some(index) => (format!("/spec/ports/{index}"), "nodePort"),
        // As upstream, the server reports this port as an internal error without a field.
        None if refusal.code == 500 => ("/spec".to_owned(), "healthCheckNodePort"),
        None => return None,
    };
    let port = service.pointer(&parent)?.get(name)?.as_u64()?;
    remove(service, &parent, &[name]);
    Some(format!("node port {port}"))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn only_what_is_taken_is_given_up() -> anyhow::Result<()> {
        let ports = json!([{"nodePort": 30001}, {"nodePort": 30002}]);
        let mut service = json!({"spec": {"clusterIP": "10.96.0.5", "healthCheckNodePort": 30003, "ports": ports}});
        for (code, field, expected) in [
            (403, "", None),
            (422, "spec.ports[1].nodePort", Some("node port 30002")),
            (422, "spec.ports[1].nodePort", None),
            (422, "spec.clusterIPs", Some("address 10.96.0.5")),
            (500, "", Some("node port 30003")),
        ] {
            let refusal = json!({"code": code, "details": {"causes": [{"field": field}]}}).to_string();
            assert_eq!(release(&mut service, &coracle_json::from_str(&refusal)?).as_deref(), expected, "{field}");
        }
        assert_eq!(service, json!({"spec": {"ports": [{"nodePort": 30001}, {}]}}));
        Ok(())
    }
}
