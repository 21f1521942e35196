//! The default StorageClass.

use coracle_client::{Api, Client, Patch, PatchParams, Result, WriteParams};
use coracle_json::json;
use k8s_openapi::api::storage::v1::StorageClass;

use crate::PROVISIONER;

const NAME: &str = "local-path";

/// Creates the `local-path` StorageClass if it is missing. It becomes the default unless another class already is.
pub async fn ensure_class(admin: &Client) -> Result<()> {
    let api = Api::<StorageClass>::all(admin);
    let classes = api.list(&coracle_client::ListParams::default()).await?.items;
    if let Some(class) = classes.iter().find(|class| class.metadata.name.as_deref() == Some(NAME)) {
        // Earlier releases could not expand volumes.
        if class.provisioner == PROVISIONER && class.allow_volume_expansion.is_none() {
            api.patch(NAME, &Patch::Merge(json!({"allowVolumeExpansion": true})), &PatchParams::default()).await?;
        }
        return Ok(());
    }
    let is_default = |class: &StorageClass| {
        let annotations = class.metadata.annotations.as_ref();
        annotations.and_then(|all| all.get(IS_DEFAULT)).is_some_and(|value| value == "true")
    };
    let class = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": NAME, "annotations": {IS_DEFAULT: (!classes.iter().any(is_default)).to_string()}},
        "provisioner": PROVISIONER,
        "allowVolumeExpansion": true,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    match api.dynamic().create(class.to_string().into_bytes(), &WriteParams::default()).await {
        Err(error) if !error.is_already_exists() => Err(error),
        _ => Ok(()),
    }
}

/// Source: `storageclass.kubernetes.io/is-default-class` in "Well-Known Labels, Annotations and Taints".
const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
