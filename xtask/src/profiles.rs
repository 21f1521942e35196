//! Checks the Cargo profiles of the workspace.

/// `dist` inherits the overrides of `release`, which leaves some crates unoptimized.
#[test]
fn packages_have_no_unoptimized_crate() {
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().expect("TOML");
    let overrides = |profile: &str| manifest["profile"][profile]["package"].as_table().expect("overrides");
    let mut effective = overrides("release").clone();
    effective.extend(overrides("dist").clone());
    effective.retain(|_, settings| settings["opt-level"].as_integer() == Some(0));
    assert_eq!(effective.keys().collect::<Vec<_>>(), [""; 0]);
}
