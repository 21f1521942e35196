//! Protobuf messages of the KMS service and of stored objects.
//! Source: `k8s.io/kms/apis/v2/api.proto`, `k8s.io/apiserver/.../kmsv2/v2/api.proto`.

use std::collections::BTreeMap;

/// Plugin metadata, stored with the encrypted DEK source.
pub(crate) type Annotations = BTreeMap<String, Vec<u8>>;

const VARINT: u64 = 0;
const FIXED64: u64 = 1;
const BYTES: u64 = 2;
const FIXED32: u64 = 5;
const VARINT_BYTES_MAX: usize = 10;

/// The `Status` response.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Status {
    pub version: String,
    pub healthz: String,
    pub key_id: String,
}

/// The `Encrypt` response.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Encrypted {
    pub ciphertext: Vec<u8>,
    pub key_id: String,
    pub annotations: Annotations,
}

/// The stored `EncryptedObject`.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Object {
    pub data: Vec<u8>,
    pub key_id: String,
    pub source: Vec<u8>,
    pub annotations: Annotations,
    /// 0: the source is an AES-GCM key. 1: it is a seed that keys are derived from.
    pub source_type: u64,
}

enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn put(out: &mut Vec<u8>, number: u64, value: &[u8]) {
    if value.is_empty() {
        return;
    }
    put_varint(out, number << 3 | BYTES);
    put_varint(out, value.len() as u64);
    out.extend_from_slice(value);
}

fn put_annotations(out: &mut Vec<u8>, number: u64, annotations: &Annotations) {
    for (key, value) in annotations {
        let mut pair = Vec::new();
        put(&mut pair, 1, key.as_bytes());
        put(&mut pair, 2, value);
        put(out, number, &pair);
    }
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for at in 0..VARINT_BYTES_MAX {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f).checked_shl(u32::try_from(at * 7).ok()?)?;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

fn take<'a>(bytes: &mut &'a [u8], len: u64) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(usize::try_from(len).ok()?)?;
    *bytes = rest;
    Some(taken)
}

/// Calls `visit` for each field. Returns `None` if the message is malformed.
fn read<'a>(mut bytes: &'a [u8], mut visit: impl FnMut(u64, Field<'a>) -> Option<()>) -> Option<()> {
    while !bytes.is_empty() {
        let key = varint(&mut bytes)?;
        match key & 7 {
            VARINT => visit(key >> 3, Field::Number(varint(&mut bytes)?))?,
            BYTES => {
                let len = varint(&mut bytes)?;
                visit(key >> 3, Field::Bytes(take(&mut bytes, len)?))?;
            }
            FIXED64 => drop(take(&mut bytes, 8)?),
            FIXED32 => drop(take(&mut bytes, 4)?),
            _ => return None,
        }
    }
    Some(())
}

fn text(bytes: &[u8]) -> Option<String> {
    String::from_utf8(bytes.to_vec()).ok()
}

fn read_annotation(bytes: &[u8], annotations: &mut Annotations) -> Option<()> {
    let (mut key, mut value) = (String::new(), Vec::new());
    read(bytes, |number, field| {
        match (number, field) {
            (1, Field::Bytes(bytes)) => key = text(bytes)?,
            (2, Field::Bytes(bytes)) => value = bytes.to_vec(),
            _ => {}
        }
        Some(())
    })?;
    annotations.insert(key, value);
    Some(())
}

impl Status {
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let mut status = Self::default();
        read(bytes, |number, field| {
            match (number, field) {
                (1, Field::Bytes(bytes)) => status.version = text(bytes)?,
                (2, Field::Bytes(bytes)) => status.healthz = text(bytes)?,
                (3, Field::Bytes(bytes)) => status.key_id = text(bytes)?,
                _ => {}
            }
            Some(())
        })?;
        Some(status)
    }
}

impl Encrypted {
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let mut response = Self::default();
        read(bytes, |number, field| {
            match (number, field) {
                (1, Field::Bytes(bytes)) => response.ciphertext = bytes.to_vec(),
                (2, Field::Bytes(bytes)) => response.key_id = text(bytes)?,
                (3, Field::Bytes(bytes)) => read_annotation(bytes, &mut response.annotations)?,
                _ => {}
            }
            Some(())
        })?;
        Some(response)
    }
}

impl Object {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.data.len() + self.source.len() + 128);
        put(&mut out, 1, &self.data);
        put(&mut out, 2, self.key_id.as_bytes());
        put(&mut out, 3, &self.source);
        put_annotations(&mut out, 4, &self.annotations);
        if self.source_type != 0 {
            put_varint(&mut out, 5 << 3 | VARINT);
            put_varint(&mut out, self.source_type);
        }
        out
    }

    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let mut object = Self::default();
        read(bytes, |number, field| {
            match (number, field) {
                (1, Field::Bytes(bytes)) => object.data = bytes.to_vec(),
                (2, Field::Bytes(bytes)) => object.key_id = text(bytes)?,
                (3, Field::Bytes(bytes)) => object.source = bytes.to_vec(),
                (4, Field::Bytes(bytes)) => read_annotation(bytes, &mut object.annotations)?,
                (5, Field::Number(value)) => object.source_type = value,
                _ => {}
            }
            Some(())
        })?;
        Some(object)
    }
}

/// Encodes an `Encrypt` request.
pub(crate) fn encrypt_request(plaintext: &[u8], uid: &str) -> Vec<u8> {
    let mut out = Vec::new();
    put(&mut out, 1, plaintext);
    put(&mut out, 2, uid.as_bytes());
    out
}

/// Encodes a `Decrypt` request.
pub(crate) fn decrypt_request(object: &Object, uid: &str) -> Vec<u8> {
    let mut out = Vec::new();
    put(&mut out, 1, &object.source);
    put(&mut out, 2, uid.as_bytes());
    put(&mut out, 3, object.key_id.as_bytes());
    put_annotations(&mut out, 4, &object.annotations);
    out
}

/// Returns the plaintext in a `Decrypt` response.
pub(crate) fn decrypted(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut plaintext = Vec::new();
    read(bytes, |number, field| {
        if let (1, Field::Bytes(bytes)) = (number, field) {
            plaintext = bytes.to_vec();
        }
        Some(())
    })?;
    Some(plaintext)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_round_trip() {
        let object = Object {
            data: vec![7; 300],
            key_id: "one".to_owned(),
            source: vec![1, 2, 3],
            annotations: BTreeMap::from([("a.example".to_owned(), vec![9]), ("b.example".to_owned(), Vec::new())]),
            source_type: 1,
        };
        let bytes = object.encode();
        assert_eq!(Object::read(&bytes), Some(object));
        for end in 1..bytes.len() {
            // Truncated input must not panic or hang.
            let _ = Object::read(&bytes[..end]);
        }
        assert_eq!(Object::read(&[0xff; 20]), None);
        assert_eq!(Object::read(&[0x0a, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f]), None);
    }
}
