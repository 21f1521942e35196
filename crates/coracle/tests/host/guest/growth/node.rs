//! A node in a guest, with a tenant's namespace to fill and a neighbor that must stay served.

use coracle_api_meta::{GroupVersion, ObjectExt as _};
use coracle_api_types::catalogue::find_kind;
use coracle_json::{Value, json};
use coracle_testkit::wait_for;

use super::shapes::pod;
use super::usage::Usage;
use crate::guest::{GuestCluster, TIMEOUT};

/// The namespace of the generated objects.
const TENANT: &str = "n";
const NEIGHBOR: &str = "default";

pub struct Node<'a> {
    cluster: &'a GuestCluster,
    idle: Usage,
    /// The paths of what the previous check has left.
    leftovers: Vec<String>,
}

impl<'a> Node<'a> {
    pub fn new(cluster: &'a GuestCluster) -> Self {
        Self { idle: Usage::measure(cluster), cluster, leftovers: Vec::new() }
    }

    /// Lets `fill` act in a new namespace. Then a new pod of the neighbor must be served, and the usage be within bounds.
    pub fn check(&mut self, shape: &str, fill: impl FnOnce(&Self)) {
        for path in &self.leftovers {
            self.request("delete", path, None).expect("deleted");
            wait_for(&format!("the end of {path}"), TIMEOUT, || {
                self.request("get", path, None).is_err_and(|error| error.contains("NotFound"))
            });
        }
        let namespace =
            json!({"metadata": {"name": TENANT, "labels": {"pod-security.kubernetes.io/enforce": "baseline"}}});
        self.request("create", "/api/v1/namespaces", Some(&namespace)).expect("a namespace");
        self.wait_for_text("serviceaccounts", "default");

        fill(self);
        self.serve_neighbor();
        Usage::measure(self.cluster).check(shape, &self.idle);

        let paths = [TENANT, &format!("{NEIGHBOR}/pods/web"), &format!("{NEIGHBOR}/services/web")];
        self.leftovers = paths.map(|path| format!("/api/v1/namespaces/{path}")).into();
    }

    /// Creates an object of the tenant. Returns it, or the server's error.
    pub fn create(&self, object: &Value) -> Result<String, String> {
        self.request("create", &path(TENANT, object), Some(object))
    }

    pub fn replace(&self, object: &Value) {
        self.request("replace", &format!("{}/{}", path(TENANT, object), object.name()), Some(object))
            .expect("replaced");
    }

    /// Creates the object of this size, or else the first smaller one that the server accepts.
    pub fn create_largest(&self, mut size: usize, build: impl Fn(usize) -> Value) {
        while let Err(error) = self.create(&build(size)) {
            println!("{size} items are refused: {error:.200}");
            assert!(size > 1, "no size is accepted\n{}", self.cluster.log());
            size = size * 3 / 4;
        }
        println!("{size} items are accepted");
    }

    /// No controller removes those of a generated object, so its namespace would never end.
    pub fn remove_finalizers(&self, object: &Value) {
        if object["metadata"]["finalizers"].is_null() {
            return;
        }

        let patch = r#"--patch={"metadata":{"finalizers":null}}"#;
        let _ = self.cluster.kubectl.ok(&["patch", "-n", TENANT, object.kind(), object.name(), "--type=merge", patch]);
    }

    /// Creates objects until the namespace has its share of the store.
    pub fn fill_store(&self, build: impl Fn(usize) -> Value) {
        let error = (0..100).find_map(|index| self.create(&build(index)).err()).expect("a refusal");
        assert!(error.contains("--store-size-limit"), "{error:.500}");
    }

    /// Waits until the tenant's objects of a core resource contain `text`.
    pub fn wait_for_text(&self, resource: &str, text: &str) {
        wait_for(&format!("{text:?} in {resource}"), TIMEOUT, || {
            let found = self.request("get", &format!("/api/v1/namespaces/{TENANT}/{resource}"), None)?;
            if found.contains(text) { Ok(()) } else { Err(format!("{found:.5000}")) }
        });
    }

    /// This takes the scheduler, the controllers, the kubelet and the proxy, which have seen the tenant's objects first.
    fn serve_neighbor(&self) {
        let mut server = pod("web");
        server["spec"]["containers"][0]["command"] = json!(["httpd", "-f", "-h", "/etc"]);
        self.request("create", &path(NEIGHBOR, &server), Some(&server)).expect("the neighbor's pod");

        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
            "spec": {"selector": {"app": "web"}, "sessionAffinity": "ClientIP", "ports": [{"port": 80}]}});
        let created =
            self.request("create", &path(NEIGHBOR, &service), Some(&service)).expect("the neighbor's Service");
        let created: Value = coracle_json::from_str(&created).expect("JSON");

        let get = format!("timeout 5 wget -qO- http://{}/passwd", created.str_at(&["spec", "clusterIP"]));
        wait_for("a response of the neighbor's pod", TIMEOUT, || self.cluster.guest.ok(&get, TIMEOUT));
    }

    /// Raw requests spare the guest discovery and OpenAPI.
    fn request(&self, verb: &str, path: &str, body: Option<&Value>) -> Result<String, String> {
        let mut arguments = vec![verb, "--raw", path];
        arguments.extend(body.map(|_| "--filename=-"));
        arguments.extend((verb == "replace").then_some("--validate=false"));
        let (succeeded, text) =
            self.cluster.kubectl.with_input(&arguments, &body.map(Value::to_string).unwrap_or_default());
        if succeeded { Ok(text) } else { Err(text) }
    }
}

fn path(namespace: &str, object: &Value) -> String {
    let api = GroupVersion::parse(object.api_version()).unwrap_or_default();
    let row = find_kind(&api.group, &api.version, object.kind()).expect("a built-in kind");
    let root = if row.group.is_empty() { "api" } else { "apis" };
    format!("/{root}/{}/namespaces/{namespace}/{}", object.api_version(), row.plural)
}
