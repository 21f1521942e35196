//! The RuntimeClass that manifests for GPUs name, because k3s and NVIDIA's operator provide it.

use coracle_json::json;

use crate::key::RUNTIME_CLASS;
use crate::view::{Read, View};
use crate::{Cluster, FIELD_MANAGER};

const NVIDIA: &str = "nvidia";

/// A class of that name that users have created stays as it is.
pub(crate) fn nvidia(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    if cluster.has_nvidia_gpus {
        let key = RUNTIME_CLASS.named("", NVIDIA);
        let current = view.get(&key)?;
        view.provide(&key, FIELD_MANAGER, current, &json!({"handler": NVIDIA}));
    }
    Ok(())
}
