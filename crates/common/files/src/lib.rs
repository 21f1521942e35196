//! Replaces files atomically, waits for changes to them, closes directories, and knows what their file systems can do.
//! [`proc`] reads what the kernel reports about a process and its mounts.

pub mod disk;
mod kind;
mod private;
pub mod proc;
mod replace;
mod watch;

pub use kind::check_kind;
pub use private::make_private;
pub use replace::{Durability, Replace};
pub use watch::{WatchFlags, Watcher};
