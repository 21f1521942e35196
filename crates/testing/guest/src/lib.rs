//! Emulated machines for tests that need what the test host lacks: cgroup v2 with all controllers, IPVS, IPIP, WireGuard,
//! netem, dummy links, high resource limits, an older kernel, arm64, AppArmor, SELinux, systemd or a reboot.
//!
//! [`Guest::start`] boots one of Debian's kernels in QEMU, on a disk with the chosen [`System`] and
//! [`Options::files`]. [`Guest::run`] runs a shell script in the guest and returns its exit code and output. Kernel modules
//! load on demand or with `modprobe`.
//!
//! The guest's network is closed: it reaches only [`Options::host_ports`], and only [`Options::ports`] reach it.
//!
//! QEMU runs without KVM, so guests work on every machine and programs are about ten times slower than on the host.
//! `scripts/setup` installs QEMU, the kernels and the Debian roots; if one is missing, starting a guest fails instead of
//! skipping the test. A guest stops when its [`Guest`] is dropped or the test process dies.

mod agent;
mod cpio;
mod disk;
mod kernel;
mod machine;
mod qemu;
pub mod worker;

pub use agent::Outcome;
pub use disk::File;
pub use machine::{Guest, HOST_ADDRESS, Options, System};
