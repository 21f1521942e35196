//! `emptyDir` volumes backed by huge pages.

use std::path::Path;

use coracle_api_meta::Quantity;
use k8s_openapi::api::core::v1::Pod;

use crate::{Error, Result};

/// Returns the page size in bytes for the media `HugePages` and `HugePages-<size>`, and `None` for other media.
///
/// Source: `pkg/volume/emptydir` `getPageSizeMountOption`.
pub(super) fn page_size(medium: &str, pod: &Pod) -> Result<Option<i64>> {
    let parse = |size: &str| Quantity::parse(size).ok().map(|size| size.value());
    let failed = |reason: &str| Error::message(format!("medium {medium}: {reason}"));
    let named = match medium.strip_prefix("HugePages-") {
        Some(size) => Some(parse(size).ok_or_else(|| failed("invalid page size"))?),
        None if medium == "HugePages" => None,
        None => return Ok(None),
    };
    let requests = coracle_plan_pods::resources::pod_requests(pod);
    let requested = requests.keys().filter_map(|name| parse(name.strip_prefix("hugepages-")?));
    match requested.filter(|size| named.is_none_or(|named| named == *size)).collect::<Vec<_>>().as_slice() {
        [] => Err(failed("hugePages storage requested, but there is no resource request for huge pages")),
        [size] => Ok(Some(*size)),
        _ => Err(failed("can't be used if container requests multiple huge page sizes")),
    }
}

pub(super) fn mount(path: &Path, page_size: i64) -> Result<()> {
    let flags = rustix::mount::MountFlags::NODEV | rustix::mount::MountFlags::NOSUID;
    Ok(coracle_host::mount::mount("nodev", path, "hugetlbfs", flags, &format!("pagesize={page_size}"))?)
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn page_size_must_match_a_request() {
        let size = |medium: &str, requests: &coracle_json::Value| {
            let pod = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": requests}}]}});
            page_size(medium, &coracle_json::from_value(pod).expect("pod")).map_err(|error| error.to_string())
        };
        let (one, two) = (json!({"hugepages-2Mi": "4Mi"}), json!({"hugepages-2Mi": "4Mi", "hugepages-1Gi": "1Gi"}));
        assert_eq!(size("Memory", &one), Ok(None));
        assert_eq!(size("HugePages", &one), Ok(Some(2 << 20)));
        assert_eq!(size("HugePages-1Gi", &two), Ok(Some(1 << 30)));
        assert!(size("HugePages", &two).is_err_and(|error| error.contains("multiple huge page sizes")));
        for (medium, requests) in [("HugePages", &json!({})), ("HugePages-1Gi", &one)] {
            assert!(size(medium, requests).is_err_and(|error| error.contains("no resource request for huge pages")));
        }
    }
}
