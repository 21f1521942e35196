//! Which Leases this process holds. Source: `k8s.io/component-base/metrics/prometheus/clientgo/leaderelection`.

use std::collections::BTreeMap;
use std::sync::{Mutex, Once, PoisonError};

use coracle_monitor::metrics::register_global;
use coracle_monitor::text::{Text, label};

static IS_LEADER: Mutex<BTreeMap<String, bool>> = Mutex::new(BTreeMap::new());

pub(super) fn set_leader(lease: &str, is_leader: bool) {
    static REGISTER: Once = Once::new();
    REGISTER.call_once(|| register_global(write));
    IS_LEADER.lock().unwrap_or_else(PoisonError::into_inner).insert(lease.to_owned(), is_leader);
}

fn write(out: &mut Text) {
    let name = "leader_election_master_status";
    out.family(name, "gauge", "Whether this process holds the Lease.");
    for (lease, is_leader) in &*IS_LEADER.lock().unwrap_or_else(PoisonError::into_inner) {
        out.sample(name, &format!("name=\"{}\"", label(lease)), u8::from(*is_leader));
    }
}
