//! A copy of a store that may be in use: the state after one commit.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::path::Path;

use crate::files::Generations;
use crate::frame::{Frame, NoHeader, Reader};
use crate::mark::{Found, Mark};
use crate::record::{Facts, Payload};
use crate::{Options, StoreError, files, opening};

/// Files that go while they are copied make another attempt necessary.
const ATTEMPTS_MAX: usize = 5;

/// Copies the store in `folder` to `target`, an empty folder or none, and reads the copy: it holds all that was acknowledged
/// before. Whoever writes to the store goes on; what was not on the disk yet is not in the copy. Blocks.
pub(crate) fn copy(folder: &Path, target: &Path) -> Result<(), StoreError> {
    let io = |error: io::Error| files::failure(target, &error);
    if opening::exists(target) {
        return Err(io(io::Error::new(ErrorKind::AlreadyExists, "there is a store already")));
    }
    std::fs::create_dir_all(target).map_err(io)?;
    let mut failure = None;
    for _ in 0..ATTEMPTS_MAX {
        // Read before the files are looked for: the store goes on, also in new ones.
        let mark = Mark::read(folder).map_err(|error| files::failure(folder, &error))?;
        let found = files::list(folder).map_err(|error| files::failure(folder, &error))?;
        let mut is_complete = true;
        for start in starts(&found) {
            let error = match copy_from(start, mark, &found, folder, target) {
                Ok(()) => match check(folder, target) {
                    Ok(()) => return Ok(()),
                    Err(error) => error,
                },
                Err(error) => {
                    is_complete &= error.kind() != ErrorKind::NotFound;
                    // Only the copy needs room.
                    files::failure(if files::is_full(&error) { target } else { folder }, &error)
                }
            };
            let _ = failure.get_or_insert(error);
            for generation in files::list(target).map_err(io)?.into_keys() {
                files::remove(target, generation);
            }
            std::fs::remove_file(Mark::path(target)).or_else(|error| match error.kind() {
                ErrorKind::NotFound => Ok(()),
                _ => Err(io(error)),
            })?;
        }
        if is_complete {
            break;
        }
    }
    Err(failure.unwrap_or(StoreError::Closed))
}

/// The newest snapshot, and older ones for where that is spoilt.
fn starts(found: &Generations) -> Vec<u64> {
    let begins = found.iter().rev().filter(|(generation, own)| own.snapshot || **generation == 1);
    let starts: Vec<u64> = begins.map(|(generation, _)| *generation).collect();
    if starts.is_empty() { vec![1] } else { starts }
}

/// Reads the copy. What is wrong with it is wrong with the original.
fn check(folder: &Path, target: &Path) -> Result<(), StoreError> {
    let options = Options { must_exist: true, ..Options::default() };
    let opened = opening::open(target, &options).map_err(|error| match error {
        StoreError::Damaged { path, why } => {
            StoreError::Damaged { path: folder.join(path.file_name().unwrap_or_default()), why }
        }
        other => other,
    })?;
    Mark::open(target, opened.replay.facts().revision).map_err(|error| files::failure(target, &error)).map(drop)
}

/// A snapshot and what followed it, with what tells how much that must be.
fn copy_from(start: u64, mark: Found, found: &Generations, folder: &Path, target: &Path) -> io::Result<()> {
    if let Found::Revision(revision) = mark {
        let _ = Mark::open(target, revision)?;
    }
    let mut facts = Facts::default();
    if found.get(&start).is_some_and(|own| own.snapshot) {
        copy_frames(&files::snapshot(folder, start), &files::snapshot(target, start), &mut facts, false)?;
        // That says where a snapshot ends.
        facts.last = false;
    }
    for generation in found.range(start..).map(|(generation, _)| *generation) {
        let is_last = found.keys().next_back() == Some(&generation);
        copy_frames(&files::log(folder, generation), &files::log(target, generation), &mut facts, is_last)?;
    }
    if !facts.last && !matches!(mark, Found::Revision(_)) {
        let path = Mark::path(folder);
        return Err(io::Error::other(format!("{} does not tell how far writes were acknowledged", path.display())));
    }
    Ok(())
}

/// Frames that are whole never change; behind them a write may be under way. `facts` become those of the last one. The last
/// file gets a frame more, which says that this is a copy: it is never there without that.
fn copy_frames(from: &Path, to: &Path, facts: &mut Facts, is_last: bool) -> io::Result<()> {
    let (header, mut reader) = Reader::open(from).map_err(|error| match error {
        NoHeader::Missing => io::Error::from(ErrorKind::NotFound),
        NoHeader::Io(error) => error,
        _ => io::Error::other(format!("{} is damaged", from.display())),
    })?;
    while let Some(payload) = reader.next()? {
        *facts = Payload::open(payload).map_or(*facts, |(own, _)| own);
    }
    let mut frame = Frame::default();
    Facts { last: true, copied: true, ..*facts }.encode(frame.begin());
    let end = if is_last { frame.end(header.salt, reader.end()).0 } else { &[] };
    let mut whole = File::open(from)?.take(reader.end().bytes);
    files::create(to, |mut file| {
        io::copy(&mut whole, &mut file)?;
        file.write_all(end)
    })
    .map(drop)
}
