//! Which Leases this process holds. Source: `k8s.io/component-base/metrics/prometheus/clientgo/leaderelection`.

use std::collections::BTreeMap;
use std::sync::{Mutex, Once};

use coracle_monitor::metrics::register_global;
use coracle_monitor::text::{Text, label};
use coracle_tasks::locked;

static IS_LEADER: Mutex<BTreeMap<String, bool>> = Mutex::new(BTreeMap::new());

pub(super) fn set_leader(lease: &str, is_leader: bool) {
    static REGISTER: Once = Once::new();
    REGISTER.call_once(|| register_global(write));
    locked(&IS_LEADER).insert(lease.to_owned(), is_leader);
}

fn write(out: &mut Text) {
    let name = "leader_election_master_status";
    out.family(name, "gauge", "Whether this process holds the Lease.");
    for (lease, is_leader) in &*locked(&IS_LEADER) {
        out.sample(name, &format!("name=\"{}\"", label(lease)), u8::from(*is_leader));
    }
}
