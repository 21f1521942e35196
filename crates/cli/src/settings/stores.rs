//! The files in which a data directory keeps settings, and the place of each setting in their formats.

use std::path::{Path, PathBuf};

use coracle_bootstrap::{ClusterSettings, DataDir, EtcdLocation, RunningFlags, StackedMember};
use coracle_http_client::url::hide_userinfo;
use coracle_instance::configs::CNI_CHAIN_MARKER;
use coracle_selinux::setting::{self, Setting};

use super::Settings;

const MARKERS: [&str; 1] = [CNI_CHAIN_MARKER];

/// Where a setting is kept.
#[derive(Debug, Clone, Copy)]
pub enum Store {
    /// A field of `cluster.json`, and what a given value does to it.
    Cluster(fn(&ClusterSettings) -> Option<String>, Update),
    /// `flags.json`. The function gets the settings of the last start, and those that this start was given.
    LastStart(fn(&Settings, &Settings) -> Carry),
    /// A field of the location of an external etcd. The function also gets what this start was given.
    Etcd(fn(&EtcdLocation, &Settings) -> Option<String>),
    /// A field of this machine's member of a stacked etcd.
    EtcdMember(fn(&StackedMember) -> String),
    /// The choice that the node shares with the engine.
    SeLinux,
    /// An empty file at this path of the data directory, which stands for `true`.
    Marker(&'static str),
    /// An object of the cluster, which only the API server can read.
    Objects,
    /// The value itself is not stored, but this result of it is.
    Implied(&'static str),
}

/// What a given value does to a field of `cluster.json`.
#[derive(Debug, Clone, Copy)]
pub enum Update {
    /// This function stores it.
    Replace(fn(&mut ClusterSettings, &str)),
    /// Another value is an error, which calls the setting by this name.
    Reject(&'static str),
    /// The command that has the flag decides, because that depends on more than the two values.
    ByCommand,
}

/// What a start does with a value of the last start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carry {
    /// It applies, and is recorded again.
    Use,
    /// It is only recorded, for a later start.
    Suspend,
    /// It is forgotten.
    End,
}

/// What earlier starts have left in a data directory.
#[derive(Debug, Default)]
pub struct Stored {
    /// The data directory.
    pub root: PathBuf,
    /// `None` until the cluster has data, because the settings may be why its first start failed.
    pub cluster: Option<ClusterSettings>,
    /// What the last start was given, and what it kept.
    pub last_start: Option<RunningFlags>,
    /// The location of an external etcd.
    pub etcd: Option<EtcdLocation>,
    /// This machine's member of a stacked etcd.
    pub etcd_member: Option<StackedMember>,
    /// Whether SELinux confines containers.
    pub selinux: Option<bool>,
    /// The files of [`Store::Marker`] that exist.
    pub markers: Vec<&'static str>,
}

impl Stored {
    /// Leaves out a file that is damaged. The component that needs the file reports that, with the remedy.
    pub fn read(data_dir: &DataDir) -> Self {
        let etcd_member = StackedMember::load(data_dir).ok().flatten();
        let selinux = match setting::read(data_dir.root()) {
            Ok(Setting::On) => Some(true),
            Ok(Setting::Off) => Some(false),
            Ok(Setting::Existing | Setting::New) | Err(_) => None,
        };
        Self {
            root: data_dir.root().to_owned(),
            cluster: coracle_bootstrap::load_settings(data_dir).ok().filter(|it| it.begun || data_dir.store().exists()),
            last_start: RunningFlags::last(data_dir),
            etcd: EtcdLocation::load(data_dir).ok().flatten().filter(|_| etcd_member.is_none()),
            etcd_member,
            selinux,
            markers: MARKERS.into_iter().filter(|path| data_dir.root().join(path).exists()).collect(),
        }
    }
}

impl Store {
    /// Returns the file's path in the data directory, or a description if there is no such file.
    pub fn place(self) -> &'static str {
        match self {
            Self::Cluster(..) => "cluster.json",
            Self::LastStart(_) => "flags.json",
            Self::Etcd(_) => "store/etcd.json",
            Self::EtcdMember(_) => "etcd/member.json",
            Self::SeLinux => "node/selinux",
            Self::Objects => "the cluster's objects",
            Self::Marker(place) | Self::Implied(place) => place,
        }
    }
}

pub const NODE_NAME: Store = Store::Cluster(|it| Some(it.node_name.clone()), Update::Reject("node name"));
pub const POD_CIDR: Store = Store::Cluster(
    |it| Some(both_families(&it.pod_cidr, it.secondary.as_ref().map(|second| &*second.pod_cidr))),
    Update::Reject("pod CIDR"),
);
pub const SERVICE_CIDR: Store = Store::Cluster(
    |it| Some(both_families(&it.service_cidr, it.secondary.as_ref().map(|second| &*second.service_cidr))),
    Update::Reject("service CIDR"),
);
/// The first `init` on a cluster of `up` may still choose it.
pub const POD_NETWORK_CIDR: Store = Store::Cluster(
    |it| {
        let second = it.secondary.as_ref().and_then(|second| second.cluster_cidr.as_deref());
        Some(both_families(it.cluster_cidr.as_ref()?, second))
    },
    Update::ByCommand,
);
pub const LISTEN: Store =
    Store::Cluster(|it| Some(it.listen.clone()), Update::Replace(|it, text| text.clone_into(&mut it.listen)));
pub const CLUSTER_DOMAIN: Store = Store::Cluster(
    |it| Some(it.cluster_domain.clone()),
    Update::Replace(|it, text| text.trim_end_matches('.').clone_into(&mut it.cluster_domain)),
);
pub const NETWORK: Store = Store::Cluster(
    |it| it.network.backend.clone(),
    Update::Replace(|it, text| it.network.backend = Some(text.to_owned())),
);
pub const NETWORK_CROSS_SUBNET: Store = Store::Cluster(
    |it| it.network.cross_subnet.then(|| true.to_string()),
    Update::Replace(|it, text| it.network.cross_subnet = text == "true"),
);
pub const CONTROL_PLANE_ENDPOINT: Store = Store::Cluster(
    |it| it.init.as_ref()?.control_plane_endpoint.clone(),
    Update::Replace(|it, text| it.init.get_or_insert_default().control_plane_endpoint = Some(text.to_owned())),
);
pub const APISERVER_ADVERTISE_ADDRESS: Store = Store::Cluster(
    |it| Some(it.init.as_ref()?.advertise_address?.to_string()),
    Update::Replace(|it, text| it.init.get_or_insert_default().advertise_address = text.parse().ok()),
);
pub const APISERVER_CERT_EXTRA_SANS: Store = Store::Cluster(
    |it| Some(it.init.as_ref()?.extra_sans.join(",")),
    Update::Replace(|it, text| {
        it.init.get_or_insert_default().extra_sans = text.split(',').map(str::to_owned).collect()
    }),
);
/// The one value that is no address is `none`.
pub const VIRTUAL_IP: Store = Store::Cluster(
    |it| Some(it.init.as_ref()?.virtual_ip?.to_string()),
    Update::Replace(|it, text| it.init.get_or_insert_default().virtual_ip = text.parse().ok()),
);
/// A worker also detects it.
pub const BEHIND_NAT: Store = Store::Cluster(|it| it.behind_nat.then(|| true.to_string()), Update::ByCommand);

pub const CNI_CHAIN: Store = Store::Marker(CNI_CHAIN_MARKER);

pub const ETCD_SERVERS: Store =
    Store::Etcd(|it, _| Some(Vec::from_iter(it.servers.iter().map(|url| hide_userinfo(url))).join(",")));
pub const ETCD_PREFIX: Store = Store::Etcd(|it, _| Some(it.prefix.clone()));
pub const ETCD_CAFILE: Store = Store::Etcd(|it, given| etcd_file(it.ca_file.as_deref()?, given));
pub const ETCD_CERTFILE: Store = Store::Etcd(|it, given| etcd_file(it.cert_file.as_deref()?, given));
pub const ETCD_KEYFILE: Store = Store::Etcd(|it, given| etcd_file(it.key_file.as_deref()?, given));
pub const STACKED_ETCD: Store = Store::EtcdMember(|_| true.to_string());
pub const ETCD_BINARY: Store = Store::EtcdMember(|it| it.binary.display().to_string());

fn both_families(primary: &str, second: Option<&str>) -> String {
    second.filter(|cidr| !cidr.is_empty()).map_or_else(|| primary.to_owned(), |second| format!("{primary},{second}"))
}

/// The TLS files end with the servers that they were given for.
fn etcd_file(path: &Path, given: &Settings) -> Option<String> {
    given.entry("etcd-servers").is_none().then(|| path.display().to_string())
}
