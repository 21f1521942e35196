//! Replaces files atomically, waits for changes to them, and knows what their file systems can do.

pub mod disk;
mod kind;
mod replace;
mod watch;

pub use kind::check_kind;
pub use replace::{Durability, Replace};
pub use watch::{WatchFlags, Watcher};
