//! The default StorageClass.

use coracle_api_meta::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_well_known::names::LOCAL_PATH_PROVISIONER;

use crate::Cluster;
use crate::difference::managers;
use crate::key::STORAGE_CLASS;
use crate::view::{Read, View};

const NAME: &str = "local-path";
const FIELD_MANAGER: &str = "coracle";
/// Source: `IsDefaultAnnotation`.
const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
const BETA_IS_DEFAULT: &str = "storageclass.beta.kubernetes.io/is-default-class";

/// A new class becomes the default unless another class already is.
pub(crate) fn class(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    let key = STORAGE_CLASS.named("", NAME);
    if !cluster.runs_local_path {
        view.retire(&key, is_own);
        return Ok(());
    }
    if !cluster.has_local_agent && cluster.workers.is_none() {
        return Ok(());
    }

    let classes = view.list(&STORAGE_CLASS.all(""))?;
    let current = classes.iter().find(|class| class.name() == NAME);
    let is_default = |class: &Value| {
        [IS_DEFAULT, BETA_IS_DEFAULT].iter().any(|name| class.annotation(name).unwrap_or_default() == "true")
    };
    let desired = json!({
        "metadata": {"annotations": {IS_DEFAULT: (!classes.iter().any(is_default)).to_string()}},
        "provisioner": LOCAL_PATH_PROVISIONER,
        "allowVolumeExpansion": true,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    view.provide(&key, FIELD_MANAGER, current, &desired);

    // Earlier releases could not expand volumes.
    if let Some(class) = current.filter(|class| is_own(class) && class["allowVolumeExpansion"].is_null()) {
        view.change(&key, FIELD_MANAGER, class, &json!({"allowVolumeExpansion": true}));
    }
    Ok(())
}

fn is_own(class: &Value) -> bool {
    // In data format 1, the provisioner created the class under its own name.
    let is_creator = |manager: &str| manager == FIELD_MANAGER || manager == "local-path-provisioner";
    class["provisioner"] == LOCAL_PATH_PROVISIONER && managers(class, &[]).into_iter().any(is_creator)
}
