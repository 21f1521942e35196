//! The user's other clusters, whose ports and files are no conflict.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use coracle_bootstrap::{DataDir, named};
use coracle_doctor::Neighbor;
use coracle_host::cgroup::Cgroups;
use coracle_instance::HostNames;

/// Returns the data directories of the user's clusters, apart from `own`.
pub(super) fn others(own: &DataDir) -> Vec<DataDir> {
    let home = named::home(coracle_instance::is_root() && !coracle_rootless::is_inside());
    let mut roots = coracle_instance::host_resources::recorded_data_dirs();
    roots.push(coracle_location::default_data_dir(coracle_instance::is_root()));
    roots.extend(named::names(&home).iter().map(|name| named::data_dir(&home, name).root().to_owned()));
    roots.sort();
    roots.dedup();
    roots.iter().map(|root| DataDir::new(root)).filter(|dir| dir != own && dir.exists()).collect()
}

/// Returns the name and the processes of a cluster. Its DNS server outlives its main process.
pub(super) fn describe(data_dir: &DataDir) -> Neighbor {
    let root = data_dir.root();
    let name = named::name_of(root).map_or_else(|| format!("in {}", root.display()), str::to_owned);
    let helpers = || {
        let names = HostNames::of(&coracle_bootstrap::load_settings(data_dir).ok()?.instance);
        Some(Cgroups::discover().ok()?.group(&names.cgroup_root).ok()?.pids())
    };
    let helpers = helpers().into_iter().flatten().map(i32::cast_unsigned);
    Neighbor { name, pids: data_dir.lock_holder().into_iter().chain(helpers).collect() }
}

/// Returns whether the cluster runs, and has its API at the port of `address`.
pub(super) fn serves_api(data_dir: &DataDir, address: SocketAddr) -> bool {
    let has_port = |listen: &str| listen.ends_with(&format!(":{}", address.port()));
    data_dir.lock_holder().is_some() && coracle_bootstrap::load_settings(data_dir).is_ok_and(|it| has_port(&it.listen))
}

/// Returns whether the cluster's directory is mounted at the kubelet's usual root.
pub(super) fn has_kubelet_root(data_dir: &DataDir) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    let own = identity(&coracle_instance::reservations::kubelet_dir(data_dir));
    own.is_some() && own == identity(Path::new("/var/lib/kubelet"))
}
