//! How the store is represented in etcd.
//!
//! | Key | Value |
//! | --- | --- |
//! | `<prefix>/data/<collection>:<name>` | `<offset of the revision>;<expiry>;<content, encrypted if configured>` |
//! | `<prefix>/data/header` | `<format> <revision offset> <cluster ID>` |
//!
//! A write's revision is unknown before it commits, so it is inserted when the value is read.
//!
//! JSON escapes can make a valid object several times larger than etcd's limit. Only a value that etcd has rejected for
//! its size is compressed, with deflate and before it is encrypted, and then starts with `z`.

use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_grpc::etcd::KeyValue;
use flate2::Compression;
use flate2::bufread::{DeflateDecoder, DeflateEncoder};

use super::{EtcdOptions, fatal};
use crate::disk::unix_now;
use crate::{Content, Encryptor, Entry, Key, Opened, Revision, SealError, Sealed, StoreError};

const FORMAT: u64 = 1;

const COMPRESSED: &[u8] = b"z";
/// Limit on a decompressed value, far above what an API server stores.
const CONTENT_BYTES_MAX: u64 = 64 << 20;

/// How a value holds its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Plain,
    Compressed,
}

/// The keys and values of one prefix.
pub(super) struct Layout {
    /// The range of all keys, including the header.
    pub(super) start: Bytes,
    pub(super) end: Bytes,
    pub(super) header: Bytes,
    base: String,
    cluster_id: String,
    seal: Option<Arc<dyn Encryptor>>,
}

/// The content of the header key. Every transaction is conditional on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// Added to etcd's revisions, so that ours keep rising when the data is imported or etcd is restored.
    pub(super) offset: u64,
    /// The etcd revision of the header's last write.
    pub(super) written: i64,
}

impl Header {
    pub(super) fn revision(self, etcd_revision: i64) -> Revision {
        Revision(self.offset.saturating_add(etcd_revision.unsigned_abs()))
    }

    /// Returns the etcd revision, or `None` for a revision from before this header's offset.
    pub(super) fn etcd_revision(self, revision: Revision) -> Option<i64> {
        i64::try_from(revision.0.checked_sub(self.offset)?).ok().filter(|revision| *revision > 0)
    }
}

/// Returns an offset that puts all later revisions above `highest`.
pub(super) fn offset_above(highest: Revision) -> u64 {
    crate::jump::above(highest).0
}

impl Layout {
    pub(super) fn new(options: &EtcdOptions) -> Self {
        let root = format!("{}/data", options.prefix.trim_end_matches('/'));
        Self {
            start: format!("{root}/").into(),
            // The character after the slash.
            end: format!("{root}0").into(),
            header: format!("{root}/header").into(),
            base: format!("{root}/"),
            cluster_id: options.cluster_id.clone(),
            seal: options.seal.clone(),
        }
    }

    pub(super) fn key(&self, key: &Key) -> Bytes {
        format!("{}{}:{}", self.base, key.collection, key.name).into()
    }

    /// Returns `None` for the header and for keys outside the prefix.
    pub(super) fn parse_key(&self, key: &[u8]) -> Option<Key> {
        let (collection, name) = str::from_utf8(key).ok()?.strip_prefix(&self.base)?.split_once(':')?;
        Some(Key::new(collection, name))
    }

    pub(super) fn header_value(&self, offset: u64) -> Bytes {
        format!("{FORMAT} {offset} {}", self.cluster_id).into()
    }

    pub(super) fn parse_header(&self, stored: &KeyValue) -> Result<Header, StoreError> {
        let base = &self.base;
        let text = String::from_utf8_lossy(&stored.value);
        let mut fields = text.splitn(3, ' ');
        let mut number = || fields.next()?.parse::<u64>().ok();
        match (number(), number(), fields.next()) {
            (Some(FORMAT), Some(offset), Some(id))
                if id == self.cluster_id || id.is_empty() || self.cluster_id.is_empty() =>
            {
                Ok(Header { offset, written: stored.mod_revision })
            }
            (Some(FORMAT), Some(_), Some(_)) => Err(fatal(format!(
                "the data under {base} in etcd belongs to another cluster; copy that cluster's pki directory (for `coracle apiserver`, pki/encryption.key in its --data-dir), or choose another --etcd-prefix"
            ))),
            (Some(found), ..) if found > FORMAT => Err(fatal(format!(
                "the data under {base} in etcd has format {found}, but this version supports up to {FORMAT}; run the newer version that wrote it"
            ))),
            _ => Err(fatal(format!("the data under {base} in etcd is not Coracle's; choose another --etcd-prefix"))),
        }
    }

    pub(super) fn encode(
        &self,
        key: &Key,
        content: &Content,
        ttl: Option<Duration>,
        form: Form,
    ) -> Result<Bytes, StoreError> {
        let mut compressed = Vec::new();
        let (marker, bytes): (&[u8], &[u8]) = match form {
            Form::Plain => (&[], &content.bytes),
            Form::Compressed => {
                let read = DeflateEncoder::new(&content.bytes[..], Compression::default()).read_to_end(&mut compressed);
                read.map_err(|error| fatal(format!("failed to compress {}/{}: {error}", key.collection, key.name)))?;
                (COMPRESSED, &compressed)
            }
        };
        let sealed = self.seal.as_ref().map_or(Ok(Sealed::default()), |seal| seal.seal(key, bytes));
        let sealed = sealed.map_err(|SealError(detail)| StoreError::Encryption { key: key.clone(), detail })?;
        let revision_at = content.revision_at.map(|at| at.to_string()).unwrap_or_default();
        let expires_at = ttl.map(|ttl| unix_now().saturating_add(ttl.as_secs()).to_string()).unwrap_or_default();
        let payload = sealed.value.as_deref().unwrap_or(bytes);
        Ok([marker, revision_at.as_bytes(), b";", expires_at.as_bytes(), b";", payload].concat().into())
    }

    pub(super) fn decode(&self, key: &Key, stored: &KeyValue, header: Header) -> Result<Arc<Entry>, StoreError> {
        let foreign = || {
            let name = String::from_utf8_lossy(&stored.key);
            fatal(format!("the value of {name} in etcd is not Coracle's; remove it with `etcdctl del`"))
        };
        let compressed = stored.value.strip_prefix(COMPRESSED);
        let (revision_at, expires_at, payload) =
            split_value(compressed.unwrap_or(&stored.value)).ok_or_else(foreign)?;
        let opened = self.seal.as_ref().map_or(Ok(Opened::default()), |seal| seal.open(key, payload));
        let opened = opened.map_err(|SealError(detail)| StoreError::Encryption { key: key.clone(), detail })?;
        let modified = header.revision(stored.mod_revision);
        let bytes = opened.value.unwrap_or_else(|| payload.to_vec());
        let bytes = if compressed.is_some() { decompress(&bytes).ok_or_else(foreign)? } else { bytes };
        let content = Content { bytes: bytes.into(), revision_at };
        Ok(Arc::new(Entry {
            value: content.with_revision(modified),
            created: header.revision(stored.create_revision),
            modified,
            version: stored.version.unsigned_abs(),
            expires_at,
            revision_at,
            name: Some(Arc::clone(&key.name)),
            seal: opened.id,
            ..Entry::default()
        }))
    }
}

fn decompress(compressed: &[u8]) -> Option<Vec<u8>> {
    let mut decoder = DeflateDecoder::new(compressed).take(CONTENT_BYTES_MAX);
    let mut bytes = Vec::new();
    decoder.read_to_end(&mut bytes).ok()?;
    (decoder.limit() > 0).then_some(bytes)
}

fn split_value(value: &[u8]) -> Option<(Option<usize>, Option<u64>, &[u8])> {
    fn optional<T: std::str::FromStr>(field: &[u8]) -> Option<Option<T>> {
        if field.is_empty() { Some(None) } else { str::from_utf8(field).ok()?.parse().ok().map(Some) }
    }
    let mut fields = value.splitn(3, |byte| *byte == b';');
    Some((optional(fields.next()?)?, optional(fields.next()?)?, fields.next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(prefix: &str) -> Layout {
        Layout::new(&EtcdOptions { prefix: prefix.to_owned(), ..EtcdOptions::new(Vec::new()) })
    }

    #[test]
    fn keys_and_values_round_trip() {
        let layout = layout("/a/");
        let key = Key::new("rbac.authorization.k8s.io/roles", "default/system:a;b");
        assert_eq!(layout.parse_key(&layout.key(&key)), Some(key.clone()));
        assert_eq!(layout.parse_key(&layout.header), None);
        let content = Content { bytes: "a;;b".into(), revision_at: Some(2) };
        let encoded = |form| layout.encode(&key, &content, None, form).expect("value").to_vec();
        // The last is a fixture of the compressed form.
        for value in [encoded(Form::Plain), encoded(Form::Compressed), b"z2;;\x4b\xb4\xb6\x4e\x02\x00".to_vec()] {
            let stored = KeyValue { value, mod_revision: 7, ..KeyValue::default() };
            let entry = layout.decode(&key, &stored, Header { offset: 100, written: 1 }).expect("entry");
            assert_eq!(entry.value, "a;107;b");
            assert_eq!(entry.content().bytes, content.bytes);
        }
    }

    #[test]
    fn nested_prefixes_do_not_overlap() {
        let outer = layout("/a");
        for prefix in ["/a/b", "/ab", "/a/data2"] {
            assert!(!(outer.start.clone()..outer.end.clone()).contains(&layout(prefix).header), "{prefix}");
        }
    }

    #[test]
    fn revisions_before_the_offset_match_nothing() {
        let header = Header { offset: 100, written: 1 };
        assert_eq!([99, 100, 101].map(|revision| header.etcd_revision(Revision(revision))), [None, None, Some(1)]);
    }
}
