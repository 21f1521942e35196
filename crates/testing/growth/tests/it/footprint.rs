//! Compares the estimate that the store's limit counts with what an informer's copy allocates.

use coracle_api_footprint::decoded_bytes;
use coracle_api_types::Object;
use coracle_growth::generate::seeds;
use coracle_growth::largest::{self, collection};
use k8s_openapi::api::{apps, autoscaling, batch, core, discovery, networking, rbac, resource};

fn check<K: Object>() {
    let seed = seeds().into_iter().find(|seed| seed.gvk.kind == K::KIND).expect("a seed");
    let collection = collection(&seed.gvk).expect("a built-in kind");
    let mut compared = 0;
    for part in seed.parts().iter().filter(|part| part.has_items) {
        let json = seed.build(&[part], 100).to_string();
        let mut cached = None;
        let memory = allocation_counter::measure(|| cached = K::decode_for_cache(json.as_bytes()).ok());
        // The generator gives some fields a form that only the API server accepts.
        if cached.is_none() {
            continue;
        }

        let actual = memory.bytes_current as usize;
        let estimate = decoded_bytes(&collection, json.as_bytes());
        assert!(estimate >= actual, "{} {}: {estimate} for {actual} bytes", K::KIND, part.name());
        assert!(estimate < 2 * actual + (64 << 10), "{} {}: {estimate} for {actual} bytes", K::KIND, part.name());
        compared += 1;
    }
    assert!(compared > 0, "{}", K::KIND);
}

#[test]
fn the_estimate_covers_a_decoded_object() {
    check::<core::v1::Pod>();
    check::<core::v1::Service>();
    check::<core::v1::Endpoints>();
    check::<core::v1::LimitRange>();
    check::<core::v1::ServiceAccount>();
    check::<apps::v1::ControllerRevision>();
    check::<apps::v1::Deployment>();
    check::<apps::v1::StatefulSet>();
    check::<autoscaling::v2::HorizontalPodAutoscaler>();
    check::<batch::v1::Job>();
    check::<discovery::v1::EndpointSlice>();
    check::<networking::v1::Ingress>();
    check::<networking::v1::NetworkPolicy>();
    check::<rbac::v1::Role>();
    check::<resource::v1::ResourceClaim>();
}

#[test]
fn the_largest_slice_has_about_1000_endpoints() {
    let seed = seeds().into_iter().find(|seed| seed.gvk.kind == "EndpointSlice").expect("a seed");
    let part = seed.long_lists().into_iter().find(|part| part.name() == "endpoints").expect("a list");
    assert!((900..=1000).contains(&largest::size(&seed, &part)));
}
