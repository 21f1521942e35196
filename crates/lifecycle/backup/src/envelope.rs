//! The outer layer of a backup file: a header, and frames that each have a checksum or are encrypted.
//!
//! A frame's tag covers the header, its number and whether it is the last. So no frame can be changed, moved, dropped or
//! taken from another file. Source: Hoang et al., "Online Authenticated-Encryption and its Nonce-Reuse
//! Misuse-Resistance", the construction STREAM.

use std::io::{self, Read, Write};
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, ensure};
use aws_lc_rs::aead::{AES_128_GCM, AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::{digest, hmac, pbkdf2};

use crate::wire::{self, invalid};

const MAGIC: &[u8; 15] = b"coracle backup\n";
/// The version of the whole format. A file with a higher one is refused.
pub(crate) const VERSION: u32 = 3;
/// That of an encrypted file, which format 3 has not changed, so that release 0.4.0 can still restore it.
pub(crate) const ENCRYPTED_VERSION: u32 = 2;
/// The first whose checksums are GMAC.
const GMAC_VERSION: u32 = 3;
/// That of a file with nothing from the nodes, so that release 0.3.0 can still restore it.
pub(crate) const OBJECTS_ONLY_VERSION: u32 = 1;
const HEADER_BYTES: usize = 15 + 4 + 4 + 32 + 16;
const TAG_BYTES: usize = 16;
const FRAME_BYTES_MAX: usize = 256 << 10;
/// The bit of a frame's length that marks the last frame.
const LAST: u32 = 1 << 31;
/// Source: OWASP's Password Storage Cheat Sheet, for PBKDF2-HMAC-SHA256.
const ITERATIONS: u32 = if cfg!(test) { 2 } else { 600_000 };
const ITERATIONS_MAX: u32 = 20_000_000;
const PASSPHRASE_BYTES: std::ops::RangeInclusive<usize> = 12..=4096;

type Salt = [u8; 32];

/// The passphrase of encrypted backups.
#[derive(Clone)]
pub struct Key {
    passphrase: Arc<[u8]>,
    /// The last derivation, because a file is opened several times.
    derived: Arc<Mutex<Option<((Salt, NonZeroU32), [u8; 32])>>>,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key")
    }
}

impl Key {
    /// Reads a file that holds a passphrase. White space at its end does not count.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let (min, max) = PASSPHRASE_BYTES.into_inner();
        let mut text = Vec::new();
        let read = std::fs::File::open(path).and_then(|file| file.take(max as u64 + 2).read_to_end(&mut text));
        read.with_context(|| format!("read the key file {}", path.display()))?;
        let passphrase = text.trim_ascii_end();
        ensure!(
            PASSPHRASE_BYTES.contains(&passphrase.len()),
            "the key file {} must hold a passphrase of {min} to {max} bytes: `openssl rand -base64 32` makes one",
            path.display()
        );
        Ok(Self::new(passphrase))
    }

    pub(crate) fn new(passphrase: &[u8]) -> Self {
        Self { passphrase: passphrase.into(), derived: Arc::default() }
    }

    pub(crate) fn passphrase(&self) -> &[u8] {
        &self.passphrase
    }

    /// Returns a file's cipher, and the value by which its header tells a wrong key from damage.
    fn derive(&self, salt: &Salt, iterations: NonZeroU32) -> io::Result<(LessSafeKey, [u8; 16])> {
        let mut derived = coracle_tasks::locked(&self.derived);
        let secret = derived.filter(|(input, _)| *input == (*salt, iterations)).map_or_else(
            || {
                let mut secret = [0; 32];
                pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, &self.passphrase, &mut secret);
                secret
            },
            |(_, secret)| secret,
        );
        *derived = Some(((*salt, iterations), secret));
        let expand = |label: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), label);
        let key = UnboundKey::new(&AES_256_GCM, expand(b"key").as_ref()).map_err(|_| crypto_failure())?;
        Ok((LessSafeKey::new(key), wire::get(&mut expand(b"check").as_ref())?))
    }
}

fn crypto_failure() -> io::Error {
    io::Error::other("the crypto library failed")
}

fn checksum(parts: &[&[u8]]) -> [u8; TAG_BYTES] {
    let mut context = digest::Context::new(&digest::SHA256);
    parts.iter().for_each(|part| context.update(part));
    let sum = context.finish();
    std::array::from_fn(|index| sum.as_ref()[index])
}

/// Makes and checks the tags of one file's frames, in order.
struct Tags {
    cipher: Option<LessSafeKey>,
    /// Makes the checksums, which older formats make with SHA-256. GMAC is encryption's tag without the encryption, so on
    /// no processor is a file slower without a key than with one. This key is public: it only detects accidents.
    gmac: Option<LessSafeKey>,
    /// The checksum of the header.
    header: [u8; TAG_BYTES],
    count: u64,
}

impl Tags {
    fn new(cipher: Option<LessSafeKey>, header: [u8; TAG_BYTES], version: u32) -> io::Result<Self> {
        let key = UnboundKey::new(&AES_128_GCM, &header).map_err(|_| crypto_failure())?;
        Ok(Self { cipher, gmac: (version >= GMAC_VERSION).then(|| LessSafeKey::new(key)), header, count: 0 })
    }

    fn checksum(&self, nonce: [u8; 12], frame: &[u8]) -> io::Result<[u8; TAG_BYTES]> {
        let Some(gmac) = &self.gmac else { return Ok(checksum(&[&self.header, &nonce, frame])) };
        let tag = gmac.seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), Aad::from(frame), &mut []);
        wire::get(&mut tag.map_err(|_| crypto_failure())?.as_ref())
    }

    fn next_nonce(&mut self, length: u32) -> [u8; 12] {
        let mut nonce = [0; 12];
        nonce[..8].copy_from_slice(&self.count.to_le_bytes());
        nonce[8..].copy_from_slice(&length.to_le_bytes());
        self.count += 1;
        nonce
    }

    /// Appends the tag.
    fn seal(&mut self, length: u32, frame: &mut Vec<u8>) -> io::Result<()> {
        let nonce = self.next_nonce(length);
        let Some(cipher) = &self.cipher else {
            let tag = self.checksum(nonce, frame)?;
            frame.extend(tag);
            return Ok(());
        };
        let sealed =
            cipher.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(self.header), frame);
        sealed.map_err(|_| crypto_failure())
    }

    /// Removes the tag, and returns whether it was right.
    fn open(&mut self, length: u32, frame: &mut Vec<u8>) -> bool {
        let nonce = self.next_nonce(length);
        let end = frame.len() - TAG_BYTES;
        let is_right = match &self.cipher {
            None => self.checksum(nonce, &frame[..end]).is_ok_and(|tag| frame[end..] == tag),
            Some(cipher) => {
                cipher.open_in_place(Nonce::assume_unique_for_key(nonce), Aad::from(self.header), frame).is_ok()
            }
        };
        frame.truncate(if is_right { end } else { 0 });
        is_right
    }
}

pub(crate) struct Writer<'a> {
    out: &'a mut dyn Write,
    tags: Tags,
    frame: Vec<u8>,
}

impl<'a> Writer<'a> {
    pub fn new(out: &'a mut dyn Write, key: Option<&Key>, version: u32) -> io::Result<Self> {
        let mut salt = Salt::default();
        aws_lc_rs::rand::fill(&mut salt).map_err(|_| crypto_failure())?;
        let derived = key.zip(NonZeroU32::new(ITERATIONS)).map(|(key, count)| key.derive(&salt, count)).transpose()?;
        let (cipher, check) = derived.unzip();
        let iterations = if cipher.is_some() { ITERATIONS } else { 0 };
        let header =
            [&MAGIC[..], &version.to_le_bytes(), &iterations.to_le_bytes(), &salt, &check.unwrap_or_default()].concat();
        let tags = Tags::new(cipher, checksum(&[&header]), version)?;
        out.write_all(&[&header[..], &tags.header].concat())?;
        Ok(Self { out, tags, frame: Vec::new() })
    }

    /// Writes the last frame. Without it the file reads as truncated.
    pub fn finish(mut self) -> io::Result<()> {
        self.put_frame(LAST)
    }

    fn put_frame(&mut self, flag: u32) -> io::Result<()> {
        let length = self.frame.len() as u32 | flag;
        self.tags.seal(length, &mut self.frame)?;
        let written = self.out.write_all(&length.to_le_bytes()).and_then(|()| self.out.write_all(&self.frame));
        self.frame.clear();
        written
    }
}

impl Write for Writer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.frame.len() == FRAME_BYTES_MAX {
            self.put_frame(0)?;
        }
        let count = bytes.len().min(FRAME_BYTES_MAX - self.frame.len());
        self.frame.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns only bytes whose tag was right, and ends only after the last frame.
pub(crate) struct Reader<R> {
    input: R,
    tags: Tags,
    frame: io::Cursor<Vec<u8>>,
    is_last: bool,
}

/// Without this error, anybody who can replace a file could get around its authentication.
pub(crate) fn not_encrypted() -> io::Error {
    invalid("it is not encrypted: omit --backup-key-file if you trust it")
}

pub(crate) fn altered() -> io::Error {
    invalid("it is damaged or was altered")
}

impl<R: Read> Reader<R> {
    pub fn new(mut input: R, key: Option<&Key>) -> io::Result<Self> {
        let mut header = Vec::new();
        input.by_ref().take((HEADER_BYTES + TAG_BYTES) as u64).read_to_end(&mut header)?;
        if !MAGIC.starts_with(&header[..header.len().min(MAGIC.len())]) {
            return Err(invalid("it is not a Coracle backup"));
        }
        let mut fields = header.get(MAGIC.len()..).unwrap_or_default();
        let version = wire::get_u32(&mut fields)?;
        if version > VERSION {
            return Err(invalid(format!(
                "it was written by a newer Coracle, in format {version}; this one reads format {VERSION}: install the newer release"
            )));
        }
        let iterations = wire::get_u32(&mut fields)?;
        let salt = wire::get(&mut fields)?;
        let check: [u8; 16] = wire::get(&mut fields)?;
        let sum = wire::get(&mut fields)?;
        if sum != checksum(&[&header[..HEADER_BYTES]]) || iterations > ITERATIONS_MAX {
            return Err(altered());
        }
        let cipher = match (key, NonZeroU32::new(iterations)) {
            (None, None) => None,
            (None, Some(_)) => return Err(invalid("it is encrypted: pass --backup-key-file")),
            (Some(_), None) => return Err(not_encrypted()),
            (Some(key), Some(iterations)) => match key.derive(&salt, iterations)? {
                (cipher, expected) if expected == check => Some(cipher),
                _ => return Err(invalid("it is encrypted with another key than that of --backup-key-file")),
            },
        };
        Ok(Self { input, tags: Tags::new(cipher, sum, version)?, frame: Default::default(), is_last: false })
    }

    fn next_frame(&mut self) -> io::Result<()> {
        let length = wire::get_u32(&mut self.input)?;
        let bytes = (length & !LAST) as usize;
        if bytes > FRAME_BYTES_MAX {
            return Err(altered());
        }
        let mut frame = vec![0; bytes + TAG_BYTES];
        wire::fill(&mut self.input, &mut frame)?;
        if !self.tags.open(length, &mut frame) {
            return Err(altered());
        }
        if length & LAST != 0 {
            wire::expect_end(&mut self.input)?;
        }
        (self.frame, self.is_last) = (io::Cursor::new(frame), length & LAST != 0);
        Ok(())
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.frame.position() == self.frame.get_ref().len() as u64 && !self.is_last {
            self.next_frame()?;
        }
        self.frame.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seal(content: &[u8], key: Option<&Key>) -> Vec<u8> {
        let mut file = Vec::new();
        let mut writer = Writer::new(&mut file, key, VERSION).expect("header");
        writer.write_all(content).and_then(|()| writer.finish()).expect("written");
        file
    }

    fn open(file: &[u8], key: Option<&Key>) -> Result<Vec<u8>, String> {
        let mut content = Vec::new();
        let read = Reader::new(file, key).and_then(|mut reader| reader.read_to_end(&mut content));
        read.map(|_| content).map_err(|error| error.to_string())
    }

    #[test]
    fn every_cut_and_every_changed_byte_is_noticed() {
        for key in [None, Some(&Key::new(b"right"))] {
            let file = seal(b"a secret", key);
            assert_eq!(open(&file, key), Ok(b"a secret".to_vec()));
            assert_eq!(file.windows(8).any(|part| part == b"a secret"), key.is_none());
            for at in 0..file.len() {
                assert_eq!(open(&file[..at], key), Err("it is truncated".to_owned()), "{at}");
                let mut changed = file.clone();
                changed[at] ^= 1;
                assert!(open(&changed, key).is_err(), "{at}");
            }
            assert_eq!(open(&[&file[..], b"x"].concat(), key), Err("it has data after its end".to_owned()));
        }
    }

    #[test]
    fn frames_cannot_be_moved_dropped_or_taken_from_another_file() {
        for key in [None, Some(&Key::new(b"right"))] {
            let content = vec![7; 2 * FRAME_BYTES_MAX + 1];
            let file = seal(&content, key);
            let other = seal(&content, key);
            assert_eq!(open(&file, key), Ok(content));
            let (header, frames) = file.split_at(HEADER_BYTES + TAG_BYTES);
            let frames: Vec<&[u8]> = frames.chunks(4 + FRAME_BYTES_MAX + TAG_BYTES).collect();
            for parts in [
                vec![header, frames[1], frames[0], frames[2]],
                vec![header, frames[0], frames[2]],
                vec![header, &other[header.len()..]],
            ] {
                assert_eq!(open(&parts.concat(), key), Err("it is damaged or was altered".to_owned()));
            }
        }
    }

    #[test]
    fn says_what_is_wrong_with_a_file_or_a_key() {
        let right = Key::new(b"right");
        let wrong = Key::new(b"wrong");
        let plain = seal(b"", None);
        let encrypted = seal(b"", Some(&right));
        let newer = [&MAGIC[..], &4_u32.to_le_bytes()].concat();
        for (file, key, message) in [
            (&b"#!/bin/sh"[..], None, "it is not a Coracle backup"),
            (&newer[..], None, "it was written by a newer Coracle, in format 4"),
            (&encrypted[..], None, "it is encrypted: pass"),
            (&encrypted[..], Some(&wrong), "it is encrypted with another key"),
            (&plain[..], Some(&right), "it is not encrypted"),
        ] {
            let error = open(file, key).expect_err(message);
            assert!(error.starts_with(message), "{error}");
        }
    }
}
