//! Reads the protobuf descriptors that Go's code generators embed in a program.
//!
//! Source of the field numbers: `google/protobuf/descriptor.proto`.

use std::collections::BTreeMap;
use std::io::{BufRead as _, Read as _};

use super::{Field, Messages};

/// `gogo/protobuf` compresses each descriptor, with this gzip header.
const GZIP_HEADER: &[u8] = b"\x1f\x8b\x08\0\0\0\0\0\x02\xff";
const DESCRIPTOR_BYTES_MAX: u64 = 4 << 20;
/// The names of `FieldDescriptorProto.Type`, from 1 on.
const TYPES: [&str; 18] = [
    "double", "float", "int64", "uint64", "int32", "fixed64", "fixed32", "bool", "string", "group", "message", "bytes",
    "uint32", "enum", "sfixed32", "sfixed64", "sint32", "sint64",
];
const LABEL_REPEATED: u64 = 3;
/// `FileDescriptorProto.syntax`, which is written last.
const SYNTAX: u64 = 12;

/// Returns the messages of all descriptors in `program`, by their full names.
pub fn find(program: &[u8]) -> Messages {
    let mut messages = Messages::new();
    for start in positions(program, GZIP_HEADER[0]).filter(|start| program[*start..].starts_with(GZIP_HEADER)) {
        let mut file = Vec::new();
        if flate2::read::GzDecoder::new(&program[start..]).take(DESCRIPTOR_BYTES_MAX).read_to_end(&mut file).is_ok() {
            add_file(&file, &mut messages);
        }
    }
    // An uncompressed one begins with field 1, the name of the file, and field 2 or, without a package, field 4.
    for end in
        positions(program, 0x12).chain(positions(program, 0x22)).filter(|end| program[..*end].ends_with(b".proto"))
    {
        let is_name = |length: &u8| {
            program[..end]
                .rchunks(usize::from(*length))
                .next()
                .is_some_and(|name| program[..end - name.len()].ends_with(&[0x0a, *length]))
        };
        if let Some(length) = (1..0x80).find(is_name) {
            add_file(&program[end - usize::from(length) - 2..], &mut messages);
        }
    }
    messages
}

/// `parent` is empty in a file without a package.
pub fn full_name(parent: &str, name: &str) -> String {
    if parent.is_empty() { name.to_owned() } else { format!("{parent}.{name}") }
}

/// Uses the standard library's optimized search, because development builds search hundreds of megabytes too.
fn positions(bytes: &[u8], byte: u8) -> impl Iterator<Item = usize> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        rest.skip_until(byte).ok().filter(|_| !rest.is_empty()).map(|_| bytes.len() - rest.len() - 1)
    })
}

fn add_file(file: &[u8], messages: &mut Messages) {
    let mut package = String::new();
    for (number, _, bytes) in entries(file).take_while(|(number, ..)| *number < SYNTAX) {
        match number {
            2 => package = text(bytes),
            4 => add_message(&package, bytes, messages),
            _ => {}
        }
    }
}

fn add_message(parent: &str, message: &[u8], messages: &mut Messages) {
    let mut name = String::new();
    let mut fields = Vec::new();
    for (number, _, bytes) in entries(message) {
        match number {
            1 => name = full_name(parent, &text(bytes)),
            2 => fields.extend(field(bytes)),
            3 => add_message(&name, bytes, messages),
            _ => {}
        }
    }
    messages.insert(name, fields);
}

fn field(descriptor: &[u8]) -> Option<Field> {
    let entries: BTreeMap<_, _> = entries(descriptor).map(|(number, value, bytes)| (number, (value, bytes))).collect();
    let kind = TYPES.get(usize::try_from(entries.get(&5)?.0).ok()?.checked_sub(1)?)?;
    Some(Field {
        name: text(entries.get(&1)?.1),
        number: entries.get(&3)?.0,
        kind: (*kind).to_owned(),
        is_repeated: entries.get(&4)?.0 == LABEL_REPEATED,
        message: entries.get(&6).map(|(_, name)| text(name).trim_start_matches('.').to_owned()).unwrap_or_default(),
    })
}

/// Yields the number of each field, and its value as an integer or as bytes. Ends at anything else.
fn entries(mut rest: &[u8]) -> impl Iterator<Item = (u64, u64, &[u8])> {
    std::iter::from_fn(move || {
        let (key, value) = (varint(&mut rest)?, varint(&mut rest)?);
        match key & 7 {
            0 => Some((key >> 3, value, &[][..])),
            2 => Some((key >> 3, 0, rest.split_off(..usize::try_from(value).ok()?)?)),
            _ => None,
        }
    })
}

fn varint(rest: &mut &[u8]) -> Option<u64> {
    let last = rest.iter().take(9).position(|byte| *byte < 0x80)?;
    Some(rest.split_off(..=last)?.iter().rev().fold(0, |value, byte| (value << 7) | u64::from(byte & 0x7f)))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
