//! Finds the last lines of a file by reading it from its end.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

const BLOCK_BYTES: usize = 32 << 10;

/// Returns the offset of the last `wanted` complete lines, and their number. That is lower if the file has fewer.
pub(super) fn find_tail(file: &File, wanted: usize) -> io::Result<(u64, usize)> {
    // The start of a sparse log may be a hole of any size.
    let first = match seek(file, SeekFrom::Data(0)) {
        Err(Errno::NXIO) => return Ok((0, 0)),
        other => other?,
    };

    let mut buffer = vec![0; BLOCK_BYTES];
    let mut end = file.metadata()?.len();
    let mut lines = 0;
    while end > first {
        let start = end.saturating_sub(BLOCK_BYTES as u64).max(first);
        let length = file.read_at(&mut buffer[..(end - start) as usize], start)?;
        for (index, _) in buffer[..length].iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
            if lines == wanted {
                return Ok((start + index as u64 + 1, lines));
            }
            lines += 1;
        }
        end = start;
    }
    Ok((0, lines))
}
