//! The messages and fields that Coracle uses; decoding skips the rest. Enumerations are numbers, which `convert` knows.
//! Source: `k8s.io/cri-api/pkg/apis/runtime/v1/api.proto`.

mod container;
mod image;
mod runtime;
mod sandbox;
mod stats;

use prost::Message;

pub use self::{container::*, image::*, runtime::*, sandbox::*, stats::*};

pub type Labels = std::collections::BTreeMap<String, String>;

/// Size limit of a message. An `ExecSyncResponse` may hold two full streams.
pub const MESSAGE_BYTES_MAX: usize = 2 * coracle_cri::EXEC_SYNC_OUTPUT_BYTES_MAX + (1 << 20);

/// Any message whose only field is a string: an ID, an image reference or a URL.
#[derive(Clone, PartialEq, Message)]
pub struct Text {
    #[prost(string, tag = "1")]
    pub value: String,
}

/// `PodSandboxStatusRequest` and `ContainerStatusRequest`.
#[derive(Clone, PartialEq, Message)]
pub struct StatusRequest {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(bool, tag = "2")]
    pub verbose: bool,
}

/// `PodSandboxStateValue` and `ContainerStateValue`.
#[derive(Clone, PartialEq, Message)]
pub struct StateValue {
    #[prost(int32, tag = "1")]
    pub state: i32,
}

impl From<&str> for Text {
    fn from(value: &str) -> Self {
        Self { value: value.to_owned() }
    }
}
