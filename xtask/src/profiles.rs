//! Checks the Cargo profiles of the workspace.

#[test]
fn users_get_the_optimization_of_the_packages() {
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().expect("TOML");
    let release = &manifest["profile"]["release"];
    let overrides = release["package"].as_table().expect("overrides");
    assert!(overrides.values().chain([release]).all(|settings| settings["opt-level"].as_integer() != Some(0)));

    let dist = manifest["profile"]["dist"].as_table().expect("a profile");
    assert_eq!(dist.keys().collect::<Vec<_>>(), ["inherits", "lto"]);
}

#[test]
fn only_the_optimized_profile_for_developers_has_symbols() {
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().expect("TOML");
    let strip = |profile: &str| manifest["profile"][profile]["strip"].as_str();
    assert_eq!([strip("release"), strip("fast")], [Some("symbols"), Some("debuginfo")]);
}
