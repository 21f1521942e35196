//! Encodes objects, lists and watch events as protobuf.

use bytes::Bytes;
use coracle_api_meta::{Gvk, Status, Value};
use coracle_api_schema::{builtin_for_encoding, proto};
use coracle_json::json;

use crate::request::negotiate::Form;
use crate::storage::resources::Resource;

/// Encodes an object as the message that a protobuf list embeds.
pub(crate) fn protobuf_message(resource: &Resource, object: &Value) -> Result<Vec<u8>, Status> {
    proto::encode_body(object, builtin_for_encoding(), resource.gvk()).map_err(Status::internal)
}

/// Returns the bytes before and after the items of a protobuf list, which take `items` bytes in total.
pub(crate) fn protobuf_list(resource: &Resource, metadata: &Value, items: usize) -> Result<(Vec<u8>, Vec<u8>), Status> {
    let version = resource.gvk().api_version();
    proto::list_frame(&version, &resource.list_kind, metadata, items, builtin_for_encoding()).map_err(Status::internal)
}

pub(crate) fn protobuf_item(out: &mut Vec<u8>, message: &[u8]) {
    proto::put_list_item(out, message);
}

/// Returns the size of a list item whose message is `message` bytes long.
pub(crate) fn protobuf_item_size(message: usize) -> usize {
    proto::list_item_size(message)
}

/// Returns whether this representation of the resource has a protobuf encoding.
pub(crate) fn has_protobuf(resource: &Resource, form: Form) -> bool {
    let gvk = match form {
        Form::Whole if resource.custom.is_some() => return false,
        Form::Whole => resource.gvk(),
        Form::PartialMetadata => &Gvk::new("meta.k8s.io", "v1", "PartialObjectMetadata"),
        Form::Table => return false,
    };
    proto::encode_body(&json!({}), builtin_for_encoding(), gvk).is_ok()
}

/// Appends a protobuf watch frame. Returns false if the object cannot be encoded.
pub(crate) fn protobuf_frame(out: &mut Vec<u8>, kind: &str, object: &Bytes) -> bool {
    let Ok(value) = Value::read(object) else { return false };
    match proto::encode_watch_event(kind, &value, builtin_for_encoding()) {
        Ok(frame) => {
            out.extend_from_slice(&frame);
            true
        }
        Err(_) => false,
    }
}
