//! Fuzz targets, one for each decoder of untrusted input. [`TARGETS`] lists them.
//!
//! A target accepts arbitrary bytes and panics if the decoder violates an invariant, such as round-tripping its own
//! output. The fuzzer (`fuzz/`) calls the targets with its inputs and the tests call them with inputs from [`corpus`],
//! so a finding that is added as a seed becomes a regression test. Limits keep each target fast; a hang also counts as
//! a finding.

pub mod backups;
mod confined;
pub mod corpus;
pub mod docker;
pub mod files;
pub mod images;
pub mod logs;
pub mod network;
pub mod routes;
pub mod values;
pub mod volumes;

use coracle_api_access::{query, request_info};
use coracle_api_cel as cel;
use coracle_api_merge as merge;
use coracle_api_meta::{FieldSelector, Gvk, LabelSelector, Quantity, Value};
use coracle_api_schema::{self as schema, Limits, TypeId, builtin, proto};
use coracle_streams::{spdy, ws};
use futures::FutureExt as _;

/// The name and function of a fuzz target.
pub type Target = (&'static str, fn(&[u8]));

/// Each target with its name.
pub const TARGETS: [Target; 30] = [
    ("json", json),
    ("yaml", yaml),
    ("protobuf", protobuf),
    ("strategic_merge", strategic_merge),
    ("patches", patches),
    ("apply", apply),
    ("cel", expression),
    ("selectors", selectors),
    ("request_path", request_path),
    ("frames", frames),
    ("bgp", network::bgp),
    ("tunnel", network::tunnel),
    ("dns", network::dns),
    ("resolver", |data| _ = coracle_resolve::internals::addresses(data)),
    ("firewall", |data| _ = network::firewall(data)),
    ("nftables", |data| _ = network::nftables(data)),
    ("dockerfile", images::dockerfile),
    ("template", images::template),
    ("archive", images::archive),
    ("layers", images::layers),
    ("backup", backups::backup),
    ("volume", |data| _ = volumes::passes(data)),
    ("routes", routes::routes),
    ("docker", docker::body),
    ("logs", |data| _ = logs::logs(data)),
    ("values", values::values),
    ("config", |data| _ = files::config(data)),
    ("component_files", |data| _ = files::components(data)),
    ("client_files", |data| _ = files::clients(data)),
    ("machine_files", |data| _ = files::machine(data)),
];

/// Separates the parts of a multi-part input.
pub const SEPARATOR: u8 = 0;
const LIMITS: Limits = Limits { body_bytes_max: 64 * 1024, depth_max: 100, values_max: coracle_api_schema::VALUES_MAX };
/// Cost limit of a CEL evaluation, in steps.
const COST_MAX: u64 = 20_000;

fn pod() -> TypeId {
    builtin().kind(&Gvk::new("", "v1", "Pod")).expect("pods are built in")
}

fn parts(data: &[u8]) -> Option<(Value, Value)> {
    let at = data.iter().position(|byte| *byte == SEPARATOR)?;
    let first = data.get(..at)?;
    let second = data.get(at + 1..)?;
    Some((coracle_json::from_slice(first).ok()?, coracle_json::from_slice(second).ok()?))
}

/// Decodes a JSON body, with the Pod schema and without a schema.
pub fn json(data: &[u8]) {
    for ty in [None, Some(pod())] {
        let Ok(decoded) = schema::decode_json(data, LIMITS, builtin(), ty) else { continue };
        let again = schema::decode_value(&decoded.value, LIMITS, builtin(), ty).expect("a decoded value decodes again");
        assert_eq!(again.value, decoded.value, "decoding is idempotent");
    }
}

/// Decodes a YAML body, including aliases.
pub fn yaml(data: &[u8]) {
    for ty in [None, Some(pod())] {
        let _ = schema::decode_yaml(data, LIMITS, builtin(), ty);
    }
}

/// Decodes a protobuf body in its envelope.
pub fn protobuf(data: &[u8]) {
    let Ok(object) = proto::decode_as(data, LIMITS, builtin(), Some(&Gvk::new("", "v1", "Pod"))) else { return };
    if let Ok(bytes) = proto::encode(&object, builtin()) {
        let limits = Limits { body_bytes_max: usize::MAX, ..LIMITS };
        proto::decode(&bytes, limits, builtin()).expect("an encoded object decodes");
    }
}

/// Applies a strategic merge patch to an object.
pub fn strategic_merge(data: &[u8]) {
    let Some((object, patch)) = parts(data) else { return };
    let _ = merge::strategic_merge_patch(builtin(), pod(), object.clone(), &patch);
    let _ = merge::create_two_way_merge_patch(builtin(), pod(), &object, &patch);
}

/// Applies a JSON patch and a merge patch to an object.
pub fn patches(data: &[u8]) {
    let Some((object, patch)) = parts(data) else { return };
    let _ = merge::json_patch(object.clone(), &patch);
    let _ = merge::merge_patch(object, &patch);
}

/// Runs server-side apply on a live object and an applied configuration.
pub fn apply(data: &[u8]) {
    let Some((live, applied)) = parts(data) else { return };
    let schemas = builtin();
    let gvk = Gvk::new("", "v1", "Pod");
    for ty in [None, Some(pod())] {
        let versions = merge::SameSchemaVersions { schemas, ty };
        let manager = merge::FieldManager {
            schemas,
            ty,
            gvk: &gvk,
            subresource: "",
            filter: &merge::FieldFilter::All,
            versions: &versions,
            time: "2026-01-01T00:00:00Z",
        };
        let mut updated = applied.clone();
        manager.update(Some(&live), &mut updated, "updater");
        for force in [false, true] {
            if let Ok(merged) = manager.apply(Some(&live), &applied, "applier", force) {
                let again = manager.apply(Some(&merged), &applied, "applier", false);
                assert!(again.is_ok(), "reapplying conflicts with the same manager: {:?}", again.err());
            }
        }
    }
    let _ = merge::validate_managed_fields(live.pointer("/metadata/managedFields").unwrap_or(&Value::Null));
}

/// Compiles a CEL expression and evaluates it with its own source as input.
pub fn expression(data: &[u8]) {
    let Ok(source) = std::str::from_utf8(data) else { return };
    let env = cel::Env::default().with("self", cel::Ty::Dyn).with("text", cel::Ty::text());
    let Ok(program) = cel::compile(source, &env) else { return };
    let object = coracle_json::json!({"a": 1, "b": [1, 2, 3], "c": {"d": "e"}, "f": 1.5, "g": null, "h": true});
    let variables = [("self", cel::Val::from_json(&object, &cel::Ty::Dyn)), ("text", cel::Val::Str(source.into()))];
    let mut meter = cel::Meter::new(COST_MAX);
    if let Ok(value) = program.eval(&variables, &mut meter) {
        let _ = value.to_json();
    }
}

/// Parses label selectors, field selectors and quantities.
pub fn selectors(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    if let Ok(selector) = LabelSelector::parse(text) {
        let _ = selector.matches(None);
    }
    let _ = FieldSelector::parse(text);
    let _ = Quantity::parse(text);
    if let Ok(value) = coracle_json::from_str::<Value>(text) {
        let _ = LabelSelector::from_value(&value);
    }
}

/// Parses the path and query of a request.
pub fn request_path(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let (path, raw_query) = text.split_once('?').unwrap_or((text, ""));
    let parsed = query::Query::parse(raw_query);
    for method in [http::Method::GET, http::Method::POST, http::Method::DELETE] {
        let info = request_info::RequestInfo::parse(&method, path, &parsed);
        let odd = path.contains('%') || path.contains("//");
        assert!(!info.is_resource || !info.resource.is_empty() || odd, "{path}");
        let _ = (info.is_long_running(), info.is_mutating());
    }
    assert_eq!(query::decode(&query::encode(text), true), text);
}

/// Decodes WebSocket frames in both roles, and SPDY frames both in one chunk and byte by byte.
pub fn frames(data: &[u8]) {
    for role in [ws::Role::Client, ws::Role::Server] {
        let mut reader = ws::Reader::new(std::io::Cursor::new(data.to_vec()), role);
        while let Some(Ok(Some(_))) = reader.next().now_or_never() {}
    }
    for size in [data.len().max(1), 1] {
        let mut decoder = spdy::Decoder::default();
        'pieces: for chunk in data.chunks(size) {
            decoder.feed(chunk);
            loop {
                match decoder.next() {
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(_) => break 'pieces,
                }
            }
        }
    }
}
