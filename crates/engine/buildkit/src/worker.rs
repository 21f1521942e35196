//! The calls that describe the builder, and those for its cache.

use tonic::Status;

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
/// With those of simple LLB, a client sends it and is told why that fails. Otherwise it would advise upgrading BuildKit.
const SOLVER_CAPABILITIES: &str = "exporter.multiple exporter.sourcedateepoch constraints platform meta.description \
    source.http source.git source.git.fullurl source.git.httpauth source.git.keepgitdir source.git.subdir";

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
    if !request.filters.concat().is_empty() {
        return Err(Status::unimplemented("filtering the build cache is not supported by Coracle"));
    }

    let usage = on_thread(move || Ok(caller.host.images.store.build_cache_usage()?)).await?;
    reply(Usage {
        records: usage.into_iter().map(|(id, bytes)| UsageRecord { id, bytes: bytes.cast_signed() }).collect(),
    })
}

pub(crate) async fn prune(caller: Caller, mut request: PruneRequest) -> Reply<UsageRecord> {
    request.filters.retain(|filter| !filter.is_empty());
    if request != PruneRequest::default() {
        return Err(Status::unimplemented("pruning a part of the build cache is not supported by Coracle"));
    }

    let freed = on_thread(move || Ok(caller.host.images.prune_build_cache()?)).await?;
    reply(UsageRecord { id: "all".to_owned(), bytes: freed.cast_signed() })
}
