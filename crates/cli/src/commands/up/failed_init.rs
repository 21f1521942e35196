//! Takes back the settings of a first `init` that has failed on a cluster of `up`, so that the next can choose others.
//! Also takes back the `--listen` of a failed `up`.

use anyhow::Result;
use coracle_bootstrap::{ClusterSettings, DataDir, StackedMember, load_settings, save_settings};

/// Returns the settings of a cluster on which `init` has never run. The start reports those that cannot be read.
pub fn settings_before(data_dir: &DataDir) -> Option<ClusterSettings> {
    load_settings(data_dir).ok().filter(|settings| settings.init.is_none())
}

/// Restores what the failed start has changed in `before`.
pub fn undo(before: Option<ClusterSettings>, data_dir: &DataDir) {
    if let Some(Err(error)) = before.map(|before| restore(before, data_dir)) {
        complain!("coracle: failed to restore the settings after the failed start: {error:#}");
    }
}

fn restore(before: ClusterSettings, data_dir: &DataDir) -> Result<()> {
    let current = load_settings(data_dir)?;
    if current.init.is_none() {
        if before.begun && before.listen != current.listen {
            save_settings(data_dir, &ClusterSettings { listen: before.listen, ..current })?;
        }
        return Ok(());
    }

    // A member of stacked etcd depends on the address that `init` has given it.
    let is_stacked = StackedMember::load(data_dir)?.is_some();
    if is_stacked {
        return Ok(());
    }
    let ClusterSettings { init, cluster_cidr, listen, route_target, .. } = before;
    Ok(save_settings(data_dir, &ClusterSettings { init, cluster_cidr, listen, route_target, ..current })?)
}
