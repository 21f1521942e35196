//! Replaces files atomically, and waits for changes to them.

mod replace;
mod watch;

pub use replace::{Durability, Replace};
pub use watch::{WatchFlags, Watcher};
