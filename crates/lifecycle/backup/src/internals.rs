//! What the fuzz targets use. Checksums and compression would reject almost every mutation of a file, so they also
//! mutate the sections inside.

use std::io::Write as _;

use anyhow::Result;
use coracle_volumes::wire;

use crate::archive::{self, Section};
use crate::{Summary, envelope};

/// Verifies a file that is not encrypted, as a restore does first.
pub fn verify(file: &[u8]) -> Result<Summary> {
    Summary::read(Box::new(file), None, &mut drop)
}

/// Wraps any bytes as the sections of a file.
pub fn seal(sections: &[u8]) -> Result<Vec<u8>> {
    let mut file = Vec::new();
    let mut out = zstd::Encoder::new(envelope::Writer::new(&mut file, None, envelope::VERSION)?, 1)?;
    out.write_all(sections)?;
    out.finish()?.finish()?;
    Ok(file)
}

/// Returns the sections of a file, without images, certificates and all objects but one.
pub fn short_sections(file: &[u8]) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    archive::read(Box::new(file), None, &mut |section, body| {
        let mut kept = Vec::new();
        match &section {
            Section::File { name, .. } if name != "encryption.key" => return Ok(()),
            Section::Images { .. } => {}
            Section::Objects {} => {
                let mut last = None;
                archive::read_objects(body, &mut |object| last = Some(object))?;
                last.iter().try_for_each(|object| archive::put_object(&mut kept, object))?;
            }
            _ => _ = body.read_to_end(&mut kept)?,
        }
        wire::put_bytes(&mut out, &coracle_json::to_vec(&section)?)?;
        wire::put_chunks(&mut out, |body: &mut dyn std::io::Write| Ok(body.write_all(&kept)?))
    })?;
    Ok(out)
}
