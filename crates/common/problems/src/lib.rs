//! The present problems of a cluster: how a part publishes them, and how `status`, `why` and upgrades read them.
//!
//! ```text
//! let source = Source::default();                           // one for each loop, pod or file
//! source.set([Code::DiskFailing.because("no space left")]); // replaces what this source has published
//! source.clear();                                           // so does dropping the source
//! ```
//!
//! Each kind of problem is declared once, as a [`Code`]. The list is in the memory of each process, because a problem
//! must be readable while the store or admission refuses writes. The kubelet serves the problems of its [`Part`], and so
//! does the API server. What only a probe can find is probed for each reader, and after [`next_scrape`]. A warning that
//! the log keeps repeating is a problem too ([`record_warning`]).

mod ask;
mod code;
mod list;
mod metric;
mod problem;
mod repeated;

pub use ask::{CONTROL_PLANE_PATH, ask_control_plane, ask_node, ask_silent_node};
pub use code::{Code, Part, Severity};
pub use list::{Source, current, undelayed};
pub use metric::{next_scrape, write_metric};
pub use problem::{Findings, Problem};
pub use repeated::record_warning;
