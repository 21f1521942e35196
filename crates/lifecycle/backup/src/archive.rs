//! The inner layer of a backup file: sections, each a header in JSON and a body in chunks.
//!
//! What a node sends is only ever the body of a section, so it cannot add to the rest.

use std::io::{self, BufRead as _, BufReader, Read, Write};

use anyhow::Result;
use coracle_storage::objects::Object;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::envelope::{self, Key};
use crate::moments::{Capture, HookRun};
use crate::plain;
use crate::wire::{self, BUFFER_BYTES, Chunks, invalid};

/// The longer a pass takes, the more changes meanwhile, so speed counts most.
const ZSTD_LEVEL: i32 = 1;
pub(crate) const HEADER_BYTES_MAX: usize = 16 << 20;
const GAPS_MAX: usize = 2000;
const GAP_CHARS_MAX: usize = 1000;
const CAPTURES_MAX: usize = 500;
const CAPTURE_TEXT_BYTES_MAX: usize = 300;
const NAME_BYTES_MAX: usize = 64 << 10;
const OBJECT_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Section {
    /// The first section. Its body is `cluster.json`.
    Cluster {
        created: Timestamp,
        release: String,
        revision: u64,
        /// It is in the header, where older releases skip it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        start: Option<Box<crate::SavedStart>>,
    },
    /// A file in one of the data directory's [`crate::contents::DIRS`].
    File { dir: String, name: String, mode: u32 },
    /// The records of [`put_object`].
    Objects {},
    /// One pass of a PersistentVolume.
    Volume { name: String },
    /// One pass of a volume of containers, with its `volume.json`.
    ContainerVolume { node: String, name: String, record: String },
    /// An archive as `coracle save` writes it.
    Images { node: String, tags: Vec<String> },
    /// The last section.
    End(Gaps),
}

impl Section {
    fn is_pass(&self) -> bool {
        matches!(self, Self::Volume { .. } | Self::ContainerVolume { .. })
    }
}

/// What is not in a file, in sentences for the user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Gaps {
    /// Left out by a flag, or because no backup has it.
    pub omitted: Vec<String>,
    /// Could not be copied, which makes the backup incomplete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<String>,
    /// One for each application with several pods. `None` if that is not known, as up to release 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub captures: Option<Vec<Capture>>,
    /// The pre hooks after which the volumes were captured.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hooks: Vec<HookRun>,
}

/// Nodes choose much of this text, and must not make the last header too large to read.
fn shorten(sentences: &mut Vec<String>) {
    let excess = sentences.len().saturating_sub(GAPS_MAX);
    sentences.truncate(GAPS_MAX);
    for sentence in sentences.iter_mut() {
        *sentence = wire::printable(sentence).chars().take(GAP_CHARS_MAX).collect();
    }
    sentences.extend((excess > 0).then(|| format!("{excess} more")));
}

/// Tenants and nodes choose this text. If there are too many captures, those that need no warning are dropped first.
fn shorten_captures(mut captures: Vec<Capture>) -> Option<Vec<Capture>> {
    if captures.len() > CAPTURES_MAX {
        captures.retain(|capture| capture.apart_because.is_some());
    }
    for text in captures.iter_mut().flat_map(|capture| capture.apart_because.iter_mut().chain([&mut capture.owner])) {
        *text = wire::printable(text);
        text.truncate(text.floor_char_boundary(CAPTURE_TEXT_BYTES_MAX));
    }
    (captures.len() <= CAPTURES_MAX).then_some(captures)
}

pub(crate) enum Writer<'a> {
    File(Box<zstd::Encoder<'static, envelope::Writer<'a>>>),
    Plain(Box<plain::Writer<'a>>),
}

impl<'a> Writer<'a> {
    pub fn new(out: &'a mut dyn Write, key: Option<&Key>, version: u32) -> io::Result<Self> {
        zstd::Encoder::new(envelope::Writer::new(out, key, version)?, ZSTD_LEVEL).map(Box::new).map(Self::File)
    }

    pub fn plain(out: &'a mut dyn Write) -> io::Result<Self> {
        plain::Writer::new(out).map(Box::new).map(Self::Plain)
    }

    pub fn add(&mut self, section: &Section, body: &mut dyn FnMut(&mut dyn Write) -> Result<()>) -> Result<()> {
        let header = coracle_json::to_vec(section)?;
        match self {
            Self::File(out) => {
                wire::put_bytes(out, &header)?;
                wire::put_chunks(out, body)
            }
            Self::Plain(out) => out.add(&header, section.is_pass(), body)?,
        }
    }

    /// Like [`Self::add`], but if `body` fails for a reason of its own, the file stays valid. That failure withdraws the
    /// section, with all other passes of its volume. The outer error is that of the file.
    pub fn try_add(
        &mut self,
        section: &Section,
        body: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<io::Result<()>> {
        let header = coracle_json::to_vec(section).map_err(io::Error::other)?;
        match self {
            Self::File(out) => {
                wire::put_bytes(out, &header)?;
                wire::put_chunks_or_failure(out, body)
            }
            Self::Plain(out) => out.add(&header, section.is_pass(), body),
        }
    }

    /// Marks the passes of a volume as unusable.
    pub fn withdraw(&mut self, section: &Section) -> io::Result<()> {
        self.try_add(section, &mut |_| Err(io::Error::other("it was withdrawn"))).map(drop)
    }

    pub fn finish(mut self, mut gaps: Gaps) -> Result<()> {
        shorten(&mut gaps.omitted);
        shorten(&mut gaps.failed);
        gaps.hooks.truncate(GAPS_MAX);
        gaps.captures = gaps.captures.and_then(shorten_captures);
        self.add(&Section::End(gaps), &mut |_| Ok(()))?;
        match self {
            Self::File(out) => Ok(out.finish()?.finish()?),
            Self::Plain(mut out) => Ok(out.finish()?),
        }
    }
}

/// Calls `visit` with each section and its body, and reads the file to its end.
pub(crate) fn read(
    input: Box<dyn Read + Send + '_>,
    key: Option<&Key>,
    visit: &mut dyn FnMut(Section, &mut (dyn Read + Send)) -> Result<()>,
) -> Result<()> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, sections(input, key)?);
    loop {
        let section: Section = coracle_json::from_slice(&wire::get_bytes(&mut input, HEADER_BYTES_MAX)?)?;
        let is_last = matches!(section, Section::End(_));
        let mut body = Chunks::new(&mut input);
        visit(section, &mut body)?;
        wire::skip(&mut body)?;
        if is_last {
            return Ok(wire::expect_end(&mut input)?);
        }
    }
}

/// Takes the outer layers off a file or a plain stream.
fn sections<'a>(mut input: Box<dyn Read + Send + 'a>, key: Option<&Key>) -> io::Result<Box<dyn Read + Send + 'a>> {
    let mut start = Vec::new();
    input.by_ref().take(plain::HEADER.len() as u64).read_to_end(&mut start)?;
    match (start == plain::HEADER, key) {
        (true, None) => Ok(Box::new(plain::Reader::new(input))),
        (true, Some(_)) => Err(envelope::not_encrypted()),
        (false, _) => {
            Ok(Box::new(zstd::Decoder::new(envelope::Reader::new(io::Cursor::new(start).chain(input), key)?)?))
        }
    }
}

pub(crate) fn put_object(out: &mut dyn Write, object: &Object) -> io::Result<()> {
    wire::put_bytes(out, object.collection.as_bytes())?;
    wire::put_bytes(out, object.name.as_bytes())?;
    out.write_all(&object.revision.to_le_bytes())?;
    out.write_all(&object.revision_at.map_or(0, |offset| offset as u64 + 1).to_le_bytes())?;
    wire::put_bytes(out, &object.value)
}

pub(crate) fn read_objects(body: &mut dyn Read, visit: &mut dyn FnMut(Object)) -> io::Result<()> {
    let mut body = BufReader::new(body);
    while !body.fill_buf()?.is_empty() {
        let mut text = || {
            String::from_utf8(wire::get_bytes(&mut body, NAME_BYTES_MAX)?).map_err(|_| invalid("a name is not UTF-8"))
        };
        let collection = text()?;
        let name = text()?;
        let revision = wire::get_u64(&mut body)?;
        let revision_at = wire::get_u64(&mut body)?;
        // No real offset is that high, and sums with it cannot overflow.
        let revision_at = revision_at.checked_sub(1).map(|offset| offset.min(OBJECT_BYTES_MAX as u64) as usize);
        visit(Object { collection, name, revision, revision_at, value: wire::get_bytes(&mut body, OBJECT_BYTES_MAX)? });
    }
    Ok(())
}
