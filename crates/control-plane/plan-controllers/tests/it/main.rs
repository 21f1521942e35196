//! Tests of the workload controllers against a model of the cluster.

mod cluster;
mod rollouts;
mod sets_and_jobs;
