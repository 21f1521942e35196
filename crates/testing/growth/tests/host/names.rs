//! Decides by its name whether a function may grow faster than its input.

/// Each entry is a crate, and a module, type or function in it.
const BOUNDED: &[(&str, &str)] = &[
    // These loops charge the budget, or their callers do.
    ("coracle_api_access", "extended_resources"),
    ("coracle_api_access", "admission::tolerations"),
    ("coracle_api_meta", "str_at"),
    ("coracle_json", "str_at"),
    ("coracle_plan_network", "port_numbers"),
    ("coracle_plan_policy", "peer_rules"),
    ("coracle_plan_policy", "ranges::merge"),
    ("coracle_plan_routes", "compare"),
    ("coracle_plan_routes", "covers"),
    ("coracle_plan_routes", "listener::mode"),
    // Each term of a pod can repeat the others, for which `Counters::get` charges.
    ("coracle_plan_core", "select::size"),
    ("coracle_plan_scheduler", "PodIndex"),
    ("coracle_plan_scheduler", "constraints"),
    ("coracle_plan_scheduler", "counters"),
    ("coracle_plan_scheduler", "hash_of"),
    ("coracle_plan_scheduler", "query"),
    // Limited by `SMALL_MAX`.
    ("coracle_json", "Map::find"),
    // Limited by `COMPARED_MAX`.
    ("coracle_api_rules", "overlaps"),
    // The Gateway API's CRDs limit the headers and parameters of a match.
    ("coracle_plan_routes", "Reader::values"),
    // They compare keys. Sorting and B-trees are quadratic for a few items.
    ("coracle_api_merge", "descend"),
    ("coracle_api_merge", "values::compare"),
    ("coracle_api_meta", "is_everything"),
    ("coracle_plan_policy", "sort_key"),
];

/// Returns whether a function is Coracle's and not in [`BOUNDED`]. Methods of foreign traits, such as `cmp`, are left
/// out: they are called by loops elsewhere.
pub fn must_be_linear(name: &str) -> bool {
    // rustc's two manglings differ in their brackets, and only one has type arguments.
    let name = name.replace("::<impl ", " impl ");
    let path = name.split("::<").next().unwrap_or_default().replace(['<', '>'], "");

    let is_foreign = |word| path.split_once(word).is_some_and(|(_, of)| !of.starts_with("coracle_"));
    let is_bounded = BOUNDED.iter().any(|(package, item)| path.starts_with(package) && path.contains(item));
    path.starts_with("coracle_") && !is_foreign(" as ") && !is_foreign(" impl ") && !is_bounded
}

#[test]
fn both_manglings_are_read() {
    for (name, expected) in [
        ("<coracle_plan_routes::Reader>::values::{closure#1}", false),
        ("coracle_plan_routes::Reader::values::{{closure}}", false),
        ("<coracle_nft::Value as core::cmp::Ord>::cmp", false),
        ("coracle_nft::_::<impl serde::Serialize for coracle_nft::Value>::serialize", false),
        ("core::ptr::drop_in_place::<coracle_nft::Value>", false),
        ("<coracle_nft::Value as coracle_nft::Render>::render", true),
        ("coracle_nft::diff::<impl coracle_nft::Parts>::changes", true),
        ("coracle_plan_routes::each::<coracle_plan_routes::covers>", true),
    ] {
        assert_eq!(must_be_linear(name), expected, "{name}");
    }
}
