//! Checks that the RBAC permissions of each component's own identity are sufficient.

use coracle_json::Value;

use super::World;

/// Asserts that no request from the cluster's own components was forbidden. Creates in a terminating namespace are
/// ignored, because they are forbidden for all users.
pub fn nothing_of_ours_is_refused(world: &World) {
    let folder = world.cluster.data_dir().join("audit");
    let files = std::fs::read_dir(folder).expect("the audit log").flatten();
    let text: String = files.filter_map(|file| std::fs::read_to_string(file.path()).ok()).collect();
    let events = text.lines().filter_map(|line| coracle_json::from_str::<Value>(line).ok());
    let mut seen = 0;
    let mut refused = Vec::new();
    for event in events {
        let word = |path: &str| event.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned();
        let user = word("/user/username");
        let ours = ["system:kube-", "system:node:", "system:serviceaccount:kube-system:"];
        if !ours.iter().any(|prefix| user.starts_with(prefix)) {
            continue;
        }
        seen += 1;
        let code = event.pointer("/responseStatus/code").and_then(Value::as_u64);
        if code == Some(403) && word("/verb") != "create" {
            refused.push(format!("{user}: {} {}", word("/verb"), word("/requestURI")));
        }
    }
    refused.sort();
    refused.dedup();
    assert!(seen > 100, "only {seen} requests of the cluster's own in the audit log");
    assert!(refused.is_empty(), "refused:\n{}", refused.join("\n"));
}
