//! Runs the parsers and the planner without building, for fuzzing.

use std::path::Path;

use coracle_image::ImageConfig;

use crate::pattern::Ignore;
use crate::plan::{BuildArgs, Scope};
use crate::{Dockerfile, Result};

/// Parses a Dockerfile and plans every instruction, each stage on an empty image.
pub fn plan(content: &[u8]) -> Result<()> {
    let dockerfile = Dockerfile::parse("Dockerfile", content)?;
    let mut args = BuildArgs::default();
    dockerfile.global_args.iter().try_for_each(|instruction| args.declare_global(instruction))?;
    for stage in &dockerfile.stages {
        let mut scope = Scope::default();
        let mut image = ImageConfig::default();
        stage.instructions.iter().try_for_each(|instruction| scope.plan(instruction, &mut image, &args).map(drop))?;
    }
    Ok(())
}

/// Returns whether a `.dockerignore` is valid and excludes `path`.
pub fn ignores(content: &[u8], path: &Path) -> bool {
    Ignore::parse(".dockerignore", &crate::parse::decode(content)).is_ok_and(|rules| rules.excludes(path))
}
