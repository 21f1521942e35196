//! The fuzz target for backup files.

use coracle_backup::internals::{seal, short_sections, verify};

const FIXTURE: &[u8] = include_bytes!("../../../coracle/tests/backup-1/plain.backup");

/// Verifies the input as a whole file, and as the sections of a file whose checksums are right.
pub fn backup(data: &[u8]) {
    for file in [data, &seal(data).expect("writing to memory")] {
        let _ = verify(file).map(|summary| summary.to_string());
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let sections = short_sections(FIXTURE).expect("the fixture is valid");
    let file = seal(&sections).expect("writing to memory");
    vec![sections, file]
}
