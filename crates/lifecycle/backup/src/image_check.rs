//! Verifies the images of one node in a backup.

use std::io::{self, Read};

use crate::wire;

/// Reads a section of images to its end. Returns a line for each bad image, or `None` if the writer gave the section up.
pub(crate) fn check(node: &str, body: &mut (dyn Read + Send)) -> io::Result<Option<Vec<String>>> {
    let mut body = Watched { body, error: None };
    let found = coracle_image::find_bad_images(&mut body);
    let is_whole = match body.error {
        Some(error) if wire::is_failure(&error) => false,
        Some(error) => return Err(error),
        None => wire::skip(body.body)?,
    };

    let lines = match found {
        Ok(bad) => bad.iter().map(|it| format!("image {} of node {node}: {}", it.name, it.error)).collect(),
        Err(error) => vec![format!("the images of node {node}: {error}")],
    };
    Ok(is_whole.then_some(lines))
}

/// Ends at the first error and keeps it, so that damage to the backup is not taken for damage to an image.
struct Watched<'a> {
    body: &'a mut (dyn Read + Send),
    error: Option<io::Error>,
}

impl Read for Watched<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.error.is_none() {
            match self.body.read(buffer) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => self.error = Some(error),
                result => return result,
            }
        }
        Ok(0)
    }
}
