//! Writes the seeds of every target to `DIR/TARGET`, the fuzzer's corpus directory.

use std::path::PathBuf;

fn main() -> std::io::Result<()> {
    let dir = PathBuf::from(std::env::args().nth(1).unwrap_or_else(|| "fuzz/corpus".to_owned()));
    for (name, _) in coracle_hostile::TARGETS {
        let target_dir = dir.join(name);
        std::fs::create_dir_all(&target_dir)?;
        for (number, seed) in coracle_hostile::corpus::seeds(name).iter().enumerate() {
            std::fs::write(target_dir.join(format!("seed-{number}")), seed)?;
        }
    }
    Ok(())
}
