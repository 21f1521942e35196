//! The device plugin API. Source: `k8s.io/kubelet/pkg/apis/deviceplugin/v1beta1/api.proto`.
//!
//! The messages that derive `Serialize` are part of a checkpoint's format.

#![allow(missing_docs, reason = "the fields mirror the protocol's messages, whose definition documents them")]

use std::collections::BTreeMap;

use prost::Message;
use serde::{Deserialize, Serialize};

/// The only version of the API.
pub const VERSION: &str = "v1beta1";
/// The health of a device that can be allocated.
pub const HEALTHY: &str = "Healthy";
/// Served by the kubelet. Takes a [`RegisterRequest`].
pub const REGISTER: &str = "/v1beta1.Registration/Register";
/// Returns [`Options`].
pub const GET_OPTIONS: &str = "/v1beta1.DevicePlugin/GetDevicePluginOptions";
/// Streams a [`DeviceList`] for each change.
pub const LIST_AND_WATCH: &str = "/v1beta1.DevicePlugin/ListAndWatch";
/// Takes a [`PreferenceRequest`] and returns [`ContainerDevices`].
pub const GET_PREFERRED_ALLOCATION: &str = "/v1beta1.DevicePlugin/GetPreferredAllocation";
/// Takes [`ContainerDevices`] and returns an [`AllocateResponse`].
pub const ALLOCATE: &str = "/v1beta1.DevicePlugin/Allocate";
/// Takes [`DeviceIds`].
pub const PRE_START_CONTAINER: &str = "/v1beta1.DevicePlugin/PreStartContainer";

/// Announces a plugin. `endpoint` is the name of its socket in the directory of the kubelet's.
#[derive(Clone, PartialEq, Message)]
pub struct RegisterRequest {
    #[prost(string, tag = "1")]
    pub version: String,
    #[prost(string, tag = "2")]
    pub endpoint: String,
    #[prost(string, tag = "3")]
    pub resource_name: String,
}

/// The optional methods that a plugin wants to be called.
#[derive(Clone, PartialEq, Message)]
pub struct Options {
    #[prost(bool, tag = "1")]
    pub pre_start_required: bool,
    #[prost(bool, tag = "2")]
    pub get_preferred_allocation_available: bool,
}

/// All devices of a plugin.
#[derive(Clone, PartialEq, Message)]
pub struct DeviceList {
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<Device>,
}

/// One device.
#[derive(Clone, PartialEq, Message)]
pub struct Device {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "2")]
    pub health: String,
    #[prost(message, optional, tag = "3")]
    pub topology: Option<Topology>,
}

/// The NUMA nodes of a device.
#[derive(Clone, PartialEq, Message)]
pub struct Topology {
    #[prost(message, repeated, tag = "1")]
    pub nodes: Vec<NumaNode>,
}

/// A NUMA node.
#[derive(Clone, PartialEq, Message)]
pub struct NumaNode {
    #[prost(int64, tag = "1")]
    pub id: i64,
}

/// The devices of one container.
#[derive(Clone, PartialEq, Message)]
pub struct DeviceIds {
    #[prost(string, repeated, tag = "1")]
    pub ids: Vec<String>,
}

/// The devices of each container.
#[derive(Clone, PartialEq, Message)]
pub struct ContainerDevices {
    #[prost(message, repeated, tag = "1")]
    pub containers: Vec<DeviceIds>,
}

/// Asks which devices to choose for each container.
#[derive(Clone, PartialEq, Message)]
pub struct PreferenceRequest {
    #[prost(message, repeated, tag = "1")]
    pub containers: Vec<Choice>,
}

/// The devices to choose from.
#[derive(Clone, PartialEq, Message)]
pub struct Choice {
    #[prost(string, repeated, tag = "1")]
    pub available: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    pub must_include: Vec<String>,
    #[prost(int32, tag = "3")]
    pub size: i32,
}

/// What each container needs to use its devices.
#[derive(Clone, PartialEq, Message)]
pub struct AllocateResponse {
    #[prost(message, repeated, tag = "1")]
    pub containers: Vec<ContainerEdits>,
}

/// Additions to the configuration of a container.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub struct ContainerEdits {
    #[prost(btree_map = "string, string", tag = "1")]
    pub envs: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "2")]
    pub mounts: Vec<Mount>,
    #[prost(message, repeated, tag = "3")]
    pub devices: Vec<DeviceNode>,
    #[prost(btree_map = "string, string", tag = "4")]
    pub annotations: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "5")]
    pub cdi_devices: Vec<CdiDevice>,
}

/// A bind mount.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub struct Mount {
    #[prost(string, tag = "1")]
    pub container_path: String,
    #[prost(string, tag = "2")]
    pub host_path: String,
    #[prost(bool, tag = "3")]
    pub read_only: bool,
}

/// A device file. `permissions` is a subset of `rwm`.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub struct DeviceNode {
    #[prost(string, tag = "1")]
    pub container_path: String,
    #[prost(string, tag = "2")]
    pub host_path: String,
    #[prost(string, tag = "3")]
    pub permissions: String,
}

/// A fully qualified CDI device name.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub struct CdiDevice {
    #[prost(string, tag = "1")]
    pub name: String,
}
