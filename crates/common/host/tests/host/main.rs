//! Tests of system calls that need root.

mod cgroups;
mod copy;
mod mounts;
mod netns;
mod overlay;
