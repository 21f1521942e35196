//! Checks that every name in Coracle's domain is declared in `well-known`, and so is on its reference page.

#[test]
fn no_other_crate_spells_out_our_names() -> anyhow::Result<()> {
    let crates = crate::dist::workspace().join("crates");
    let mut found = Vec::new();
    for file in crate::rust_files(&crates)? {
        let name = file.strip_prefix(&crates)?.display().to_string();
        let source = std::fs::read_to_string(&file)?;
        let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        if !name.contains("test") && !name.starts_with("api/well-known") && product.contains("\"coracle.local/") {
            found.push(name);
        }
    }
    assert!(found.is_empty(), "use coracle_well_known::names in {found:#?}");
    Ok(())
}
