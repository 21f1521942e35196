//! Cluster DNS: the names of Services, endpoints and pods, and a forwarder for all other names.
//!
//! A [`Feed`] watches Services, EndpointSlices and Namespaces, and streams them to a [`FeedReader`], which fills
//! the [`Index`] of a [`Server`]. The server answers on [`Sockets`], and keeps the last state when the feed ends.
//! [`Config`] sets the domain and the upstream servers.
//!
//! The responses are those of CoreDNS with kubeadm's Corefile: A and AAAA of Services, with a name per endpoint for
//! headless ones, SRV of named ports, PTR of ClusterIPs and endpoints, CNAME of ExternalName Services, and A of pods by
//! their dashed address. A missing name gets NXDOMAIN and a missing type an empty response, both with an SOA that
//! allows negative caching (RFC 2308) for the TTL of records.
//!
//! Cluster names are answered from the in-memory index, on the task that read the query. There is no cache for them and
//! the lock is held for one lookup, so a response is as fresh as the feed. Other names are forwarded upstream, and the
//! bytes of the response are cached for at most 30 seconds. Identical concurrent queries share one upstream query, which
//! also breaks forwarding loops.
//!
//! The server listens on an address of the node, the pods' gateway, and the Service rules lead there as for any other
//! Service. It never resolves recursively and never signs responses.

mod batch;
mod cache;
mod config;
mod error;
mod failures;
mod feed;
mod forward;
mod host;
mod index;
mod lookup;
mod message;
mod metrics;
mod overrides;
mod relayed;
mod resolv;
mod semaphore;
mod server;
mod sockets;
mod writer;

pub use config::{Config, Upstreams};
pub use error::Error;
pub use feed::{CONFIG_MAP, Feed, FeedReader};
pub use host::HostAddress;
pub use index::Index;
pub use server::Server;
pub use sockets::Sockets;
