//! What the fuzz target uses: the passes of a move, without a connection.

use std::io;
use std::path::Path;

use crate::tree::{Draft, Pass, Source, unpack_pass};

/// Returns a draft of the directory `root`, and the last pass after `change` has run.
pub fn pack_passes(root: &Path, change: &dyn Fn() -> io::Result<()>) -> io::Result<Vec<u8>> {
    let scratch = tempfile::tempdir()?;
    let mut source = Source::open(root, scratch.path())?;
    let mut passes = Vec::new();
    source.draft(&mut passes, &|| Ok(()))?;
    change()?;
    source.last_pass(&mut passes, &|| Ok(()))?;
    Ok(passes)
}

/// Writes passes to the empty directory `root`, up to the last pass.
pub fn unpack_passes(mut passes: &[u8], root: &Path) -> io::Result<()> {
    let mut draft = Draft::new(root.to_owned());
    while unpack_pass(&mut passes, &mut draft)?.0 == Pass::Early {}
    Ok(())
}
