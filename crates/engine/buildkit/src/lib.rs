//! BuildKit's protocol, in front of Coracle's builder.
//!
//! A client such as buildx opens two connections. On the first, [`serve`] answers its gRPC calls. On the second the roles
//! are reversed: the build calls the client's [session](Sessions) for files, secrets, SSH agents and credentials, and sends
//! it the output.
//!
//! There is no LLB solver. A request for the Dockerfile frontend becomes a [`Request`] that the builder executes at once, and
//! the client gets a handle for the result, which it can export or pass to another build.

mod build;
mod client;
mod control;
mod export;
mod filesync;
mod messages;
mod progress;
mod request;
mod server;
mod session;
mod ssh;
mod worker;

pub use build::{Host, build_and_export};
pub use export::Export;
pub use request::{Location, Request};
pub use server::serve;
pub use session::{Registration, Sessions};

/// A client makes its calls in parallel, so one may arrive this long before the one that it refers to.
const ARRIVAL_TIME_MAX: std::time::Duration = std::time::Duration::from_secs(30);
