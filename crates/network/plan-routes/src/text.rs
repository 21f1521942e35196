//! The value of a variable of nginx. Conditions see its bytes, some of which are percent-encoded when they are sent on.

use std::ops::Range;

use crate::path;
use crate::pattern::Pattern;

#[derive(Clone, Default)]
pub(crate) struct Text {
    pub bytes: Vec<u8>,
    /// For each byte.
    is_encoded: Vec<bool>,
}

impl Text {
    pub fn plain(bytes: impl Into<Vec<u8>>) -> Text {
        let bytes = bytes.into();
        Text { is_encoded: vec![false; bytes.len()], bytes }
    }

    pub fn of_path(path: &str) -> Text {
        let (bytes, is_encoded) = path::decode(path).map(|(at, byte)| (byte, path.as_bytes()[at] == b'%')).unzip();
        Text { bytes, is_encoded }
    }

    /// Takes a part of a request target that has bytes which a URI may not contain.
    pub fn of_target(bytes: &[u8]) -> Text {
        Text::plain(bytes).encoding(|byte| !byte.is_ascii() || b"<>\"`".contains(&byte))
    }

    /// Has further bytes encoded.
    pub fn encoding(mut self, selects: fn(u8) -> bool) -> Text {
        for (byte, is_encoded) in self.bytes.iter().zip(&mut self.is_encoded) {
            *is_encoded |= selects(*byte);
        }
        self
    }

    pub fn push(&mut self, other: &Text) {
        self.bytes.extend(&other.bytes);
        self.is_encoded.extend(&other.is_encoded);
    }

    /// Returns it as it is sent on.
    pub fn written(&self) -> String {
        let mut written = Vec::with_capacity(self.bytes.len());
        for (byte, is_encoded) in self.bytes.iter().zip(&self.is_encoded) {
            if *is_encoded { written.extend(format!("%{byte:02X}").bytes()) } else { written.push(*byte) }
        }
        String::from_utf8_lossy(&written).into_owned()
    }

    /// Splits a target into its path and its query.
    pub fn split_query(self) -> (Text, Option<Text>) {
        match self.bytes.iter().zip(&self.is_encoded).position(|it| it == (&b'?', &false)) {
            Some(at) => (self.part(0..at), Some(self.part(at + 1..self.bytes.len()))),
            None => (self, None),
        }
    }

    /// Returns `$arg_NAME` of a query.
    pub fn argument(&self, name: &str) -> Option<Text> {
        let mut start = 0;
        for pair in self.bytes.split(|byte| *byte == b'&') {
            if pair.get(name.len()) == Some(&b'=') && pair[..name.len()].eq_ignore_ascii_case(name.as_bytes()) {
                return Some(self.part(start + name.len() + 1..start + pair.len()));
            }
            start += pair.len() + 1;
        }
        None
    }

    /// Returns `$0` to `$9` if the expression matches. As in PCRE, `$` also matches before a final line break.
    pub fn groups(&self, pattern: &Pattern) -> Option<Vec<Text>> {
        let groups = pattern.groups(&self.bytes).or_else(|| pattern.groups(self.bytes.strip_suffix(b"\n")?))?;
        Some(groups.into_iter().map(|range| self.part(range)).collect())
    }

    fn part(&self, range: Range<usize>) -> Text {
        Text { bytes: self.bytes[range.clone()].to_vec(), is_encoded: self.is_encoded[range].to_vec() }
    }
}
