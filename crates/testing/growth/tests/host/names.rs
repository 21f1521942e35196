//! Decides by its name whether a function may grow faster than its input.

/// Each entry is a whole result of [`own_function`], and must be found to grow faster than its input.
pub const BOUNDED: &[&str] = &[
    // These loops charge the budget, or their callers do.
    "coracle_api_access::admission::extended_resources::mutate",
    "coracle_api_access::admission::tolerations::includes",
    "coracle_api_access::admission::tolerations::merge",
    "coracle_api_meta::object::ObjectExt::str_at",
    "coracle_plan_network::endpoints::port_numbers",
    "coracle_plan_policy::layout::Builder::names_dns",
    "coracle_plan_policy::layout::Builder::peer_rules",
    "coracle_plan_policy::policy::Peer::selects",
    "coracle_plan_policy::ranges::merge",
    "coracle_plan_routes::gateway::listener::Listener::compare",
    "coracle_plan_routes::table::covers",
    "coracle_plan_routes::gateway::listener::mode",
    // Each term of a pod can repeat the others, for which `Counters::get` charges.
    "coracle_plan_core::select::size",
    "coracle_plan_scheduler::cluster::pods::PodIndex::visit",
    "coracle_plan_scheduler::plugins::topology_spread::TopologySpread::constraints",
    "coracle_plan_scheduler::cluster::counters::Counters::build",
    "coracle_plan_scheduler::cluster::counters::Counters::get",
    "coracle_plan_scheduler::cluster::counters::Counters::partition",
    "coracle_plan_scheduler::cluster::counters::Subject::parts",
    "coracle_plan_scheduler::cluster::counters::Topology::parts",
    "coracle_plan_scheduler::hash_of",
    "coracle_plan_scheduler::cluster::query::PodQuery::alternatives",
    "coracle_plan_scheduler::cluster::query::PodQuery::required_labels",
    "coracle_plan_scheduler::cluster::query::bloom",
    "coracle_plan_scheduler::cluster::query::label_hash",
    "coracle_plan_scheduler::cluster::query::namespace_hash",
    // Limited by `SMALL_MAX`.
    "coracle_json::map::Map::find",
    // Limited by `COMPARED_MAX`.
    "coracle_api_rules::validate::pod::overlaps::File::overlaps",
    "coracle_api_rules::validate::pod::overlaps::check_file",
    // The Gateway API's CRDs limit the headers and parameters of a match.
    "coracle_plan_routes::gateway::rules::Reader::values",
    // They compare keys. Sorting and B-trees are quadratic for a few items.
    "coracle_api_merge::fields::set::FieldSet::descend",
    "coracle_api_merge::values::compare",
    "coracle_api_merge::values::compare_numbers",
    "coracle_api_meta::selector::LabelSelector::is_everything",
    "coracle_plan_policy::policy::Selector::sort_key",
];

/// Returns the path of the function that a symbol or its closure belongs to, if the function is Coracle's. Methods of
/// foreign traits, such as `cmp`, are left out: they are called by loops elsewhere.
pub fn own_function(symbol: &str) -> Option<String> {
    // rustc's two manglings name a method differently, and only one has type arguments.
    let symbol = symbol.split_once("::<impl ").map_or(symbol, |(_, implemented)| implemented);
    let path = without_arguments(symbol.trim_start_matches('<'));
    let segments = path.split("::").filter(|segment| !segment.is_empty() && !segment.starts_with('{'));
    let path = Vec::from_iter(segments).join("::");

    let (owner, function) = path.rsplit_once("::")?;
    let as_trait = owner.split_once(" as ").map(|(_, name)| name);
    let owner = as_trait.or(owner.split(" for ").next())?;
    owner.starts_with("coracle_").then(|| format!("{owner}::{function}"))
}

fn without_arguments(symbol: &str) -> String {
    let mut depth = 0_usize;
    let is_outside = |letter: &char| {
        match letter {
            '<' => depth += 1,
            '>' => depth = depth.saturating_sub(1),
            _ => return depth == 0,
        }
        false
    };
    symbol.replace("->", "").chars().filter(is_outside).collect()
}

#[test]
fn both_manglings_are_read() {
    for (name, expected) in [
        ("<coracle_plan_routes::Reader>::values::{closure#1}", Some("coracle_plan_routes::Reader::values")),
        ("coracle_plan_routes::Reader::values::{{closure}}", Some("coracle_plan_routes::Reader::values")),
        ("<coracle_nft::Value as core::cmp::Ord>::cmp", None),
        ("coracle_nft::_::<impl serde::Serialize for coracle_nft::Value>::serialize", None),
        ("core::ptr::drop_in_place::<coracle_nft::Value>", None),
        ("<coracle_nft::Value as coracle_nft::Render>::render", Some("coracle_nft::Render::render")),
        ("coracle_nft::diff::<impl coracle_nft::Parts>::changes", Some("coracle_nft::Parts::changes")),
        ("coracle_plan_routes::each::<coracle_plan_routes::covers>", Some("coracle_plan_routes::each")),
    ] {
        assert_eq!(own_function(name).as_deref(), expected, "{name}");
    }
}
