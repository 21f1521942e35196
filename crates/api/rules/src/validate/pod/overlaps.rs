//! Warnings about overlapping file paths in a volume. Source: `warningsForOverlappingVirtualPaths`.

use coracle_api_meta::names;
use coracle_api_schema::Capped as _;

use super::warnings::{COMPARED_MAX, remaining_capacity};
use crate::cursor::{Cursor, truncate};

/// Linux's `PATH_MAX`. Longer paths are truncated in warnings.
const PATH_BYTES_MAX: usize = 4096;

/// A file in a volume and its source. The source is empty unless the volume is projected.
struct File<'v> {
    path: &'v str,
    /// The source's kind, such as `ConfigMap`, and its name if it has one.
    source: (&'static str, Option<&'v str>),
}

/// Formats a source as `ConfigMap "name"`.
fn describe_source(kind: &str, name: &str) -> String {
    format!("{kind} {:?}", truncate(name, names::DNS1123_SUBDOMAIN_BYTES_MAX))
}

impl<'v> File<'v> {
    fn new(path: &'v str, source: (&'static str, Option<&'v str>)) -> Self {
        Self { path: path.trim_end_matches('/'), source }
    }

    fn describe(&self) -> String {
        let path = truncate(self.path, PATH_BYTES_MAX);
        match self.source {
            ("", _) => format!("{path:?}"),
            (kind, None) => format!("{path:?} ({kind})"),
            (kind, Some(name)) => format!("{path:?} ({})", describe_source(kind, name)),
        }
    }

    fn overlaps(&self, other: &Self) -> bool {
        let within = |path: &str, directory: &str| {
            path.strip_prefix(directory).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        !self.path.is_empty()
            && !other.path.is_empty()
            && (within(self.path, other.path) || within(other.path, self.path))
    }
}

pub(super) fn volumes(volumes: &Cursor<'_>, warnings: &mut Vec<String>) {
    for volume in volumes.items() {
        let name = volume.str_field("name");
        let kinds = [
            ("configMap", describe_source("ConfigMap", volume.get("configMap").str_field("name"))),
            ("secret", describe_source("Secret", volume.get("secret").str_field("secretName"))),
            ("downwardAPI", "DownwardAPI".to_owned()),
        ];
        for (field, source_name) in &kinds {
            let mut seen = Vec::new();
            for file in items(&volume.get(field), ("", None)) {
                check_file(file, &mut seen, name, source_name, warnings);
            }
        }
        projected(&volume, warnings);
    }
}

fn projected(volume: &Cursor<'_>, warnings: &mut Vec<String>) {
    let name = volume.str_field("name");
    let mut seen = Vec::new();
    for source in volume.get("projected").get("sources").items() {
        if source.is_empty() {
            warnings.push_capped(format!("volume {name:?} (Projected) has no sources provided"));
            continue;
        }
        for file in files(&source) {
            check_file(file, &mut seen, name, "Projected", warnings);
        }
    }
}

fn check_file<'v>(
    file: File<'v>,
    seen: &mut Vec<File<'v>>,
    volume: &str,
    source_name: &str,
    warnings: &mut Vec<String>,
) {
    for other in seen.iter().filter(|other| file.overlaps(other)).take(remaining_capacity(warnings)) {
        let this = file.describe();
        let other = other.describe();
        warnings.push_capped(format!("volume {volume:?} ({source_name}): overlapping paths: {this} with {other}"));
    }
    if seen.len() < COMPARED_MAX {
        seen.push(file);
    }
}

fn items<'v>(volume: &Cursor<'v>, source: (&'static str, Option<&'v str>)) -> Vec<File<'v>> {
    volume.get("items").items().iter().map(|item| File::new(item.str_field("path"), source)).collect()
}

fn files<'v>(source: &Cursor<'v>) -> Vec<File<'v>> {
    let map = source.get("configMap");
    let secret = source.get("secret");
    let downward = source.get("downwardAPI");
    if map.has("items") {
        return items(&map, ("ConfigMap", Some(map.str_field("name"))));
    }
    if secret.has("items") {
        return items(&secret, ("Secret", Some(secret.str_field("name"))));
    }
    if downward.has("items") {
        return items(&downward, ("DownwardAPI", None));
    }
    if source.has("serviceAccountToken") {
        let path = source.get("serviceAccountToken").str_field("path");
        return vec![File::new(path, ("ServiceAccountToken", None))];
    }
    let bundle = source.get("clusterTrustBundle");
    if bundle.exists() {
        let name = if bundle.has("name") { bundle.str_field("name") } else { bundle.str_field("signerName") };
        return vec![File::new(bundle.str_field("path"), ("ClusterTrustBundle", Some(name)))];
    }
    let certificate = source.get("podCertificate");
    let paths = [
        ("certificateChainPath", "PodCertificate chain"),
        ("keyPath", "PodCertificate key"),
        ("credentialBundlePath", "PodCertificate credential bundle"),
    ];
    let files = paths.map(|(field, source_name)| File::new(certificate.str_field(field), (source_name, None)));
    files.into_iter().filter(|file| !file.path.is_empty()).collect()
}
