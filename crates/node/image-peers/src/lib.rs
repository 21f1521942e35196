//! Makes the images that commands have put on a control plane available to the pods of every node.
//!
//! Two routes of the kubelet's API keep names and content apart. `GET /images/name` says which manifest a name means;
//! only control planes are asked, and [`SERVER_NAME`] proves that one has answered. `GET /images/blobs/DIGEST` sends
//! content, which the receiver verifies and could so take from anybody. [`Server`] answers both for a node that has a pod
//! with that image. [`Copier`] asks before a container starts.
//!
//! With [`EngineImages`], a control plane also has the images of its user's engine, which is in another data directory.
//!
//! [`Exchange`] does the same for the layers of images that nodes pull from registries, with two routes of its own.

mod access;
mod choice;
mod control_planes;
mod copier;
mod engine;
mod peer;
mod pulls;
mod server;

pub use access::Caller;
pub use control_planes::ControlPlanes;
pub use copier::{Copier, copy_from_node};
pub use engine::{EngineImages, Precedence};
pub use pulls::Exchange;
pub use server::Server;

/// A name in the certificate of each control plane's kubelet. No worker can get a certificate for a name below `svc`.
pub const SERVER_NAME: &str = "coracle-images.kube-system.svc";

/// How long a container's start waits for the API server, and then for another node.
const ANSWER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
