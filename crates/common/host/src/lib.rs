//! Safe wrappers for the system calls that containers need.
//!
//! This is the only crate of the workspace with `unsafe` code. It knows nothing about Kubernetes. All calls block, so
//! async callers use a blocking thread.
//!
//! - [`mount`]: mounts by path and by descriptor, overlays, propagation, the mount table
//! - [`fs`]: path resolution confined to a root, atomic file replacement, disk usage
//! - [`cgroup`]: one interface to cgroup v1, v2 and hybrid hosts
//! - [`process`]: forking single-threaded processes, waiting, signals, start times
//! - [`caps`], [`seccomp`], [`lsm`]: capabilities, system call filters, AppArmor and SELinux
//! - [`netns`], [`userns`]: named network namespaces, user namespaces
//! - [`host_ids`]: the ranges of IDs that user namespaces get
//! - [`procfs`]: writes to `/proc` that check what they opened
//! - [`rootless`]: what differs for the root of a user namespace
//! - [`pty`], [`unix`]: pseudo-terminals, and sockets that pass descriptors
//! - [`tun`], [`ethernet`]: TUN devices, raw frames
//! - [`quota`]: project quotas
//! - [`lxcfs`]: the files that show a container its limits
//! - [`info`]: information about the host
//! - [`Allocator`]: the global allocator
//!
//! The oldest supported kernel is Linux 5.15.

mod allocator;
pub mod caps;
pub mod cgroup;
pub mod clock;
mod device_filter;
mod error;
pub mod ethernet;
pub mod fs;
pub mod host_ids;
pub mod huge_pages;
pub mod info;
pub mod lsm;
pub mod lxcfs;
pub mod memory;
pub mod mount;
pub mod netns;
pub mod process;
pub mod procfs;
pub mod pty;
pub mod quota;
pub mod rootless;
pub mod seccomp;
pub mod sigpipe;
pub mod socket_table;
mod sparse_pages;
pub mod tun;
pub mod unix;
pub mod userns;

pub use allocator::Allocator;
pub use error::{Context, Error, Result, describe};
