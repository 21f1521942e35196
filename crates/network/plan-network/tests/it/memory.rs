//! The limit on the memory of a namespace's rules.

use coracle_json::{Value, json};
use coracle_plan_network::{Mode, Planner, ServiceName, Settings, namespace_bytes_max};

use crate::{planner, ports, service, slice_of};

fn limited(mode: Mode) -> Planner {
    let mut planner = Planner::new(Settings { mode, ..planner().settings().clone() });
    planner.set_namespace_bytes_max(3300 << 10);
    planner
}

fn is_served(planner: &mut Planner, name: &ServiceName, mut spec: Value, endpoints: u8) -> bool {
    spec["clusterIP"] = "10.96.0.10".into();
    spec["ports"] = ports();
    let endpoints = (0..endpoints).map(|last| json!({"addresses": [format!("10.244.0.{last}")]}));
    planner.set(name, Some(&service(spec)), &[&slice_of(endpoints.collect())]);

    assert_eq!(planner.lacks_memory(name), planner.skipped_ports(name) > 0);
    !planner.lacks_memory(name)
}

#[test]
fn session_affinity_is_limited_for_a_namespace_in_every_mode() {
    let sticky = || json!({"sessionAffinity": "ClientIP", "externalIPs": ["192.0.2.1"]});
    let [first, second, small] = ["a", "b", "c"].map(|name| ServiceName::new("shop", name));
    for mode in Mode::ALL {
        let mut planner = limited(mode);
        assert!(is_served(&mut planner, &first, sticky(), 150));
        assert!(!is_served(&mut planner, &second, sticky(), 70));
        assert!(is_served(&mut planner, &small, sticky(), 5));
        assert!(is_served(&mut planner, &ServiceName::new("bank", "a"), sticky(), 150));
        assert_eq!(planner.with_room("shop"), []);

        planner.set(&first, None, &[]);
        assert_eq!(planner.with_room("shop"), std::slice::from_ref(&second));
        assert!(is_served(&mut planner, &second, sticky(), 70));
    }
}

#[test]
fn a_small_node_serves_hundreds_of_services_with_affinity_and_a_large_one_limits_their_sets() {
    for (memory_bytes, endpoints, expected) in [(2 << 30, 20, 300), (64 << 30, 250, 49)] {
        let mut planner = planner();
        planner.set_namespace_bytes_max(namespace_bytes_max(memory_bytes));

        let names = (0..300).map(|number| ServiceName::new("shop", format!("s{number}")));
        let served =
            names.take_while(|name| is_served(&mut planner, name, json!({"sessionAffinity": "ClientIP"}), endpoints));
        assert_eq!(served.count(), expected);
    }
}

#[test]
fn ipvs_counts_each_endpoint_for_each_address() {
    let spec = json!({"externalIPs": Vec::from_iter((1..100).map(|last| format!("192.0.2.{last}")))});
    let served = Mode::ALL.map(|mode| is_served(&mut limited(mode), &crate::name(), spec.clone(), 100));
    assert_eq!(served, [true, true, false]);
}

#[test]
fn the_api_is_served_in_a_full_namespace() {
    let mut planner = planner();
    planner.set_namespace_bytes_max(0);
    let served =
        ["web", "kubernetes"].map(|name| is_served(&mut planner, &ServiceName::new("default", name), json!({}), 1));
    assert_eq!(served, [false, true]);
}
