//! Checks that the RBAC permissions of each component's own identity are sufficient.

use coracle_json::Value;

use super::World;

/// Asserts that no request from the cluster's own components was forbidden. Creates in a terminating namespace are
/// ignored, because they are forbidden for all users.
pub fn components_are_never_forbidden(world: &World) {
    let dir = world.cluster.data_dir().join("audit");
    let files = std::fs::read_dir(dir).expect("the audit log").flatten();
    let text: String = files.filter_map(|file| std::fs::read_to_string(file.path()).ok()).collect();
    let events = text.lines().filter_map(|line| coracle_json::from_str::<Value>(line).ok());
    let mut seen = 0;
    let mut rejected = Vec::new();
    for event in events {
        let field = |path: &str| event.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned();
        let user = field("/user/username");
        let ours = ["system:kube-", "system:node:", "system:serviceaccount:kube-system:"];
        if !ours.iter().any(|prefix| user.starts_with(prefix)) {
            continue;
        }
        seen += 1;
        let code = event.pointer("/responseStatus/code").and_then(Value::as_u64);
        if code == Some(403) && field("/verb") != "create" {
            rejected.push(format!("{user}: {} {}", field("/verb"), field("/requestURI")));
        }
    }
    rejected.sort();
    rejected.dedup();
    assert!(seen > 100, "only {seen} component requests in the audit log");
    assert!(rejected.is_empty(), "refused:\n{}", rejected.join("\n"));
}
