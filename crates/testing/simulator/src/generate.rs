//! Generates valid API objects from a seed. Few distinct labels make their constraints interact.

use coracle_json::{Value, json};
use coracle_plan_core::rng::Rng;

/// The namespaces that generated pods are in and refer to.
pub const NAMESPACES: [&str; 3] = ["red", "green", "blue"];
const APPS: [&str; 4] = ["web", "db", "cache", "queue"];
const TIERS: [&str; 2] = ["front", "back"];
const KEYS: [&str; 3] = ["kubernetes.io/hostname", "topology.kubernetes.io/zone", "rack"];
const IMAGES: [(&str, i64); 3] = [("small:1", 90 << 20), ("large:1", 900 << 20), ("plain:latest", 400 << 20)];

/// A source of objects that its seed alone decides.
pub struct Generator(Rng);

impl Generator {
    /// Creates a generator.
    pub fn new(seed: u64) -> Self {
        Self(Rng::new(seed))
    }

    /// Returns a number below `end`.
    pub fn below(&mut self, end: usize) -> usize {
        self.0.below(end)
    }

    /// Returns `true` once in `count` calls on average.
    pub fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    /// Returns one of `choices`.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Returns a Namespace.
    pub fn namespace(&mut self, name: &str) -> Value {
        let labels = json!({"team": self.pick(&["a", "b"])});
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
    }

    /// Returns a Service.
    pub fn service(&mut self, name: &str, namespace: &str) -> Value {
        let selector =
            if self.one_in(3) { json!({"tier": self.pick(&TIERS)}) } else { json!({"app": self.pick(&APPS)}) };
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": namespace},
            "spec": {"clusterIP": "None", "selector": selector}})
    }

    /// Returns a Node.
    pub fn node(&mut self, name: &str) -> Value {
        let mut labels = json!({"kubernetes.io/hostname": name, "disk": self.pick(&["ssd", "hdd"])});
        for key in &KEYS[1..] {
            if !self.one_in(8) {
                labels[*key] = json!(self.pick(&["one", "two", "three"]));
            }
        }
        let effects = ["NoSchedule", "PreferNoSchedule"].into_iter().filter(|_| self.one_in(6));
        let taints: Vec<Value> = effects.map(|effect| json!({"key": "special", "effect": effect})).collect();
        let images = IMAGES.iter().filter(|_| self.one_in(2));
        let images: Vec<Value> = images.map(|(name, bytes)| json!({"names": [name], "sizeBytes": bytes})).collect();
        let amounts = json!({"cpu": self.pick(&["2", "4", "7"]), "memory": self.pick(&["4Gi", "9Gi"]), "pods": "12",
            "example.com/gpu": self.pick(&["0", "2", "4"])});
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels},
            "spec": {"taints": taints, "unschedulable": self.one_in(15)},
            "status": {"capacity": amounts, "allocatable": amounts, "images": images}})
    }

    /// Returns the labels of a pod.
    pub fn labels(&mut self) -> Value {
        json!({"app": self.pick(&APPS), "tier": self.pick(&TIERS)})
    }

    /// Returns a Pod with scheduling constraints.
    pub fn pod(&mut self, name: &str) -> Value {
        let image = self.pick(&["small:1", "large:1", "plain"]);
        let mut container = json!({"name": "c", "image": image, "resources": self.resources()});
        if self.one_in(10) {
            container["ports"] = json!([{"containerPort": 80, "hostPort": 80}]);
        }
        let mut spec = json!({"containers": [container], "affinity": self.affinity()});
        if self.one_in(3) {
            spec["tolerations"] = json!([{"key": "special", "operator": "Exists"}]);
        }
        if self.one_in(6) {
            spec["nodeSelector"] = json!({"disk": "ssd"});
        }
        let keys: Vec<&str> = KEYS.into_iter().filter(|_| self.one_in(5)).collect();
        spec["topologySpreadConstraints"] = json!(keys.into_iter().map(|key| self.spread(key)).collect::<Vec<_>>());
        let metadata = json!({"name": name, "namespace": self.pick(&NAMESPACES), "labels": self.labels()});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    }

    fn resources(&mut self) -> Value {
        match self.below(8) {
            0 => json!({}),
            1 => json!({"requests": {"cpu": "1", "example.com/gpu": "1"}, "limits": {"example.com/gpu": "1"}}),
            2 | 3 => json!({"requests": {"cpu": "1300m", "memory": "300Mi"}}),
            _ => json!({"requests": {"cpu": "250m", "memory": "700Mi"}}),
        }
    }

    fn selector(&mut self) -> Value {
        let expression = |operator: &str, values: &[&str]| json!({"matchExpressions": [{"key": "app", "operator": operator, "values": values}]});
        match self.below(10) {
            0 => json!({}),
            1 => expression("In", &[self.pick(&APPS[..2]), self.pick(&APPS[2..])]),
            2 => expression("NotIn", &[self.pick(&APPS)]),
            3 => json!({"matchLabels": self.labels()}),
            _ => json!({"matchLabels": {"app": self.pick(&APPS)}}),
        }
    }

    fn spread(&mut self, key: &str) -> Value {
        let action = self.pick(&["DoNotSchedule", "ScheduleAnyway"]);
        let mut constraint = json!({"topologyKey": key, "maxSkew": 1 + self.below(2), "whenUnsatisfiable": action,
            "labelSelector": self.selector(), "nodeAffinityPolicy": self.pick(&["Honor", "Ignore"]),
            "nodeTaintsPolicy": self.pick(&["Honor", "Ignore"])});
        if action == "DoNotSchedule" && self.one_in(4) {
            constraint["minDomains"] = json!(4);
        }
        constraint
    }

    fn term(&mut self) -> Value {
        let mut term = json!({"topologyKey": self.pick(&KEYS), "labelSelector": self.selector()});
        match self.below(6) {
            0 => term["namespaces"] = json!(NAMESPACES[self.below(2)..][..2].to_vec()),
            1 => term["namespaceSelector"] = json!({"matchLabels": {"team": "a"}}),
            2 => term["namespaceSelector"] = json!({}),
            _ => {}
        }
        term
    }

    fn affinity(&mut self) -> Value {
        let required = "requiredDuringSchedulingIgnoredDuringExecution";
        let preferred = "preferredDuringSchedulingIgnoredDuringExecution";
        let mut affinity = json!({});
        for kind in ["podAffinity", "podAntiAffinity"] {
            let count = if self.one_in(7) { 1 + usize::from(self.one_in(4)) } else { 0 };
            let terms: Vec<Value> = (0..count).map(|_| self.term()).collect();
            let count = if self.one_in(4) { 1 + self.below(2) } else { 0 };
            let weighted: Vec<Value> = (0..count)
                .map(|_| json!({"weight": self.pick(&[1, 30, 100]), "podAffinityTerm": self.term()}))
                .collect();
            affinity[kind][required] = json!(terms);
            affinity[kind][preferred] = json!(weighted);
        }
        let rack =
            |operator: &str| json!({"matchExpressions": [{"key": "rack", "operator": operator, "values": ["one"]}]});
        match self.below(8) {
            0 => affinity["nodeAffinity"][required] = json!({"nodeSelectorTerms": [rack("NotIn")]}),
            1 => affinity["nodeAffinity"][preferred] = json!([{"weight": 7, "preference": rack("In")}]),
            _ => {}
        }
        affinity
    }
}
