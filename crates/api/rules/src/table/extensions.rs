//! Printers for trust bundles, pod certificates, migrations and CRDs.

use coracle_api_meta::{ObjectExt, Value};
use jiff::Timestamp;

use super::Column;
use super::rows::{CREATED_AT, NAME, Table, flag, has_true_condition, labels, text, text_or, wide};

pub(crate) const CRD: Table = (
    const {
        let established = Column { kind: "boolean", ..wide("Established") };
        &[
            NAME,
            text("Scope"),
            text("Versions"),
            CREATED_AT,
            wide("Group"),
            wide("Kind"),
            wide("ShortNames"),
            established,
        ]
    },
    crd,
);

pub(crate) fn table(kind: &str) -> Option<Table> {
    Some(match kind {
        "ClusterTrustBundle" => (const { &[NAME, text("SignerName")] }, trust_bundle),
        "PodCertificateRequest" => (
            const {
                &[
                    NAME,
                    text("PodName"),
                    text("ServiceAccountName"),
                    text("NodeName"),
                    text("SignerName"),
                    text("State"),
                    wide("UnverifiedUserAnnotations"),
                ]
            },
            certificate_request,
        ),
        "StorageVersionMigration" => (const { &[NAME, text("Resource"), text("Status")] }, migration),
        _ => return None,
    })
}

fn trust_bundle(bundle: &Value, _: Timestamp) -> Vec<Value> {
    vec![bundle.name().into(), text_or(bundle, &["spec", "signerName"], "<none>").into()]
}

fn first_true(object: &Value, kinds: [&'static str; 3], otherwise: &'static str) -> Value {
    kinds.into_iter().find(|kind| has_true_condition(object, kind)).unwrap_or(otherwise).into()
}

fn certificate_request(request: &Value, _: Timestamp) -> Vec<Value> {
    let mut cells = vec![request.name().into()];
    cells.extend(
        ["podName", "serviceAccountName", "nodeName", "signerName"]
            .map(|field| request.str_at(&["spec", field]).into()),
    );
    cells.push(first_true(request, ["Issued", "Denied", "Failed"], "Pending"));
    cells.push(labels(request.at(&["spec", "unverifiedUserAnnotations"])).into());
    cells
}

fn migration(migration: &Value, _: Timestamp) -> Vec<Value> {
    let resource = ["resource", "group"].map(|field| migration.str_at(&["spec", "resource", field])).join(".");
    let status = first_true(migration, ["Succeeded", "Failed", "Running"], "Unknown");
    vec![migration.name().into(), resource.trim_end_matches('.').into(), status]
}

fn crd(crd: &Value, _: Timestamp) -> Vec<Value> {
    let served = crd.items_at(&["spec", "versions"]).iter().filter(|version| flag(version, &["served"]));
    let label = |version: &Value| {
        [version.str_at(&["name"]), if flag(version, &["storage"]) { "(storage)" } else { "" }].concat()
    };
    let mut versions: Vec<String> = served.map(label).collect();
    versions.sort();

    let short_names: Vec<&str> =
        crd.items_at(&["spec", "names", "shortNames"]).iter().filter_map(Value::as_str).collect();
    vec![
        crd.name().into(),
        crd.str_at(&["spec", "scope"]).into(),
        versions.join(",").into(),
        crd.meta_str("creationTimestamp").into(),
        crd.str_at(&["spec", "group"]).into(),
        crd.str_at(&["spec", "names", "kind"]).into(),
        short_names.join(",").into(),
        has_true_condition(crd, "Established").into(),
    ]
}
