//! The API of DRA drivers. Its two versions have the same messages.
//! Source: `k8s.io/kubelet/pkg/apis/dra/v1/api.proto`, `dra-health/v1/api.proto`.
//!
//! The messages that derive `Serialize` are part of a checkpoint's format.

#![allow(missing_docs, reason = "the fields mirror the protocol's messages, whose definition documents them")]

use std::collections::BTreeMap;

use prost::Message;
use serde::{Deserialize, Serialize};

/// A version of the service. Both methods take [`Claims`].
#[derive(Debug, Clone, Copy)]
pub struct Version {
    /// As a driver advertises it when it registers.
    pub name: &'static str,
    /// Returns a [`PrepareResponse`].
    pub prepare: &'static str,
    /// Returns an [`UnprepareResponse`].
    pub unprepare: &'static str,
}

/// The supported versions, the preferred one first.
pub const VERSIONS: [Version; 2] = [
    Version {
        name: "v1.DRAPlugin",
        prepare: "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources",
        unprepare: "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodeUnprepareResources",
    },
    Version {
        name: "v1beta1.DRAPlugin",
        prepare: "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodePrepareResources",
        unprepare: "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodeUnprepareResources",
    },
];

/// The versions of the call that streams a [`HealthList`], the newest first. Drivers need not implement any.
pub const WATCH_HEALTH: [&str; 2] =
    ["/v1.DRAResourceHealth/NodeWatchResources", "/v1alpha1.DRAResourceHealth/NodeWatchResources"];

/// The claims to prepare or unprepare.
#[derive(Clone, PartialEq, Message)]
pub struct Claims {
    #[prost(message, repeated, tag = "1")]
    pub claims: Vec<Claim>,
}

/// A reference to a ResourceClaim.
#[derive(Clone, PartialEq, Message)]
pub struct Claim {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub uid: String,
    #[prost(string, tag = "3")]
    pub name: String,
}

/// The outcomes by claim UID.
#[derive(Clone, PartialEq, Message)]
pub struct PrepareResponse {
    #[prost(btree_map = "string, message", tag = "1")]
    pub claims: BTreeMap<String, Prepared>,
}

/// The devices of a claim, unless there is an error.
#[derive(Clone, PartialEq, Message)]
pub struct Prepared {
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<Device>,
    #[prost(string, tag = "2")]
    pub error: String,
}

/// A prepared device. Without request names, it is for all requests.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub struct Device {
    #[prost(string, repeated, tag = "1")]
    pub request_names: Vec<String>,
    #[prost(string, tag = "2")]
    pub pool_name: String,
    #[prost(string, tag = "3")]
    pub device_name: String,
    #[prost(string, repeated, tag = "4")]
    pub cdi_device_ids: Vec<String>,
    #[prost(string, optional, tag = "5")]
    pub share_id: Option<String>,
}

/// The outcomes by claim UID.
#[derive(Clone, PartialEq, Message)]
pub struct UnprepareResponse {
    #[prost(btree_map = "string, message", tag = "1")]
    pub claims: BTreeMap<String, Unprepared>,
}

/// An error, or none.
#[derive(Clone, PartialEq, Message)]
pub struct Unprepared {
    #[prost(string, tag = "1")]
    pub error: String,
}

/// The health of a driver's devices.
#[derive(Clone, PartialEq, Message)]
pub struct HealthList {
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<DeviceHealth>,
}

/// `health` is 1 for healthy and 2 for unhealthy. It becomes unknown after the timeout.
#[derive(Clone, PartialEq, Message)]
pub struct DeviceHealth {
    #[prost(message, optional, tag = "1")]
    pub device: Option<DeviceName>,
    #[prost(int32, tag = "2")]
    pub health: i32,
    #[prost(int64, tag = "4")]
    pub timeout_seconds: i64,
    #[prost(string, tag = "5")]
    pub message: String,
}

/// A device of the driver.
#[derive(Clone, PartialEq, Message)]
pub struct DeviceName {
    #[prost(string, tag = "1")]
    pub pool_name: String,
    #[prost(string, tag = "2")]
    pub device_name: String,
}
