//! The calls that describe the builder, and those for its cache.

use std::time::{Duration, SystemTime};

use coracle_engine::images::{CacheFilter, CacheLimits};
use coracle_grpc::Status;

use crate::messages::control::{
    Info, Platform, PruneRequest, Usage, UsageRecord, UsageRequest, Version, Worker, Workers,
};
use crate::messages::gateway::{Capability, Pong};
use crate::server::{Caller, Reply, on_thread, reply};

/// What clients write in place of `host-gateway`, whose address is known only when a container starts. Source: the dummy
/// address of RFC 7600.
pub(crate) const HOST_GATEWAY: &str = "192.0.0.8";

const LABELS: [(&str, &str); 2] = [
    // Only with this label does buildx ask for image archives, and leave the push to the builder.
    ("org.mobyproject.buildkit.worker.snapshotter", "overlayfs"),
    ("org.mobyproject.buildkit.worker.moby.host-gateway-ip", HOST_GATEWAY),
];
const GATEWAY_CAPABILITIES: &str = "solve.base return proto.refarray reference.output frontend.inputs frontend.caps \
    importcaches gateway.evaluate gateway.solve.evaluate";
/// With those of simple LLB and of attestations, a client asks for them and is told why that fails.
/// Otherwise it would advise upgrading BuildKit.
const SOLVER_CAPABILITIES: &str = "exporter.multiple exporter.sourcedateepoch constraints platform meta.description \
    source.http source.git source.git.fullurl source.git.httpauth source.git.keepgitdir source.git.subdir gc.freespacefilter \
    exporter.image.attestations";

pub(crate) async fn info(_: Caller, (): ()) -> Reply<Info> {
    let version =
        Version { package: "coracle".to_owned(), version: concat!("coracle-", env!("CARGO_PKG_VERSION")).to_owned() };
    reply(Info { version: Some(version) })
}

pub(crate) async fn list(_: Caller, (): ()) -> Reply<Workers> {
    let coracle_image::Platform { os, architecture, variant } = coracle_image::Platform::native();
    let labels = LABELS.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let worker = Worker { id: "coracle".to_owned(), labels, platforms: vec![Platform { architecture, os, variant }] };
    reply(Workers { workers: vec![worker] })
}

pub(crate) async fn capabilities(_: Caller, (): ()) -> Reply<Pong> {
    let enabled = |ids: &str| ids.split(' ').map(|id| Capability { id: id.to_owned(), is_enabled: true }).collect();
    reply(Pong { gateway: enabled(GATEWAY_CAPABILITIES), solver: enabled(SOLVER_CAPABILITIES) })
}

pub(crate) async fn disk_usage(caller: Caller, request: UsageRequest) -> Reply<Usage> {
    let filters = parse_filters(&request.filters)?;
    let mut records = on_thread(move || Ok(caller.host.images.store.cache_records()?)).await?;
    records.retain(|record| filters.iter().all(|filter| filter.matches(record)));

    let records = records.into_iter().filter_map(|it| Some(UsageRecord { id: it.id, bytes: it.bytes?.cast_signed() }));
    reply(Usage { records: records.collect() })
}

pub(crate) async fn prune(caller: Caller, request: PruneRequest) -> Reply<UsageRecord> {
    let unsigned = |number: i64| u64::try_from(number).map_err(|_| Status::unknown("a size or a duration is negative"));
    let limits = CacheLimits {
        reserved: unsigned(request.reserved_bytes)?,
        used_max: unsigned(request.used_bytes_max)?,
        free_min: unsigned(request.free_bytes_min)?,
    };
    let mut filters = parse_filters(&request.filters)?;
    if request.keep_nanos != 0 {
        filters.push(CacheFilter::Until(SystemTime::now() - Duration::from_nanos(unsigned(request.keep_nanos)?)));
    }

    let (removed, freed) = on_thread(move || Ok(caller.host.images.prune_build_cache(&filters, limits)?)).await?;
    // Only the sum of the freed bytes is known.
    reply(UsageRecord { id: format!("{} records", removed.len()), bytes: freed.cast_signed() })
}

/// Parses conditions such as `type==regular,id~=abc`.
fn parse_filters(alternatives: &[String]) -> Result<Vec<CacheFilter>, Status> {
    if alternatives.len() > 1 {
        return Err(Status::unknown("alternative filters are not supported by Coracle"));
    }

    let conditions = alternatives.iter().flat_map(|text| text.split_terminator(','));
    let pairs = conditions.map(|text| text.split_once('=').unwrap_or((text, "")));
    let pairs: Vec<_> = pairs.map(|(key, value)| (key.to_owned(), value.trim_start_matches('=').to_owned())).collect();
    CacheFilter::parse_all(&pairs).map_err(|error| Status::unknown(error.to_string()))
}
