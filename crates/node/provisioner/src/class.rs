//! The default StorageClass.

use coracle_api_types::Object as _;
use coracle_client::{Api, Client, DeleteParams, Patch, PatchParams, Result, WriteParams};
use coracle_json::json;
use k8s_openapi::api::storage::v1::StorageClass;

use crate::PROVISIONER;

const NAME: &str = "local-path";
const FIELD_MANAGER: &str = "coracle";
/// Source: `IsDefaultAnnotation`.
const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
const BETA_IS_DEFAULT: &str = "storageclass.beta.kubernetes.io/is-default-class";

/// Creates the `local-path` StorageClass if it is missing. It becomes the default unless another class already is.
pub async fn ensure_class(admin: &Client) -> Result<()> {
    let api = Api::<StorageClass>::all(admin);
    let write = WriteParams { field_manager: FIELD_MANAGER.to_owned(), ..WriteParams::default() };
    let classes = api.list(&coracle_client::ListParams::default()).await?.items;
    if let Some(class) = classes.iter().find(|class| class.name() == NAME) {
        // Earlier releases could not expand volumes.
        if is_own(class) && class.allow_volume_expansion.is_none() {
            let patch = Patch::Merge(json!({"allowVolumeExpansion": true}));
            api.patch(NAME, &patch, &PatchParams { write, force: false }).await?;
        }
        return Ok(());
    }
    let is_default =
        |class: &StorageClass| [IS_DEFAULT, BETA_IS_DEFAULT].iter().any(|key| class.annotation(key) == Some("true"));
    let class = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": NAME, "annotations": {IS_DEFAULT: (!classes.iter().any(is_default)).to_string()}},
        "provisioner": PROVISIONER,
        "allowVolumeExpansion": true,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    match api.dynamic().create(class.to_string().into_bytes(), &write).await {
        Err(error) if !error.is_already_exists() => Err(error),
        _ => Ok(()),
    }
}

/// Deletes the StorageClass that [`ensure_class`] created. One of that name that someone else created stays.
pub async fn remove_class(admin: &Client) -> Result<()> {
    let api = Api::<StorageClass>::all(admin);
    let Some(class) = api.get_opt(NAME).await?.filter(is_own) else { return Ok(()) };
    match api.delete(NAME, &DeleteParams::uid(class.uid())).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

fn is_own(class: &StorageClass) -> bool {
    // In data format 1, the provisioner created the class under its own name.
    let is_creator = |manager: &str| manager == FIELD_MANAGER || manager == "local-path-provisioner";
    let mut managers = class.metadata.managed_fields.iter().flatten().filter_map(|entry| entry.manager.as_deref());
    class.provisioner == PROVISIONER && managers.any(is_creator)
}
