//! The comparison with real nginx, a host test, leaves out no annotation without a reason.

use std::collections::BTreeSet;

use coracle_api_meta::{Value, yaml};
use coracle_plan_routes::HONORED_ANNOTATIONS;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../coracle/tests/host/ingress/nginx");

fn read(name: &str) -> Value {
    let text = std::fs::read_to_string(format!("{DIRECTORY}/{name}")).expect("a file");
    yaml::all(&text).expect("YAML").remove(0)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().expect("a list").iter()
}

#[test]
fn each_honored_annotation_is_compared_with_nginx_or_has_a_reason() {
    let cases = read("cases.yaml");
    let mut compared = BTreeSet::new();
    for (host, case) in cases.as_object().expect("hosts").iter() {
        assert!(items(&case["requests"]).next().is_some(), "{host} has no request");
        for ingress in items(&case["ingresses"]) {
            compared.extend(ingress.as_object().expect("an Ingress").keys().map(String::as_str));
        }
    }

    let reasons = read("not-compared.yaml");
    let explained = items(&reasons).filter(|entry| entry["reason"].as_str().is_some_and(|text| !text.is_empty()));
    let explained = BTreeSet::from_iter(explained.flat_map(|entry| items(&entry["names"])).filter_map(Value::as_str));

    let left_out = BTreeSet::from_iter(HONORED_ANNOTATIONS.iter().copied().filter(|name| !compared.contains(name)));
    assert_eq!(left_out, explained);
}
