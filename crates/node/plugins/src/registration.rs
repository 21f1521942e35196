//! The service that a plugin offers on its socket in `plugins_registry`.
//! Source: `k8s.io/kubelet/pkg/apis/pluginregistration/v1/api.proto`.

#![allow(missing_docs, reason = "the fields mirror the protocol's messages, whose definition documents them")]

use std::path::Path;

use prost::Message;

use crate::Service;

/// The type of a CSI driver.
pub const CSI_PLUGIN: &str = "CSIPlugin";
/// The type of a device plugin.
pub const DEVICE_PLUGIN: &str = "DevicePlugin";
/// The type of a DRA driver.
pub const DRA_PLUGIN: &str = "DRAPlugin";

/// Takes an empty message and returns a [`PluginInfo`].
pub const GET_INFO: &str = "/pluginregistration.Registration/GetInfo";
/// Takes a [`RegistrationStatus`] and returns an empty message.
pub const NOTIFY_REGISTRATION_STATUS: &str = "/pluginregistration.Registration/NotifyRegistrationStatus";

/// What a plugin says about itself.
#[derive(Clone, PartialEq, Message)]
pub struct PluginInfo {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "2")]
    pub name: String,
    /// The socket of the plugin's own service. Empty if that is the registration socket.
    #[prost(string, tag = "3")]
    pub endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub supported_versions: Vec<String>,
}

/// The kubelet's verdict.
#[derive(Clone, PartialEq, Message)]
pub struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    pub plugin_registered: bool,
    #[prost(string, tag = "2")]
    pub error: String,
}

/// Returns the plugin's side of the registration.
#[must_use]
pub fn service(kind: &str, name: &str, endpoint: &Path, versions: &[&str]) -> Service {
    let info = PluginInfo {
        kind: kind.to_owned(),
        name: name.to_owned(),
        endpoint: endpoint.to_string_lossy().into_owned(),
        supported_versions: versions.iter().map(|version| (*version).to_owned()).collect(),
    };
    Service::default()
        .unary(GET_INFO, move |(): ()| futures::future::ok(info.clone()))
        .unary(NOTIFY_REGISTRATION_STATUS, |_: RegistrationStatus| futures::future::ok(()))
}
