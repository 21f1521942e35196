//! Finds quadratic loops, even those that allocate nothing. It grows all lists of `seeds.yaml`, and compares the
//! instructions of each function at several sizes.
//!
//! In an unoptimized build, the linear work around a loop is done by other functions. So small objects are enough. Only
//! Coracle's functions and closures are judged, which leaves out a loop wholly inside a library, such as `contains`.

mod cachegrind;
mod names;

use std::hint::black_box;

use anyhow::{Result, ensure};
use coracle_growth::{generate, planners, process};

const SIZE_VARIABLE: &str = "GROWTH_SIZE";
const SMALL: usize = 3;
const LARGE: usize = 24;
/// Beyond the cost of one item, linear work grows 11.5 times, and quadratic work at least 70 times.
const RATIO_MAX: u64 = 30;
/// A function in `names::BOUNDED` must exceed this. The gap keeps one near `RATIO_MAX` from failing both checks in turns.
const BOUNDED_RATIO_MIN: u64 = 18;
/// Less than the smallest loop over all pairs of a large list takes.
const NOISE_INSTRUCTIONS: u64 = 2000;
/// The plans of these are products of their lists, which `tests/it` judges. So their lists grow one at a time.
const PRODUCT_KINDS: [&str; 7] =
    ["EndpointSlice", "Endpoints", "Gateway", "HTTPRoute", "Ingress", "NetworkPolicy", "Service"];

#[test]
#[ignore = "slow: CI grows the same objects without Valgrind, in `tests/it`"]
fn no_function_is_quadratic_unless_it_is_charged_or_limited() -> Result<()> {
    let count = |size: usize| cachegrind::count("subprocess_all_seeds", SIZE_VARIABLE, &size.to_string());
    let fixed = count(1)?;
    let small = count(SMALL)?;
    let large = count(LARGE)?;

    let mut found = Vec::new();
    for (symbol, large) in large {
        // What a function does once for each object would hide a short loop in it.
        let fixed = fixed.get(&symbol).copied().unwrap_or(0);
        let small = small.get(&symbol).map_or(0, |small| small.saturating_sub(fixed));
        let large = large.saturating_sub(fixed);
        if large > BOUNDED_RATIO_MIN * small + NOISE_INSTRUCTIONS / 2 {
            found.push((format!("{:#}", rustc_demangle::demangle(&symbol)), [small, large]));
        }
    }
    let growing = Vec::from_iter(found.iter().filter_map(|(symbol, _)| names::own_function(symbol)));
    let outdated = Vec::from_iter(names::BOUNDED.iter().filter(|entry| growing.iter().all(|name| name != *entry)));

    found.retain(|(_, [small, large])| *large > RATIO_MAX * small + NOISE_INSTRUCTIONS);
    ensure!(
        found.iter().any(|(name, _)| name.contains("quadratic_control")),
        "the loop of `quadratic_control` was not found"
    );

    found
        .retain(|(symbol, _)| names::own_function(symbol).is_some_and(|name| !names::BOUNDED.contains(&name.as_str())));
    ensure!(found.is_empty(), "make these linear, or bound them and list them in `names::BOUNDED`: {found:#?}");
    ensure!(outdated.is_empty(), "remove these from `names::BOUNDED`: {outdated:#?}");
    Ok(())
}

#[test]
#[ignore = "the other test runs it under Valgrind"]
fn subprocess_all_seeds() -> Result<()> {
    let size = std::env::var(SIZE_VARIABLE)?.parse()?;
    black_box(quadratic_control(&Vec::from_iter(0..size)));

    let mut reached = Vec::new();
    for seed in generate::seeds().iter().filter(|seed| seed.is_written) {
        let lists = seed.long_lists();
        let together = if PRODUCT_KINDS.contains(&seed.gvk.kind.as_str()) { 1 } else { lists.len() };
        for parts in Vec::from_iter(&lists).chunks(together) {
            let costs = process(seed, parts, size);
            assert_eq!(costs.rejection, None, "{}", seed.gvk.kind);
            reached.extend(costs.reached);
        }
    }
    planners::assert_all_reached(&reached);
    Ok(())
}

/// The test must find this loop in each run.
#[inline(never)]
fn quadratic_control(items: &[usize]) -> bool {
    (0..items.len()).any(|end| items[..end].iter().any(|item| *item > items[end]))
}
