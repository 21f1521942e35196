//! Online backup: copies a store, as of one commit, while it may be in use.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::path::Path;

use crate::files::Generations;
use crate::frame::{Frame, HeaderError, Reader};
use crate::mark::{Mark, MarkState};
use crate::record::{Checkpoint, Payload};
use crate::{Options, StoreError, files, opening};

/// The copy is retried if the writer removes a file while it is being copied.
const ATTEMPTS_MAX: usize = 5;

/// Copies the store in `dir` to `target`, an empty or missing directory, and verifies the copy. Blocks.
///
/// The copy contains every write acknowledged before the call. The writer keeps running; writes that are not yet on
/// disk are not copied.
pub(crate) fn copy(dir: &Path, target: &Path) -> Result<(), StoreError> {
    let io = |error: io::Error| files::failure(target, &error);
    if opening::exists(target) {
        return Err(io(io::Error::new(ErrorKind::AlreadyExists, "a store already exists")));
    }
    std::fs::create_dir_all(target).map_err(io)?;
    let mut failure = None;
    for _ in 0..ATTEMPTS_MAX {
        // Read the mark before listing the files, because the writer may move on to new ones.
        let mark = Mark::read(dir).map_err(|error| files::failure(dir, &error))?;
        let generations = files::list(dir).map_err(|error| files::failure(dir, &error))?;
        let mut is_complete = true;
        for start in start_generations(&generations) {
            let error = match copy_from(start, mark, &generations, dir, target) {
                Ok(()) => match verify(dir, target) {
                    Ok(()) => return Ok(()),
                    Err(error) => error,
                },
                Err(error) => {
                    is_complete &= error.kind() != ErrorKind::NotFound;
                    // Only the target can run out of space.
                    files::failure(if files::is_full(&error) { target } else { dir }, &error)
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

/// Returns the generations to try copying from: the newest snapshot first, then older ones in case it is corrupt.
fn start_generations(generations: &Generations) -> Vec<u64> {
    let candidates = generations.iter().rev().filter(|(generation, files)| files.snapshot || **generation == 1);
    let start_generations: Vec<u64> = candidates.map(|(generation, _)| *generation).collect();
    if start_generations.is_empty() { vec![1] } else { start_generations }
}

/// Verifies the copy by opening it. Corruption is reported against the original file.
fn verify(dir: &Path, target: &Path) -> Result<(), StoreError> {
    let options = Options { must_exist: true, ..Options::default() };
    let opened = opening::open(target, &options).map_err(|error| match error {
        StoreError::Damaged { path, reason } => {
            StoreError::Damaged { path: dir.join(path.file_name().unwrap_or_default()), reason }
        }
        other => other,
    })?;
    Mark::open(target, opened.replay.checkpoint().revision).map_err(|error| files::failure(target, &error)).map(drop)
}

/// Copies the snapshot of generation `start`, the logs after it and the mark.
fn copy_from(start: u64, mark: MarkState, generations: &Generations, dir: &Path, target: &Path) -> io::Result<()> {
    if let MarkState::Revision(revision) = mark {
        let _ = Mark::open(target, revision)?;
    }
    let mut checkpoint = Checkpoint::default();
    if generations.get(&start).is_some_and(|files| files.snapshot) {
        copy_frames(&files::snapshot(dir, start), &files::snapshot(target, start), &mut checkpoint, false)?;
        // In a snapshot, `last` marks the end of the file and not a clean shutdown.
        checkpoint.last = false;
    }
    for generation in generations.range(start..).map(|(generation, _)| *generation) {
        let is_last = generations.keys().next_back() == Some(&generation);
        copy_frames(&files::log(dir, generation), &files::log(target, generation), &mut checkpoint, is_last)?;
    }
    if !checkpoint.last && !matches!(mark, MarkState::Revision(_)) {
        let path = Mark::path(dir);
        return Err(io::Error::other(format!("{} does not record the last acknowledged revision", path.display())));
    }
    Ok(())
}

/// Copies the complete frames of a file, ignoring any write in progress after them, and sets `checkpoint` to that of
/// the last one. The last file gets an extra frame that flags the store as a copy; it is created atomically with that
/// frame.
fn copy_frames(from: &Path, to: &Path, checkpoint: &mut Checkpoint, is_last: bool) -> io::Result<()> {
    let (header, mut reader) = Reader::open(from).map_err(|error| match error {
        HeaderError::Missing => io::Error::from(ErrorKind::NotFound),
        HeaderError::Io(error) => error,
        _ => io::Error::other(format!("{} is damaged", from.display())),
    })?;
    while let Some(payload) = reader.next()? {
        *checkpoint = Payload::open(payload).map_or(*checkpoint, |(latest, _)| latest);
    }
    let mut frame = Frame::default();
    Checkpoint { last: true, copied: true, ..*checkpoint }.encode(frame.begin());
    let end = if is_last { frame.end(header.salt, reader.end()).0 } else { &[] };
    let mut complete_frames = File::open(from)?.take(reader.end().bytes);
    files::create(to, |mut file| {
        io::copy(&mut complete_frames, &mut file)?;
        file.write_all(end)
    })
    .map(drop)
}
