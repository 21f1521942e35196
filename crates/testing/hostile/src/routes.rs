//! The fuzz target for Ingresses, routes and the paths of requests.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_json::json;
use coracle_plan_routes::{
    Cluster, Compiler, Content, Item, Known, Model, Reference, Request, Table, class, normalize,
};

/// The path of a request, the path of a rule, and annotations of ingress-nginx, one on each line.
pub(crate) const SEEDS: [&str; 5] = [
    "/a/d\n/a(/|$)(.*)\nuse-regex true\nrewrite-target /$2?h=$host\nx-forwarded-prefix /a\nproxy-body-size 8m",
    "/\n/\napp-root /é\npermanent-redirect https://b.test${request_uri}\nserver-alias *.c.test\nproxy-read-timeout 9s",
    "/a//./%2e\n/a/*\nauth-url http://$host/a?$args\nauth-signin /in?x=1\nallowlist-source-range 127.0.0.0/8,::1\nlimit-rps 5",
    "/a\n/a\nenable-cors true\ncors-allow-origin https://*.a.test:1\naffinity cookie\nupstream-hash-by $cookie_a$http_b",
    "/a;b\n/a\nserver-snippet location ~ ^/b { deny ::1; }\nconfiguration-snippet if ($uri ~ '(a)') { rewrite ^ /b$1; }",
];

/// Compiles an Ingress and an HTTPRoute from the lines of the input, and routes a request through each.
pub fn routes(data: &[u8]) {
    targets(&String::from_utf8_lossy(data));
}

/// Returns the rewritten targets of the requests of [`routes`].
pub fn targets(input: &str) -> Vec<String> {
    let mut lines = input.lines();
    let raw_path = lines.next().unwrap_or_default();
    let items = items(lines.next().unwrap_or_default(), lines);
    let plan = Compiler::default().compile(&items, None, &AnyService);
    // No input is large enough for the budget, so this is a panic that the compiler has contained.
    let mut problems = plan.reports.values().flat_map(|report| &report.problems);
    assert_eq!(problems.find(|(reason, _)| *reason == "SetAside"), None);

    let sent = coracle_json::to_vec(&plan.model).expect("a model is JSON");
    let model: Model = coracle_json::from_slice(&sent).expect("the proxy can read the model");
    let table = Table::new(&model.hosts, &Table::default());
    let Ok(path) = normalize(raw_path) else { return Vec::new() };

    let target = |host: &'static str| {
        let request = Request {
            port: 80,
            local: Ipv4Addr::LOCALHOST.into(),
            https: false,
            client: Ipv4Addr::LOCALHOST.into(),
            method: "GET",
            authority: host,
            host,
            path: &path,
            raw_path,
            query: None,
            headers: &http::HeaderMap::new(),
        };
        let found = table.route(&request)?;
        let _ = (found.redirect(&request), found.backend(&request, 0));
        found.target(&request).ok()?
    };
    ["ingress.test", "route.test"].into_iter().filter_map(target).collect()
}

fn items<'a>(path: &str, annotations: impl Iterator<Item = &'a str>) -> Vec<Item> {
    let mut metadata = json!({"name": "a", "namespace": "n"});
    for (name, value) in annotations.filter_map(|line| line.split_once(' ')) {
        metadata["annotations"][format!("nginx.ingress.kubernetes.io/{name}").as_str()] = value.into();
    }

    let paths = json!([{"path": path, "pathType": "ImplementationSpecific",
        "backend": {"service": {"name": "s", "port": {"number": 80}}}}]);
    let rule = |kind: &str| {
        json!({"matches": [{"path": {"type": kind, "value": path}}], "backendRefs": [{"name": "s", "port": 80}],
            "filters": [{"type": "URLRewrite",
                "urlRewrite": {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": path}}}]})
    };
    let objects = [
        json!({"kind": "IngressClass", "metadata": {"name": class::NAME}, "spec": {"controller": class::CONTROLLER}}),
        json!({"kind": "GatewayClass", "metadata": {"name": class::NAME},
            "spec": {"controllerName": class::GATEWAY_CONTROLLER}}),
        json!({"kind": "Gateway", "metadata": metadata.clone(),
            "spec": {"gatewayClassName": class::NAME, "listeners": [{"name": "l", "port": 80, "protocol": "HTTP"}]}}),
        json!({"kind": "HTTPRoute", "metadata": metadata.clone(), "spec": {"parentRefs": [{"name": "a"}],
            "hostnames": ["route.test"], "rules": [rule("PathPrefix"), rule("RegularExpression")]}}),
        json!({"kind": "Ingress", "metadata": metadata,
            "spec": {"ingressClassName": class::NAME, "rules": [{"host": "ingress.test", "http": {"paths": paths}}]}}),
    ];
    objects.iter().filter_map(Item::of).collect()
}

/// A cluster in which every Service exists, and nothing else.
struct AnyService;

impl Cluster for AnyService {
    fn service(&self, _: &str, _: &str) -> Known<Arc<Service>> {
        let service = json!({"metadata": {}, "spec": {"ports": [{"port": 80}]}});
        Known::Found(Arc::new(Service::from_value(&service).expect("a Service")))
    }

    fn content(&self, _: &Reference) -> Known<Arc<Content>> {
        Known::Missing
    }

    fn namespace_labels(&self, _: &str) -> Known<BTreeMap<String, String>> {
        Known::Missing
    }
}
