//! Fills a prefix from an export. The header is written last, so that an incomplete import cannot be opened.

use coracle_grpc::etcd::TxnRequest;

use super::endpoint::Endpoint;
use super::layout::{self, Form, Header, Layout};
use super::session::{self, BULK_TIMEOUT, Member};
use super::{EtcdOptions, commit, fatal, mirror};
use crate::{Export, StoreError, Write};

pub(super) type Merge<'a> = Box<dyn FnOnce(Option<Export>) -> Export + Send + 'a>;

/// Where the new entries come from.
pub(super) enum Source<'a> {
    Export(Export),
    Merge(Merge<'a>),
}

pub(super) async fn run(options: &EtcdOptions, source: Source<'_>, replace: bool) -> Result<(), StoreError> {
    let layout = Layout::new(options);
    let prefix = &options.prefix;
    let member = Member::connect(&Endpoint::all(options)?, options, &layout).await?;
    let (revision, stored) = member.read_header(&layout).await?;
    // This also keeps `replace` from discarding another cluster's data.
    let existing = stored.map(|stored| layout.parse_header(&stored)).transpose()?;
    if existing.is_some() && !replace {
        return Err(fatal(format!(
            "etcd already has this cluster's data under {prefix}; pass --replace to discard it, or choose another --etcd-prefix"
        )));
    }
    let write = async |written, success| {
        let request = TxnRequest { compare: vec![session::header_is(&layout, written)], success };
        let response = member.txn(request, BULK_TIMEOUT).await?;
        if response.succeeded {
            Ok(session::revision_of(response.header))
        } else {
            Err(fatal(format!("another process started to use {prefix} in etcd")))
        }
    };
    let clear = session::delete(layout.start.clone(), layout.end.clone());
    let cleared = write(existing.map_or(0, |header| header.written), vec![clear]).await?;

    // Each write of a server needs the header, so the revision before its deletion has them all.
    let export = match (source, existing) {
        (Source::Export(export), _) => export,
        (Source::Merge(merge), None) => merge(None),
        (Source::Merge(merge), Some(header)) => merge(read_at(&member, &layout, header, cleared - 1).await),
    };

    // Each entry needs a transaction, to get a revision of its own.
    let put = async |entry: &Write| {
        let writes = std::slice::from_ref(entry);
        let mut written = write(0, commit::operations(&layout, &member, writes, Form::Plain).await?).await;
        if matches!(written, Err(StoreError::EtcdTooLarge)) {
            written = write(0, commit::operations(&layout, &member, writes, Form::Compressed).await?).await;
        }
        written
            .map_err(|error| fatal(format!("failed to write {}/{}: {error}", entry.key().collection, entry.key().name)))
    };
    for writes in export.batches() {
        // The order between collections must stay, such as that of a CRD and its objects.
        for run in writes.chunk_by(|a, b| a.key().collection == b.key().collection) {
            let mut puts = Vec::with_capacity(run.len());
            for entry in run {
                puts.push(put(entry));
            }
            futures::future::try_join_all(puts).await?;
        }
    }
    let highest = existing.map_or(export.revision, |header| header.revision(revision).max(export.revision));
    write(0, vec![session::put(layout.header.clone(), layout.header_value(layout::offset_above(highest)), 0)])
        .await
        .map(drop)
}

/// Raises the offset in the header, and keeps the data.
pub(super) async fn raise_revisions(options: &EtcdOptions) -> Result<(), StoreError> {
    let layout = Layout::new(options);
    let member = Member::connect(&Endpoint::all(options)?, options, &layout).await?;
    let (revision, Some(stored)) = member.read_header(&layout).await? else { return Ok(()) };
    let offset = layout::offset_above(layout.parse_header(&stored)?.revision(revision));
    let success = vec![session::put(layout.header.clone(), layout.header_value(offset), 0)];
    member.txn(TxnRequest { compare: Vec::new(), success }, BULK_TIMEOUT).await.map(drop)
}

/// A failure does not end the import, because damaged data is a reason for it.
async fn read_at(member: &Member, layout: &Layout, header: Header, revision: i64) -> Option<Export> {
    let loaded = mirror::read_all(member, layout, header, revision).await;
    let loaded = loaded.inspect_err(|error| tracing::warn!(%error, "failed to read the last writes to etcd")).ok()?;

    let entries = loaded.entries.into_iter().map(|(key, entry)| (key.collection, entry));
    Some(Export::sorted(header.revision(revision), entries.collect()))
}
