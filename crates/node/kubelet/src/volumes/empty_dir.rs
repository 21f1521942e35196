//! `emptyDir` volumes on disk, in memory and in huge pages. Source: `pkg/volume/emptydir`.

use std::collections::BTreeSet;
use std::path::Path;

use coracle_api_meta::Quantity;
use coracle_host::mount;
use coracle_plan_pods::resources::{pod_memory_limit, pod_requests};
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};

use super::{ownership, set_mode};
use crate::error::IoContext;
use crate::{Error, Result};

/// What backs an `emptyDir`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    /// A directory on the kubelet's file system.
    Disk,
    /// A tmpfs of this many bytes.
    Memory(u64),
    /// A hugetlbfs with pages of this many bytes.
    HugePages(i64),
}

impl Medium {
    /// `node_memory` is the node's allocatable memory in bytes.
    pub(super) fn of(source: &EmptyDirVolumeSource, pod: &Pod, node_memory: i64) -> Result<Self> {
        match source.medium.as_deref().unwrap_or_default() {
            "" => Ok(Self::Disk),
            "Memory" => Ok(Self::Memory(memory_size(node_memory, pod, source))),
            medium if medium == "HugePages" || medium.starts_with("HugePages-") => {
                page_size(medium, pod).map(Self::HugePages)
            }
            medium => Err(Error::message(format!("unknown storage medium {medium:?}"))),
        }
    }
}

/// Creates the volume at `path` unless it is there already, and gives it to `fs_group`.
pub fn set_up(path: &Path, medium: Medium, fs_group: Option<u32>) -> Result<()> {
    let marker = path.with_extension("ready");
    std::fs::create_dir_all(path).context(|| format!("create {}", path.display()))?;
    let needs_mount = medium != Medium::Disk && !mount::is_mountpoint(path)?;
    if marker.exists() && !needs_mount {
        return Ok(());
    }
    match medium {
        Medium::Disk => set_mode(path, 0o777)?,
        _ if !needs_mount => {}
        // Sticky, as upstream's is by the default of tmpfs. A subPath inherits the whole mode.
        Medium::Memory(size) => mount_memory(path, size, 0o1777)?,
        Medium::HugePages(page_size) => {
            let flags = mount::Flags::NOSUID | mount::Flags::NODEV;
            mount::mount("nodev", path, "hugetlbfs", flags, &format!("pagesize={page_size},mode=777"))?;
        }
    }
    ownership::apply(path, fs_group, ownership::Access::ReadWrite)?;
    std::fs::write(&marker, b"").context(|| format!("write {}", marker.display()))
}

/// Mounts a tmpfs that is never swapped out, where the kernel allows that: from Linux 6.4, and to root only. `size` is in
/// bytes, 0 for the kernel's default.
pub(super) fn mount_memory(path: &Path, size: u64, mode: u32) -> Result<()> {
    let limit = if size == 0 { String::new() } else { format!(",size={size}") };
    let flags = mount::Flags::NOSUID | mount::Flags::NODEV;
    match mount::mount("tmpfs", path, "tmpfs", flags, &format!("noswap,mode={mode:o}{limit}")) {
        Err(error) if error.errno() == rustix::io::Errno::INVAL.raw_os_error() => Ok(mount::tmpfs(path, size, mode)?),
        result => Ok(result?),
    }
}

/// Returns the size of a memory-backed volume in bytes. Source: kubelet `calculateEmptyDirMemorySize`.
fn memory_size(node_memory: i64, pod: &Pod, source: &EmptyDirVolumeSource) -> u64 {
    let limit =
        source.size_limit.as_ref().and_then(|size| Quantity::parse(&size.0).ok()).map_or(0, |size| size.value());
    let sizes = [node_memory, pod_memory_limit(pod), limit];
    sizes.into_iter().filter_map(|size| u64::try_from(size).ok()).filter(|size| *size > 0).min().unwrap_or(0)
}

/// Returns the page size for `HugePages` or `HugePages-<size>`, which the pod must request.
/// Source: kubelet `getPageSizeMountOption`.
fn page_size(medium: &str, pod: &Pod) -> Result<i64> {
    let bytes = |size: &str| Quantity::parse(size).ok().map(|size| size.value());
    let requests = pod_requests(pod);
    let mut sizes: BTreeSet<i64> = requests.keys().filter_map(|name| bytes(name.strip_prefix("hugepages-")?)).collect();
    if let Some(size) = medium.strip_prefix("HugePages-") {
        sizes.retain(|requested| Some(*requested) == bytes(size));
    }
    if sizes.len() > 1 {
        let message = format!("medium: {medium} can't be used if container requests multiple huge page sizes");
        return Err(Error::message(message));
    }
    sizes.pop_first().ok_or_else(|| {
        Error::message(format!(
            "medium {medium}: hugePages storage requested, but there is no resource request for huge pages"
        ))
    })
}

#[cfg(test)]
mod tests {
    use coracle_api_types::Object;
    use coracle_json::{Value, json};

    use super::*;

    fn medium(source: Value, resources: &Value) -> std::result::Result<Medium, String> {
        let pod =
            json!({"spec": {"containers": [{"name": "a", "resources": {"limits": resources, "requests": resources}}]}});
        let source = coracle_json::from_value(source).expect("valid source");
        Medium::of(&source, &Pod::from_value(&pod).expect("valid pod"), 1000).map_err(|error| error.to_string())
    }

    #[test]
    fn memory_size_is_the_smallest_limit() {
        for (pod_limit, size_limit, expected) in [
            ("0", None, 1000),
            ("500", None, 500),
            ("2k", None, 1000),
            ("500", Some("400"), 400),
            ("500", Some("600"), 500),
        ] {
            let found = medium(json!({"medium": "Memory", "sizeLimit": size_limit}), &json!({"memory": pod_limit}));
            assert_eq!(found, Ok(Medium::Memory(expected)));
        }
    }

    #[test]
    fn huge_pages_need_a_matching_request() {
        let one = json!({"hugepages-2Mi": "4Mi"});
        let two = json!({"hugepages-2Mi": "4Mi", "hugepages-1Gi": "1Gi"});
        assert_eq!(medium(json!({"medium": "HugePages"}), &one), Ok(Medium::HugePages(2 << 20)));
        assert_eq!(medium(json!({"medium": "HugePages-1Gi"}), &two), Ok(Medium::HugePages(1 << 30)));
        for (name, resources, expected) in [
            ("HugePages", &json!({}), "there is no resource request for huge pages"),
            ("HugePages-1Gi", &one, "there is no resource request for huge pages"),
            ("HugePages", &two, "multiple huge page sizes"),
            ("Tape", &one, "unknown storage medium \"Tape\""),
        ] {
            let error = medium(json!({"medium": name}), resources).expect_err(name);
            assert!(error.contains(expected), "{error}");
        }
    }
}
