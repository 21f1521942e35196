//! Reads the cases of `coracle why`, which run against a real cluster or a fake one.
//!
//! `== OBJECT | TEXT | ...` begins a case: `why OBJECT` must print each text, and none that begins with `!`. `!own` puts
//! the case into a namespace of its own. The following lines are its objects, as `KIND NAME SPEC`; those before the first
//! case are shared. In a spec, a key that begins with a dot belongs to the object, and `pod` is the spec of a workload's
//! pods. Every object exists twice: `<<A||B>>` is A in the namespace `broken` and B in `fine`.

use coracle_api_meta::{ObjectExt as _, yaml};
use coracle_json::{Value, json};

/// One question and what its report must say.
pub struct Case {
    /// The object's namespace.
    pub namespace: String,
    /// `KIND/NAME`.
    pub object: String,
    /// The expected texts.
    pub texts: Vec<String>,
}

impl Case {
    /// Returns whether a report has each expected text, and none that is excluded.
    pub fn is_met_by(&self, report: &str) -> bool {
        self.texts
            .iter()
            .all(|text| text.strip_prefix('!').map_or(report.contains(text), |text| !report.contains(text)))
    }
}

/// Returns the cases and the objects of the side `broken` or `fine`. `words` are replaced, in order.
pub fn read(file: &str, side: &str, words: &[(&str, String)]) -> (Vec<Case>, Vec<Value>) {
    let namespace = |name: &str| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    let mut cases = Vec::<Case>::new();
    let mut objects = vec![namespace(side)];
    for line in file.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let line = choose(line, side == "broken").replace("SIDE", side);
        let line = words.iter().fold(line, |line, (word, text)| line.replace(word, text));
        let Some(heading) = line.strip_prefix("== ") else {
            objects.push(object(&line, cases.last().map_or(side, |case| &case.namespace), side));
            continue;
        };
        let mut texts: Vec<String> = heading.split(" | ").map(str::to_owned).collect();
        let object = texts.remove(0);
        let mut name = side.to_owned();
        if texts.iter().any(|text| text == "!own") {
            name = format!("{side}-{}", object.replace('/', "-"));
            objects.push(namespace(&name));
        }
        texts.retain(|text| text != "!own");
        cases.push(Case { namespace: name, object, texts });
    }
    (cases, objects)
}

fn choose(line: &str, is_broken: bool) -> String {
    let Some((before, rest)) = line.split_once("<<") else { return line.to_owned() };
    let (both, after) = rest.split_once(">>").expect("the end of a choice");
    let (broken, fine) = both.split_once("||").expect("two choices");
    format!("{before}{}{}", if is_broken { broken } else { fine }, choose(after, is_broken))
}

fn object(line: &str, namespace: &str, side: &str) -> Value {
    let [kind, name, spec] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!("no object: {line}") };
    let text = with_route(spec, &format!("{name}.{side}.test"));
    let fields = yaml::all(&text).unwrap_or_else(|error| panic!("{line}: {error}")).remove(0);
    let version = match kind {
        "Deployment" | "DaemonSet" | "StatefulSet" => "apps/v1",
        "Job" | "CronJob" => "batch/v1",
        "Ingress" | "IngressClass" | "NetworkPolicy" => "networking.k8s.io/v1",
        "HorizontalPodAutoscaler" => "autoscaling/v2",
        "PodDisruptionBudget" => "policy/v1",
        "ClusterRole" | "Role" | "RoleBinding" => "rbac.authorization.k8s.io/v1",
        "StorageClass" => "storage.k8s.io/v1",
        _ => "v1",
    };
    let labels = json!({"app": name});
    let mut object = json!({"apiVersion": version, "kind": kind, "metadata": {"labels": &labels}});
    for (key, value) in fields.as_object().expect("a map").iter() {
        match (key.strip_prefix('.'), key.as_str()) {
            (Some(key), _) => object[key] = value.clone(),
            (None, "pod") => {
                let mut template = json!({"metadata": {"labels": &labels}, "spec": value});
                template["spec"]["terminationGracePeriodSeconds"] = 1.into();
                match kind {
                    "CronJob" => object["spec"]["jobTemplate"]["spec"]["template"] = template,
                    _ => object["spec"]["template"] = template,
                }
            }
            (None, key) => object["spec"][key] = value.clone(),
        }
    }
    if version == "apps/v1" {
        object["spec"]["selector"] = json!({"matchLabels": labels});
    } else if kind == "Pod" {
        object["spec"]["terminationGracePeriodSeconds"] = 1.into();
    }
    object.set_meta("name", name);
    let is_cluster_scoped = ["ClusterRole", "IngressClass", "Node", "PersistentVolume", "StorageClass"].contains(&kind);
    object.set_meta("namespace", if is_cluster_scoped { "" } else { namespace });
    object
}

fn with_route(spec: &str, host: &str) -> String {
    let Some((before, rest)) = spec.split_once("ROUTE(") else { return spec.to_owned() };
    let (backend, after) = rest.split_once(')').expect("the end of a route");
    let (service, port) = backend.split_once(' ').expect("a Service and a port");
    let backend = json!({"service": {"name": service, "port": {"number": port.parse::<u16>().expect("a port")}}});
    let rule = json!({"host": host, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}});
    format!("{before}{rule}{after}")
}
