//! Controller logic, without clients or tasks.
//!
//! Each module has a `View` of the state relevant to one object, and `plan(view, now)`, which returns the API calls
//! that move it toward the desired state. A plan may contain only the next step, because each write triggers another
//! reconcile. Reasons, messages and names match upstream.

pub mod aggregation;
pub mod attach_detach;
pub mod autoscaling;
pub mod bootstrap_tokens;
mod burst;
pub mod certificates;
pub mod cronjob;
pub mod daemonset;
pub mod deployment;
pub mod device_taint_rules;
pub mod device_taints;
pub mod disruption;
pub mod endpoints;
pub mod endpointslice;
pub mod expand;
pub mod gc;
pub mod history;
pub mod job;
pub mod legacy_tokens;
pub mod lookup;
pub mod migration;
pub mod namespace;
pub mod node_ipam;
pub mod node_lifecycle;
pub mod node_ttl;
pub mod pod_certificates;
pub mod pod_gc;
pub mod pod_times;
pub mod quota;
pub mod replicaset;
pub mod resource_claim;
pub mod retention;
pub mod root_ca;
pub mod service;
pub mod serviceaccount;
pub mod stand_ins;
pub mod statefulset;
pub mod template;
pub mod token_secrets;
pub mod topology;
pub mod trust_bundle;
pub mod ttl;
pub mod unused_claims;
pub mod volumes;
