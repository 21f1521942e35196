//! The node service of the Container Storage Interface. Source: `csi.proto` of CSI 1.9.

#![allow(missing_docs, reason = "the fields mirror the protocol's messages, whose definition documents them")]

use std::collections::BTreeMap;

use prost::Message;

/// Contexts, secrets and topology segments.
pub type Strings = BTreeMap<String, String>;

/// Takes an empty message and returns a [`NodeInfo`].
pub const GET_INFO: &str = "/csi.v1.Node/NodeGetInfo";
/// Takes an empty message and returns [`Capabilities`].
pub const GET_CAPABILITIES: &str = "/csi.v1.Node/NodeGetCapabilities";
/// Takes a [`StageRequest`] and returns an empty message.
pub const STAGE: &str = "/csi.v1.Node/NodeStageVolume";
/// Takes a [`VolumePath`] and returns an empty message.
pub const UNSTAGE: &str = "/csi.v1.Node/NodeUnstageVolume";
/// Takes a [`PublishRequest`] and returns an empty message.
pub const PUBLISH: &str = "/csi.v1.Node/NodePublishVolume";
/// Takes a [`VolumePath`] and returns an empty message.
pub const UNPUBLISH: &str = "/csi.v1.Node/NodeUnpublishVolume";
/// Takes a [`StatsRequest`] and returns [`Stats`].
pub const GET_STATS: &str = "/csi.v1.Node/NodeGetVolumeStats";
/// Takes an [`ExpandRequest`]. The response is not used.
pub const EXPAND: &str = "/csi.v1.Node/NodeExpandVolume";

/// The values of a [`Capability`].
pub mod capability {
    pub const STAGE_UNSTAGE_VOLUME: i32 = 1;
    pub const GET_VOLUME_STATS: i32 = 2;
    pub const EXPAND_VOLUME: i32 = 3;
    pub const SINGLE_NODE_MULTI_WRITER: i32 = 5;
    pub const VOLUME_MOUNT_GROUP: i32 = 6;
}

/// The values of [`VolumeCapability::access_mode`].
pub mod access_mode {
    pub const SINGLE_NODE_WRITER: i32 = 1;
    pub const MULTI_NODE_READER_ONLY: i32 = 3;
    pub const MULTI_NODE_MULTI_WRITER: i32 = 5;
    pub const SINGLE_NODE_SINGLE_WRITER: i32 = 6;
    pub const SINGLE_NODE_MULTI_WRITER: i32 = 7;
}

/// The values of [`Usage::unit`].
pub mod unit {
    pub const BYTES: i32 = 1;
    pub const INODES: i32 = 2;
}

/// How the driver knows this node.
#[derive(Clone, PartialEq, Message)]
pub struct NodeInfo {
    #[prost(string, tag = "1")]
    pub node_id: String,
    /// 0 for no limit.
    #[prost(int64, tag = "2")]
    pub max_volumes_per_node: i64,
    #[prost(message, optional, tag = "3")]
    pub accessible_topology: Option<Topology>,
}

/// Labels for the Node.
#[derive(Clone, PartialEq, Message)]
pub struct Topology {
    #[prost(btree_map = "string, string", tag = "1")]
    pub segments: Strings,
}

/// The optional parts of the node service that a driver has.
#[derive(Clone, PartialEq, Message)]
pub struct Capabilities {
    #[prost(message, repeated, tag = "1")]
    pub capabilities: Vec<Capability>,
}

/// One of [`capability`].
#[derive(Clone, PartialEq, Message)]
pub struct Capability {
    #[prost(message, optional, tag = "1")]
    pub rpc: Option<Enumerated>,
}

/// A message whose only field is an enumeration.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Enumerated {
    #[prost(int32, tag = "1")]
    pub value: i32,
}

/// How a volume is used. Either `block` or `mount` is set.
#[derive(Clone, PartialEq, Message)]
pub struct VolumeCapability {
    #[prost(message, optional, tag = "1")]
    pub block: Option<()>,
    #[prost(message, optional, tag = "2")]
    pub mount: Option<MountVolume>,
    #[prost(message, optional, tag = "3")]
    pub access_mode: Option<Enumerated>,
}

/// The file system of a volume.
#[derive(Clone, PartialEq, Message)]
pub struct MountVolume {
    #[prost(string, tag = "1")]
    pub fs_type: String,
    #[prost(string, repeated, tag = "2")]
    pub mount_flags: Vec<String>,
    #[prost(string, tag = "3")]
    pub volume_mount_group: String,
}

/// Prepares a volume once for the node.
#[derive(Clone, PartialEq, Message)]
pub struct StageRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub publish_context: Strings,
    #[prost(string, tag = "3")]
    pub staging_target_path: String,
    #[prost(message, optional, tag = "4")]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(btree_map = "string, string", tag = "5")]
    pub secrets: Strings,
    #[prost(btree_map = "string, string", tag = "6")]
    pub volume_context: Strings,
}

/// Makes a volume available to one pod.
#[derive(Clone, PartialEq, Message)]
pub struct PublishRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub publish_context: Strings,
    #[prost(string, tag = "3")]
    pub staging_target_path: String,
    #[prost(string, tag = "4")]
    pub target_path: String,
    #[prost(message, optional, tag = "5")]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(bool, tag = "6")]
    pub readonly: bool,
    #[prost(btree_map = "string, string", tag = "7")]
    pub secrets: Strings,
    #[prost(btree_map = "string, string", tag = "8")]
    pub volume_context: Strings,
}

/// A volume and the path where it was staged or published.
#[derive(Clone, PartialEq, Message)]
pub struct VolumePath {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub path: String,
}

/// Asks for the usage of a published volume.
#[derive(Clone, PartialEq, Message)]
pub struct StatsRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub volume_path: String,
}

/// The usage of a volume, once per unit.
#[derive(Clone, PartialEq, Message)]
pub struct Stats {
    #[prost(message, repeated, tag = "1")]
    pub usage: Vec<Usage>,
}

/// The usage in one of [`mod@unit`].
#[derive(Clone, PartialEq, Message)]
pub struct Usage {
    #[prost(int64, tag = "1")]
    pub available: i64,
    #[prost(int64, tag = "2")]
    pub total: i64,
    #[prost(int64, tag = "3")]
    pub used: i64,
    #[prost(int32, tag = "4")]
    pub unit: i32,
}

/// Grows the file system of a volume that has been expanded.
#[derive(Clone, PartialEq, Message)]
pub struct ExpandRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub volume_path: String,
    #[prost(message, optional, tag = "3")]
    pub capacity_range: Option<CapacityRange>,
    #[prost(string, tag = "4")]
    pub staging_target_path: String,
    #[prost(message, optional, tag = "5")]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(btree_map = "string, string", tag = "6")]
    pub secrets: Strings,
}

/// The size of a volume.
#[derive(Clone, PartialEq, Message)]
pub struct CapacityRange {
    #[prost(int64, tag = "1")]
    pub required_bytes: i64,
}
