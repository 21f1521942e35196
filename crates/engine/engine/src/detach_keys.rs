//! The keys with which a user leaves a container's terminal.

use crate::{Error, Result};

/// Finds the detach sequence in the input. An empty sequence never matches.
#[derive(Debug, Clone, Default)]
pub struct DetachKeys {
    keys: Vec<u8>,
    /// How many keys have been typed and held back.
    matched: usize,
}

impl DetachKeys {
    /// The keys unless the user chooses others.
    pub const DEFAULT: &str = "ctrl-p,ctrl-q";

    /// Parses single characters and `ctrl-KEY`, separated by commas.
    pub fn parse(text: &str) -> Result<Self> {
        let keys = text.split(',').filter(|_| !text.is_empty()).map(|key| match key.as_bytes() {
            [key] => Ok(*key),
            [b'c', b't', b'r', b'l', b'-', key @ (b'a'..=b'z' | b'@'..=b'_')] => Ok(key & 0x1f),
            _ => Err(Error::Invalid(format!("{key:?} is neither a character nor ctrl-KEY"))),
        });
        Ok(Self { keys: keys.collect::<Result<_>>()?, matched: 0 })
    }

    /// Returns the bytes to forward, and whether the sequence is complete.
    pub fn filter(&mut self, input: &[u8]) -> (Vec<u8>, bool) {
        let mut forwarded = Vec::with_capacity(input.len());
        for byte in input {
            if self.keys.get(self.matched) != Some(byte) {
                forwarded.extend_from_slice(&self.keys[..std::mem::take(&mut self.matched)]);
            }
            if self.keys.get(self.matched) != Some(byte) {
                forwarded.push(*byte);
                continue;
            }
            self.matched += 1;
            if self.matched == self.keys.len() {
                return (forwarded, true);
            }
        }
        (forwarded, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holds_back_a_partial_detach_sequence() {
        let mut keys = DetachKeys::parse("ctrl-p,ctrl-q").expect("keys");
        assert_eq!(keys.filter(b"a\x10"), (b"a".to_vec(), false));
        assert_eq!(keys.filter(b"b\x10\x10"), (b"\x10b\x10".to_vec(), false));
        assert_eq!(keys.filter(b"\x11rest"), (Vec::new(), true));
        assert_eq!(DetachKeys::default().filter(b"\x10\x11"), (b"\x10\x11".to_vec(), false));
        assert!(DetachKeys::parse("alt-x").is_err());
    }
}
