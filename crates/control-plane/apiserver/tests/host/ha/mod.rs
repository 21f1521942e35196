//! Several API servers on real etcd: races between two servers, and histories checked under faults.

mod broken;
mod checker;
mod faults;
mod outage;
mod races;
mod servers;
mod workload;
