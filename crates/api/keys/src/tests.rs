//! Tests of the check, and of the lists against upstream's types.

use std::collections::BTreeMap;

use coracle_json::json;

use super::*;

#[test]
fn each_list_has_exactly_the_keys_of_upstreams_types() {
    let lines = UPSTREAM.lines().filter(|line| !line.starts_with('#') && !line.starts_with("names."));
    let upstream: BTreeMap<&str, &str> = lines.filter_map(|line| line.split_once(": ")).collect();
    let mut compared = BTreeSet::new();

    let mut pending = vec![
        &SECCOMP,
        &CDI,
        &HOSTS_TOML,
        &KUBECONFIG,
        &KUBERC,
        &NODE_SELECTORS,
        &IMAGE_POLICY,
        &EVENT_RATES,
        &TOLERATIONS,
        &LISTENER,
        &GATEWAY_TLS,
        &BACKEND_TLS_POLICY,
    ];
    while let Some(list) = pending.pop() {
        pending.extend(list.nested.iter().map(|(_, inner)| *inner));
        let expected = BTreeSet::from_iter(list.upstream.iter().flat_map(|name| upstream[name].split(' ')));
        assert_eq!(BTreeSet::from_iter(list.keys()), expected, "{:?}", list.upstream);
        compared.extend(list.upstream.iter().copied());
    }
    assert_eq!(compared, BTreeSet::from_iter(upstream.into_keys()));
}

#[test]
fn letter_case_counts_as_the_format_says() {
    let written = json!({"Syscalls": [{"NAMES": ["read"], "errno": "EPERM", "args": null}]});
    let mut document = written.clone();
    assert_eq!(Vec::from_iter(SECCOMP.check(&mut document, Case::Exact).unwrap()), ["Syscalls"]);
    assert_eq!(document, written);

    assert_eq!(Vec::from_iter(SECCOMP.check(&mut document, Case::Any).unwrap()), ["syscalls.errno"]);
    assert_eq!(document, json!({"syscalls": [{"names": ["read"], "errno": "EPERM"}]}));
}

#[test]
fn refusals_name_the_key() {
    let mut twice = json!({"syscalls": [{"action": "a", "Action": "b"}]});
    assert_eq!(SECCOMP.check(&mut twice, Case::Any), Err(Error::Repeated("syscalls.action".into())));
    assert_eq!(LISTENER.check(&mut json!({"filters": [{}]}), Case::Exact), Err(Error::Refused("filters".into())));
    assert!(LISTENER.check(&mut json!({"filters": []}), Case::Exact).is_ok());
}
