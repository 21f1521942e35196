//! Mounts the files of lxcfs into the containers of a pod that asks for them.

use std::path::{Path, PathBuf};

use coracle_api_types::Object;
use coracle_cri::Mount;
use coracle_well_known::names;
use k8s_openapi::api::core::v1::Pod;

use crate::{Error, Result};

/// With `true`, `/proc/meminfo` and similar files show the limits of each container of the pod.
const ANNOTATION: &str = names::LXCFS;

/// Returns whether the pod asks for lxcfs.
pub(super) fn is_requested(pod: &Pod) -> Result<bool> {
    let has_user_namespace = pod.spec.as_ref().is_some_and(|spec| spec.host_users == Some(false));
    match pod.annotation(ANNOTATION) {
        None | Some("false") => Ok(false),
        Some("true") if has_user_namespace => {
            Err(Error::message(format!("the annotation {ANNOTATION} cannot be used with hostUsers: false")))
        }
        Some("true") => Ok(true),
        Some(other) => Err(Error::message(format!("the annotation {ANNOTATION} must be true or false, not {other:?}"))),
    }
}

/// Adds the files that the container does not mount by itself. Blocks.
pub(super) fn add_mounts(mounts: &mut Vec<Mount>) -> Result<()> {
    let files = coracle_host::lxcfs::files();
    let text = |path: PathBuf| path.to_string_lossy().into_owned();
    for (on_host, target) in files.map_err(|error| Error::message(format!("the annotation {ANNOTATION}: {error}")))? {
        if !mounts.iter().any(|mount| Path::new(&mount.container_path) == target) {
            let host_path = text(on_host);
            let container_path = text(target);
            mounts.push(Mount { container_path, host_path, readonly: true, ..Mount::default() });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PodSpec;

    use super::*;

    #[test]
    fn the_annotation_is_true_or_false() {
        let check = |value: Option<&str>, host_users| {
            let mut pod = Pod { spec: Some(PodSpec { host_users, ..PodSpec::default() }), ..Pod::default() };
            pod.metadata.annotations = value.map(|value| [(ANNOTATION.to_owned(), value.to_owned())].into());
            is_requested(&pod).ok()
        };
        assert_eq!([None, Some("false"), Some("true")].map(|value| check(value, None)), [false, false, true].map(Some));
        assert_eq!([check(Some("yes"), None), check(Some("true"), Some(false))], [None, None]);
    }
}
