//! The specs of the pods. Each set fits on the guest's one CPU, and each pod has a container named `main`.
//!
//! CPU limits are multiples of 10m, because systemd rounds them to that. None is tiny, or runc would take minutes to start.

use coracle_json::{Value, json};
use coracle_plan_core::rng::Rng;

use crate::guest::IMAGE;

/// The millicores that the pods of a round may request at most.
const BUDGETS: [usize; 4] = [360, 240, 240, 120];
/// One signal makes it spin, and the next one ends that.
const IDLE: &str = "trap 'spin=$((!spin))' USR1; sleep 9999 & while :; do [ \"$spin\" = 1 ] || wait; done";

/// Returns a pod that only requests CPU.
pub fn busy(millicores: u32) -> Value {
    json!({"containers": [container("main", &json!({"requests": {"cpu": format!("{millicores}m")}}))]})
}

/// Returns a pod without requests or limits.
pub fn best_effort() -> Value {
    json!({"containers": [container("main", &json!({}))]})
}

/// Returns the pods that every run has.
pub fn examples() -> Vec<(String, Value)> {
    let fixed = json!({"limits": {"cpu": "200m", "memory": "64Mi"}});
    let small = json!({"requests": {"cpu": "40m", "memory": "20Mi"}});
    let pod_level = json!({
        "resources": {"requests": {"cpu": "500m", "memory": "600Mi"}, "limits": {"cpu": "1", "memory": "800Mi"}},
        "initContainers": [init_container(&small)],
        "containers": [container("main", &json!({})), container("logs", &small)],
    });
    vec![
        ("guaranteed".to_owned(), json!({"containers": [container("main", &fixed)]})),
        ("small".to_owned(), json!({"containers": [container("main", &small)]})),
        ("pod-level".to_owned(), pod_level),
    ]
}

/// Returns the names and specs of a round's pods.
pub fn generate(rng: &mut Rng, round: usize) -> Vec<(String, Value)> {
    let named = |(index, budget)| (format!("pod{round}{index}"), generate_one(rng, budget));
    BUDGETS.into_iter().enumerate().map(named).collect()
}

/// Returns other resources for `main` within the same QoS class, if the pod can have any.
pub fn resized(rng: &mut Rng, spec: &Value) -> Option<Value> {
    let resources = &spec["containers"][0]["resources"];
    // Kubernetes 1.34 cannot resize a pod that has resources of its own.
    if !spec["resources"].is_null() || resources["requests"].is_null() {
        return None;
    }

    // If the last one does not fit beside the other pods, it stays pending and must change nothing.
    // For a critical pod, upstream would preempt others, which Coracle does only to admit one.
    let large = if spec["priorityClassName"].is_null() { 750 } else { 40 };
    let cpu = format!("{}m", [50, 60, large][rng.below(3)]);
    let mut resized = json!({"requests": {"cpu": &cpu}});
    if resources["limits"] == resources["requests"] {
        resized["requests"]["memory"] = json!(format!("{}Mi", 64 + rng.below(200)));
        resized["limits"] = resized["requests"].clone();
    } else if !resources["limits"]["cpu"].is_null() {
        resized["limits"] = json!({"cpu": "1500m"});
    }
    Some(resized)
}

fn generate_one(rng: &mut Rng, budget: usize) -> Value {
    let has_sidecar = budget > 200 && rng.below(3) == 0;
    let has_second = rng.below(3) == 0;
    let share = budget / (1 + usize::from(has_sidecar) + usize::from(has_second));
    let is_guaranteed = rng.below(4) == 0;
    let resources = |rng: &mut Rng| generate_resources(rng, share, is_guaranteed);

    let mut containers = vec![container("main", &resources(rng))];
    if has_second {
        containers.push(container("second", &resources(rng)));
    }
    let mut init_containers = Vec::new();
    if rng.below(3) == 0 {
        init_containers.push(init_container(&resources(rng)));
    }
    if has_sidecar {
        let mut sidecar = container("sidecar", &resources(rng));
        sidecar["restartPolicy"] = json!("Always");
        init_containers.insert(rng.below(init_containers.len() + 1), sidecar);
    }

    let mut spec = json!({"initContainers": init_containers, "containers": containers});
    let requests = json!({"cpu": format!("{budget}m"), "memory": "800Mi"});
    let limits = json!({"cpu": "3", "memory": "2Gi"});
    match rng.below(8) {
        0 => spec["resources"] = json!({"requests": requests}),
        1 => spec["resources"] = json!({"requests": requests, "limits": limits}),
        2 => spec["priorityClassName"] = json!("system-cluster-critical"),
        _ => {}
    }
    spec
}

fn generate_resources(rng: &mut Rng, millicores_max: usize, is_guaranteed: bool) -> Value {
    let memory = format!("{}M", 64 + rng.below(180));
    if is_guaranteed {
        let amounts = json!({"cpu": format!("{millicores_max}m"), "memory": memory});
        return json!({"requests": &amounts, "limits": &amounts});
    }

    let requests = json!({"cpu": format!("{}m", 1 + rng.below(millicores_max)), "memory": memory});
    let cpu_limit = format!("{}m", 400 + 10 * rng.below(50));
    match rng.below(6) {
        0 => json!({}),
        1 => json!({"requests": {"cpu": &requests["cpu"]}}),
        2 => json!({"requests": requests}),
        3 => json!({"requests": requests, "limits": {"cpu": cpu_limit}}),
        4 => json!({"requests": requests, "limits": {"memory": "300Mi"}}),
        _ => json!({"requests": requests, "limits": {"cpu": cpu_limit, "memory": "300Mi"}}),
    }
}

fn container(name: &str, resources: &Value) -> Value {
    // Kubernetes expands `$(` in a command.
    json!({"name": name, "image": IMAGE, "command": ["sh", "-c", IDLE.replace("$(", "$$(")], "resources": resources})
}

fn init_container(resources: &Value) -> Value {
    json!({"name": "init", "image": IMAGE, "command": ["true"], "resources": resources})
}
