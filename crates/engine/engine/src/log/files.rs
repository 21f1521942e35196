//! Reads the lines of all files of a log, in order and across rotations.

use std::io::{self, BufRead as _, BufReader, Read};
use std::path::PathBuf;

use coracle_runtime::standalone::JsonLogFiles;

use super::sparse::SparseReader;
use crate::Container;

const BUFFER_BYTES: usize = 32 << 10;

/// The result of reading a line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Found {
    Line,
    /// Lines were deleted before they were read.
    Gap,
    /// No more has been written so far.
    End,
}

/// A file of the log. A container has both kinds only if it was started after a rollback, so the sparse file is the newest.
#[derive(Clone, Copy)]
enum Part {
    Generation(u64),
    Sparse,
}

enum Reader {
    Json {
        generation: u64,
        lines: BufReader<Box<dyn Read + Send>>,
        /// Whether it was rotated before the last read.
        is_complete: bool,
    },
    Sparse(BufReader<SparseReader>),
}

pub(super) struct LogFiles {
    json: JsonLogFiles,
    sparse: PathBuf,
    /// Lets a reader that does not follow the log reach an end.
    last_generation: u64,
    /// `None` if the container has never run.
    reader: Option<Reader>,
}

impl LogFiles {
    /// Opens the log at its start, or `tail` lines before its end.
    pub fn open(container: &Container, tail: Option<usize>, follows: bool) -> io::Result<Self> {
        let json = container.json_log_files();
        let generations = json.generations()?;
        let last_generation = if follows { u64::MAX } else { *generations.end() };
        let mut files = Self { json, sparse: container.sparse_log_path(), last_generation, reader: None };

        if let Some(mut wanted) = tail {
            for part in generations.clone().map(Part::Generation).chain([Part::Sparse]).rev() {
                let Some((mut counted, mut reader)) = files.open_part(part)?.zip(files.open_part(part)?) else {
                    continue;
                };
                let count = counted.skip_lines(usize::MAX)?;
                if count >= wanted {
                    reader.skip_lines(count - wanted)?;
                    return Ok(Self { reader: Some(reader), ..files });
                }
                wanted -= count;
            }
        }
        files.reader = files.open_from(*generations.start())?;
        Ok(files)
    }

    /// Appends to `line`, which holds what an earlier call has found of the next line.
    pub fn read_line(&mut self, line: &mut Vec<u8>) -> io::Result<Found> {
        loop {
            let (generation, lines, is_complete) = match &mut self.reader {
                None => return Ok(Found::End),
                Some(Reader::Sparse(lines)) => return read_sparse(lines, line),
                Some(Reader::Json { generation, lines, is_complete }) => (*generation, lines, is_complete),
            };
            lines.read_until(b'\n', line)?;
            if let [.., b'\n'] = line[..] {
                return Ok(Found::Line);
            }

            // The file may have grown between that read and its rotation.
            if !*is_complete {
                *is_complete = generation < self.json.generation().min(self.last_generation) || self.sparse.exists();
                if *is_complete {
                    continue;
                }
                return Ok(Found::End);
            }

            line.clear();
            self.reader = self.open_from(generation + 1)?;
            if matches!(self.reader, Some(Reader::Json { generation: next, .. }) if next > generation + 1) {
                return Ok(Found::Gap);
            }
        }
    }

    /// Opens the oldest file that is not older than `generation`.
    fn open_from(&self, mut generation: u64) -> io::Result<Option<Reader>> {
        while generation <= self.json.generation() {
            if let Some(reader) = self.open_part(Part::Generation(generation))? {
                return Ok(Some(reader));
            }
            generation = (generation + 1).max(*self.json.generations()?.start());
        }
        self.open_part(Part::Sparse)
    }

    fn open_part(&self, part: Part) -> io::Result<Option<Reader>> {
        match part {
            Part::Generation(generation) => Ok(self.json.open(generation)?.map(|file| Reader::Json {
                generation,
                lines: BufReader::with_capacity(BUFFER_BYTES, file),
                is_complete: false,
            })),
            Part::Sparse => match SparseReader::open(&self.sparse) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                other => Ok(Some(Reader::Sparse(BufReader::new(other?)))),
            },
        }
    }
}

impl Reader {
    /// Returns how many lines were skipped.
    fn skip_lines(&mut self, count_max: usize) -> io::Result<usize> {
        for count in 0..count_max {
            let bytes = match self {
                Self::Json { lines, .. } => lines.skip_until(b'\n')?,
                Self::Sparse(lines) => {
                    let bytes = lines.skip_until(b'\n')?;
                    lines.get_mut().has_skipped = false;
                    bytes
                }
            };
            if bytes == 0 {
                return Ok(count);
            }
        }
        Ok(count_max)
    }
}

fn read_sparse(lines: &mut BufReader<SparseReader>, line: &mut Vec<u8>) -> io::Result<Found> {
    lines.read_until(b'\n', line)?;
    if !line.ends_with(b"\n") {
        return Ok(Found::End);
    }
    Ok(if std::mem::take(&mut lines.get_mut().has_skipped) { Found::Gap } else { Found::Line })
}
