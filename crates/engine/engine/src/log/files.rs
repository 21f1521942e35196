//! Reads the lines of all files of a log, in order and across rotations.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek as _, SeekFrom};
use std::path::PathBuf;

use coracle_runtime::standalone::JsonLogFiles;

use super::sparse::SparseReader;
use super::tail::find_tail;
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
                let Some((reader, count)) = files.open_tail(part, wanted)? else { continue };
                if count == wanted {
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
            Part::Generation(generation) => Ok(self.json.open(generation)?.map(|file| Reader::json(generation, file))),
            Part::Sparse => Ok(self.open_sparse()?.map(|file| Reader::sparse(file, 0))),
        }
    }

    /// Opens a file at its last `wanted` lines. Returns their number too, which is lower if the file has fewer.
    fn open_tail(&self, part: Part, wanted: usize) -> io::Result<Option<(Reader, usize)>> {
        let Part::Generation(generation) = part else {
            let Some(file) = self.open_sparse()? else { return Ok(None) };
            let (offset, count) = find_tail(&file, wanted)?;
            return Ok(Some((Reader::sparse(file, offset), count)));
        };
        if let Some(mut file) = self.json.open_plain(generation)? {
            let (offset, count) = find_tail(&file, wanted)?;
            file.seek(SeekFrom::Start(offset))?;
            return Ok(Some((Reader::json(generation, Box::new(file)), count)));
        }

        // A compressed file can only be read from its start.
        let Some((counted, file)) = self.json.open(generation)?.zip(self.json.open(generation)?) else {
            return Ok(None);
        };
        let count = skip_lines(&mut BufReader::with_capacity(BUFFER_BYTES, counted), usize::MAX)?;
        let mut lines = BufReader::with_capacity(BUFFER_BYTES, file);
        skip_lines(&mut lines, count.saturating_sub(wanted))?;
        Ok(Some((Reader::Json { generation, lines, is_complete: false }, count.min(wanted))))
    }

    fn open_sparse(&self) -> io::Result<Option<File>> {
        match File::open(&self.sparse) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            other => other.map(Some),
        }
    }
}

impl Reader {
    fn json(generation: u64, file: Box<dyn Read + Send>) -> Self {
        Self::Json { generation, lines: BufReader::with_capacity(BUFFER_BYTES, file), is_complete: false }
    }

    fn sparse(file: File, offset: u64) -> Self {
        Self::Sparse(BufReader::new(SparseReader::new(file, offset)))
    }
}

/// Returns how many lines were skipped.
fn skip_lines(lines: &mut impl BufRead, count_max: usize) -> io::Result<usize> {
    for count in 0..count_max {
        if lines.skip_until(b'\n')? == 0 {
            return Ok(count);
        }
    }
    Ok(count_max)
}

fn read_sparse(lines: &mut BufReader<SparseReader>, line: &mut Vec<u8>) -> io::Result<Found> {
    lines.read_until(b'\n', line)?;
    if !line.ends_with(b"\n") {
        return Ok(Found::End);
    }
    Ok(if std::mem::take(&mut lines.get_mut().has_skipped) { Found::Gap } else { Found::Line })
}
