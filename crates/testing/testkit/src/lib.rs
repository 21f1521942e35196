//! Shared test helpers: images built from the host's busybox, a real registry, a real cluster with stock kubectl,
//! machines made of namespaces, and polling.

#![allow(clippy::print_stdout, clippy::print_stderr)]
#![allow(clippy::disallowed_methods)]

mod binary;
mod cluster;
mod etcd;
mod image;
mod kubectl;
mod lab;
mod modes;
mod process;
mod registry;
mod wait;

pub use binary::{coracle_binary, isolated_command};
pub use cluster::{Cluster, Options};
pub use etcd::{EtcdServer, Slowdown, etcd_program};
pub use image::{BUSYBOX, ImageSpec, busybox_files, write_index, write_layout};
pub use kubectl::Kubectl;
pub use lab::{Lab, Machine, enter_private_host};
pub use modes::{modes_to_run, runs_all_modes};
pub use process::{Process, send_signal};
pub use registry::{Registry, free_port};
pub use wait::{Observation, try_wait_for, wait_for, wait_for_async, wait_for_output};
