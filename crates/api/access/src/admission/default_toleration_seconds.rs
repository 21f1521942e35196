//! DefaultTolerationSeconds: lets pods tolerate not-ready and unreachable nodes, by default for five minutes.
//! Source: `plugin/pkg/admission/defaulttolerationseconds`.

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_json::json;

use super::{Request, TolerationSeconds, list, push};

pub(super) fn mutate(request: &Request<'_>, pod: &mut Value, defaults: TolerationSeconds) {
    let taints = [
        ("node.kubernetes.io/not-ready", defaults.not_ready),
        ("node.kubernetes.io/unreachable", defaults.unreachable),
    ];
    if !request.is("", "pods") || !request.is_write() {
        return;
    }
    let tolerates = |pod: &Value, taint: &str| {
        list(pod, &["spec", "tolerations"]).any(|toleration| {
            let key = toleration.str_at(&["key"]);
            let effect = toleration.str_at(&["effect"]);
            (key == taint || key.is_empty()) && matches!(effect, "" | "NoExecute")
        })
    };
    let missing: Vec<_> = taints.into_iter().filter(|(taint, _)| !tolerates(pod, taint)).collect();
    let Some(spec) = pod.get_mut("spec") else { return };
    for (key, seconds) in missing {
        let toleration = json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
        push(spec, "tolerations", toleration);
    }
}
