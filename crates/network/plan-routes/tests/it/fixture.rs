//! A cluster in memory. Every Service exists with port 80, except those whose name starts with `missing` or
//! `gateway-`.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use coracle_api_meta::{ObjectExt as _, Value, yaml};
use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_json::json;
use coracle_plan_routes::*;
use http::{HeaderMap, HeaderName};

pub const NGINX: &str = "nginx.ingress.kubernetes.io/";
pub const CA: &str = "-----BEGIN CERTIFICATE-----";

pub struct Fixture {
    pub objects: Vec<Value>,
    /// What the control plane would have stored.
    pub ledger: Option<Ledger>,
}

pub struct Compiled {
    pub plan: Plan,
    pub table: Table,
}

impl Fixture {
    pub fn new() -> Fixture {
        let mut fixture = Fixture { objects: Vec::new(), ledger: Some(Ledger::default()) };
        fixture.add("IngressClass", "coracle", "{spec: {controller: coracle.local/ingress}}");
        fixture.annotate("IngressClass", "coracle", class::DEFAULT_ANNOTATION, "true");
        fixture.add("GatewayClass", "coracle", "{spec: {controllerName: coracle.local/gateway}}");
        fixture
    }

    /// Adds the newest object, or replaces one and keeps its age. `key` is `NAMESPACE/NAME` or `NAME`.
    pub fn add(&mut self, kind: &str, key: &str, body: &str) -> &mut Value {
        let (namespace, name) = key.split_once('/').unwrap_or(("", key));
        let position = self.position(kind, key).unwrap_or(self.objects.len());
        let mut object = yaml::all(body).expect("YAML").remove(0);
        object["kind"] = kind.into();
        for (field, value) in [
            ("namespace", namespace),
            ("name", name),
            ("creationTimestamp", &format!("{}-01-01T00:00:00Z", 2000 + position)),
        ] {
            object.set_meta(field, value);
        }
        self.objects.splice(position..self.objects.len().min(position + 1), [object]);
        &mut self.objects[position]
    }

    /// Each rule is `HOST/PATH`, of type `ImplementationSpecific`. The Service has the name of the Ingress.
    pub fn ingress(&mut self, key: &str, rules: &[&str], annotations: &[(&str, &str)]) -> &mut Value {
        let backend = json!({"service": {"name": key.split('/').next_back(), "port": {"number": 80}}});
        let rule = |rule: &&str| {
            let (host, path) = rule.split_at(rule.find('/').expect("a path"));
            json!({"host": host, "http": {"paths": [{"pathType": "ImplementationSpecific", "path": path, "backend": backend.clone()}]}})
        };
        let whole = |name: &str| if name.contains('/') { name.to_owned() } else { format!("{NGINX}{name}") };
        let ingress = self.add("Ingress", key, "{spec: {}}");
        ingress["spec"]["rules"] = rules.iter().map(rule).collect();
        ingress
            .set_meta("annotations", annotations.iter().map(|&(name, value)| (whole(name), value)).collect::<Value>());
        ingress
    }

    pub fn secret(&mut self, key: &str, data: &[(&str, &str)]) {
        let encode =
            |&(key, value): &(&str, &str)| (key.to_owned(), base64::engine::general_purpose::STANDARD.encode(value));
        self.add("Secret", key, "{}")["data"] = data.iter().map(encode).collect();
    }

    pub fn certificate(&mut self, key: &str) {
        self.secret(key, &[("tls.crt", key), ("tls.key", "key")]);
    }

    pub fn annotate(&mut self, kind: &str, key: &str, name: &str, value: &str) {
        let position = self.position(kind, key).expect("the object");
        self.objects[position]["metadata"]["annotations"][name] = value.into();
    }

    pub fn remove(&mut self, kind: &str, key: &str) {
        let position = self.position(kind, key).expect("the object");
        self.objects[position] = Value::Null;
    }

    pub fn get(&self, kind: &str, key: &str) -> Option<&Value> {
        self.objects.get(self.position(kind, key)?)
    }

    /// As the API server does for [`access`].
    pub fn read(&self, collection: &str, namespace: &str, name: &str) -> Vec<Value> {
        if collection == "configmaps" && name == Ledger::NAME {
            return Vec::from_iter(self.ledger.as_ref().map(config_map));
        }
        let is_in = |object: &Value| {
            Kind::of(object)
                .map_or(matches!((object.kind(), collection), ("Node", "nodes") | ("Service", "services")), |kind| {
                    kind.collection() == collection
                })
        };
        let is_named = |object: &Value| {
            [(namespace, object.namespace()), (name, object.name())]
                .iter()
                .all(|(wanted, own)| wanted.is_empty() || wanted == own)
        };
        self.objects.iter().filter(|object| is_in(object) && is_named(object)).cloned().collect()
    }

    pub fn warnings(&self, kind: &str, key: &str) -> String {
        warnings(self.get(kind, key).expect("the object"), &|collection, namespace, name| {
            self.read(collection, namespace, name)
        })
        .join("\n")
    }

    /// The ledger goes through its ConfigMap, and the model through JSON.
    pub fn compile(&mut self) -> Compiled {
        let items = Vec::from_iter(self.objects.iter().filter_map(Item::of));
        let plan = Compiler::default().compile(&items, self.ledger.as_ref(), self);
        self.ledger = Some(Ledger::of(&config_map(&plan.ledger)));
        let sent = coracle_json::to_vec(&Model::default().diff(&plan.model)).expect("JSON");
        let mut model = Model::default();
        model.apply(coracle_json::from_slice(&sent).expect("a change"));
        assert_eq!(model, plan.model);
        Compiled { table: Table::new(&model.hosts, &Table::default()), plan }
    }

    fn position(&self, kind: &str, key: &str) -> Option<usize> {
        let (namespace, name) = key.split_once('/').unwrap_or(("", key));
        self.objects
            .iter()
            .position(|object| (object.kind(), object.namespace(), object.name()) == (kind, namespace, name))
    }
}

fn config_map(ledger: &Ledger) -> Value {
    json!({"data": ledger.to_data().into_iter().collect::<Value>()})
}

impl Cluster for Fixture {
    fn service(&self, namespace: &str, name: &str) -> Known<Arc<Service>> {
        let usual = json!({"spec": {"ports": [{"name": "web", "port": 80}]}});
        match self.get("Service", &format!("{namespace}/{name}")) {
            None if name.starts_with("missing")
                || name.starts_with("gateway-")
                || matches!(namespace, "example" | "test") =>
            {
                Known::Missing
            }
            own => {
                Known::Found(Arc::new(coracle_api_types::Object::from_value(own.unwrap_or(&usual)).expect("a Service")))
            }
        }
    }

    fn content(&self, reference: &Reference) -> Known<Arc<Content>> {
        let kind = if reference.resource == "secrets" { "Secret" } else { "ConfigMap" };
        let object = self.get(kind, &format!("{}/{}", reference.namespace, reference.name));
        object.map_or(Known::Missing, |object| Known::Found(Arc::new(Content::of(reference.resource, object))))
    }

    fn namespace_labels(&self, name: &str) -> Known<BTreeMap<String, String>> {
        Known::Found([("name".to_owned(), name.to_owned())].into())
    }
}

impl Compiled {
    /// Takes `[METHOD ]URL[ NAME:VALUE]...`, and returns a status, or the Service and what it gets in place of the path.
    pub fn ask(&self, line: &str) -> String {
        self.with(line, |request, found| {
            let Some(found) = found else { return "404".to_owned() };
            let backend = found.backend(request, 30);
            let refused = found.route.closed.or((!found.route.admits(request.client)).then_some(403));
            let outcome = found.outcome.clone().unwrap_or_default();
            match (
                refused.or(outcome.refusal),
                outcome.reply.or(found.redirect(request)),
                found.target(request),
                backend,
            ) {
                (Some(status), ..) => status.to_string(),
                (_, Some((status, location)), ..) => format!("{status} {location}").trim().to_owned(),
                (_, _, Err(BadPath), _) => "400".to_owned(),
                (.., None) => "500".to_owned(),
                (.., Some(Backend { closed: Some(status), .. })) => status.to_string(),
                (_, _, Ok(target), Some(backend)) => {
                    format!("{} {}", backend.endpoints.trim_end_matches(":web"), target.unwrap_or_default())
                        .trim()
                        .to_owned()
                }
            }
        })
    }

    #[track_caller]
    pub fn check(&self, cases: &[(&str, &str)]) {
        for (line, expected) in cases {
            assert_eq!(self.ask(line), *expected, "{line}");
        }
    }

    pub fn route(&self, line: &str) -> Arc<Route> {
        self.with(line, |_, found| found.expect("a route").route.clone())
    }

    /// Returns the Secret of the certificate, or the Service that gets the connection.
    pub fn tls(&self, port: u16, name: &str) -> String {
        match self.table.tls(([192, 0, 2, 1], port).into(), name) {
            None => "none".to_owned(),
            Some(Tls::Terminate { certificates, .. }) => certificates.join(" "),
            Some(Tls::Passthrough(route)) => format!("passthrough {}", route.backends[0].endpoints),
            Some(Tls::Stream { route, .. }) => format!("stream {}", route.backends[0].endpoints),
        }
    }

    pub fn reasons(&self, title: &str) -> Vec<&'static str> {
        self.plan
            .reports
            .get(title)
            .into_iter()
            .flat_map(|report| &report.problems)
            .map(|(reason, _)| *reason)
            .collect()
    }

    /// The client is 198.51.100.7, and the local address 192.0.2.1 or that of the header `local`.
    fn with<T>(&self, line: &str, run: impl FnOnce(&Request<'_>, Option<Found<'_>>) -> T) -> T {
        let mut words = line.split(' ').peekable();
        let method = words.next_if(|word| !word.contains('/')).unwrap_or("GET");
        let url = words.next().expect("a URL");
        let (https, url) = url.strip_prefix("https://").map_or((false, url), |rest| (true, rest));
        let (authority, target) = url.split_at(url.find('/').expect("a path"));
        let (host, port) = authority
            .split_once(':')
            .map_or((authority, if https { 443 } else { 80 }), |(host, port)| (host, port.parse().expect("a port")));
        let (raw_path, query) = target.split_once('?').map_or((target, None), |(path, query)| (path, Some(query)));
        let header = |(name, value): (&str, &str)| {
            (name.parse::<HeaderName>().expect("a name"), value.parse().expect("a value"))
        };
        let headers: &HeaderMap = &words.filter_map(|word| word.split_once(':')).map(header).collect();
        let local =
            headers.get("local").map_or("192.0.2.1", |ip| ip.to_str().expect("text")).parse().expect("an address");
        let path = &normalize(raw_path).expect("a valid path");
        let client = [198, 51, 100, 7].into();
        let request = Request { port, local, https, client, method, authority, host, path, raw_path, query, headers };
        run(&request, self.table.route(&request))
    }
}
