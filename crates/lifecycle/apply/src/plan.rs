//! Decides which files are read, in which order objects are applied, and what is retried.

use coracle_api_meta::Gvk;

use crate::files::Stamps;

pub(crate) const CRD: &str = "CustomResourceDefinition";

/// Why an object is not applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Problem {
    /// Only a change of its file can help.
    Failed(String),
    /// It may lack a CRD, a namespace or a webhook that is still to come.
    Waiting(String),
}

impl Problem {
    pub fn of_response(code: Option<u16>, message: String) -> Self {
        if matches!(code, Some(400 | 405 | 413 | 415 | 422)) { Self::Failed(message) } else { Self::Waiting(message) }
    }

    pub fn of_unknown_kind(gvk: &Gvk) -> Self {
        let message = format!("the cluster has no such kind in {}", gvk.api_version());
        // The group of a CRD has a dot, so none can add a kind to `v1`, `apps` or `extensions`.
        if gvk.group.contains('.') { Self::Waiting(message) } else { Self::Failed(message) }
    }
}

/// Returns whether an object of this kind lets a pod create objects, or makes requests depend on a pod.
pub(crate) fn may_start_operator(kind: &str) -> bool {
    kind == CRD || kind == "APIService" || kind.ends_with("RoleBinding") || kind.ends_with("WebhookConfiguration")
}

/// Orders kinds so that an object comes after what it needs. Webhooks are last, because they reject all until they run.
pub(crate) fn rank(kind: &str) -> u8 {
    match kind {
        CRD => 0,
        "Namespace" => 1,
        "ServiceAccount" | "PriorityClass" | "RuntimeClass" | "StorageClass" | "IngressClass" | "LimitRange"
        | "ConfigMap" | "Secret" => 2,
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" | "APIService" => 4,
        _ => 3,
    }
}

/// Returns the files that have changed since they were `read`, but not since they were last `seen`. Half of a file may be
/// a valid manifest, which would remove the fields of the other half.
pub(crate) fn settled_changes(read: &Stamps, seen: Option<&Stamps>, now: &Stamps) -> Stamps {
    let changed = now.iter().filter(|(file, stamp)| read.get(*file) != Some(*stamp));
    let settled = changed.filter(|(file, stamp)| seen.is_none_or(|seen| seen.get(*file) == Some(*stamp)));
    settled.map(|(file, stamp)| (file.clone(), *stamp)).collect()
}

/// Refuses a Secret with a value that is no string. The API server's message would quote the value, and it is logged.
pub(crate) fn check_secret(object: &coracle_api_meta::Value) -> Result<(), Problem> {
    let is_secret = object["kind"] == "Secret" && object["apiVersion"] == "v1";
    for field in ["data", "stringData"].into_iter().filter(|field| is_secret && !object[*field].is_null()) {
        let values = object[field].as_object().ok_or_else(|| Problem::Failed(format!("{field} must be a map")))?;
        if let Some((key, _)) = values.iter().find(|(_, value)| value.as_str().is_none() && !value.is_null()) {
            return Err(Problem::Failed(format!("{field}.{key} must be a string: put it in quotes")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_once_it_has_stopped_changing() {
        let version = |size| Stamps::from([("a.yaml".into(), Some((1, size, 0, 0)))]);
        assert_eq!(settled_changes(&Stamps::new(), None, &version(1)), version(1));
        assert_eq!(settled_changes(&version(1), Some(&version(1)), &version(2)), Stamps::new());
        assert_eq!(settled_changes(&version(1), Some(&version(2)), &version(2)), version(2));
        assert_eq!(settled_changes(&version(2), Some(&version(2)), &version(2)), Stamps::new());
    }

    #[test]
    fn only_a_kind_that_a_crd_can_add_is_waited_for() {
        for (version, is_waited_for) in [("v1", false), ("extensions/v1beta1", false), ("cert-manager.io/v1", true)] {
            let object = coracle_json::json!({"apiVersion": version, "kind": "Thing"});
            let gvk = coracle_api_meta::ObjectExt::gvk(&object).expect("a kind");
            assert_eq!(matches!(Problem::of_unknown_kind(&gvk), Problem::Waiting(_)), is_waited_for, "{version}");
        }
    }

    #[test]
    fn the_problem_of_a_secret_does_not_quote_its_value() {
        let problem = |kind: &str, field: &str, values: &str| {
            let text = format!(r#"{{"apiVersion": "v1", "kind": "{kind}", "{field}": {values}}}"#);
            match check_secret(&coracle_json::from_str(&text).expect("JSON")) {
                Err(Problem::Failed(message)) => Some(message),
                _ => None,
            }
        };
        for field in ["data", "stringData"] {
            for values in [r#"{"pin": 4711}"#, r#"{"pin": [4711]}"#, "4711", r#""4711""#] {
                assert!(problem("Secret", field, values).is_some_and(|message| !message.contains("4711")), "{values}");
            }
            assert_eq!(problem("Secret", field, r#"{"pin": "4711", "gone": null}"#), None);
            assert_eq!(problem("ConfigMap", field, r#"{"pin": 4711}"#), None);
        }
    }

    #[test]
    fn objects_follow_what_they_need() {
        let kinds = [CRD, "Namespace", "ServiceAccount", "Pod", "ValidatingWebhookConfiguration"];
        assert!(kinds.map(rank).is_sorted_by(|earlier, later| earlier < later));
    }
}
