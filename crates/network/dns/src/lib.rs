//! Cluster DNS: the names of Services, endpoints and pods, and a forwarder for all others.
//!
//! A [`Feed`] watches Services, EndpointSlices, Namespaces and Pods and streams them to a [`FeedReader`], which fills the
//! [`Index`] of a [`Server`]. The server answers on [`Sockets`], and keeps the last state when the feed ends. [`Config`] sets
//! the domain and the upstream servers. [`ensure_service`] creates the `kube-dns` Service.
//!
//! What is answered is the Kubernetes DNS specification 1.1.0: A and AAAA of Services, headless ones with a name per
//! endpoint, SRV of named ports, PTR of ClusterIPs and endpoints, CNAME of ExternalName Services, A of pods by their
//! dashed address. Missing names get NXDOMAIN, missing types an empty answer, both with the SOA that lets them be
//! remembered (RFC 2308) for as long as records live.
//!
//! The key decision: an answer about the cluster is made from an index in memory on the task that read the query,
//! without a lock held for longer than one lookup and without a cache, so it is never older than the informers. Names
//! outside go to the upstream servers, each name asked once at a time however many ask for it (which also ends loops),
//! and are remembered for at most 30 seconds. A pod gets them by its first question, without going through its search path.
//!
//! The server listens on an address of the node (the pods' gateway) and not on the Service's own address: the Service
//! rules lead there, as for any other Service. It never resolves recursively by itself and never signs.

mod cache;
mod config;
mod error;
mod feed;
mod forward;
mod index;
mod lookup;
mod message;
mod metrics;
mod places;
mod resolv;
mod searches;
mod server;
mod service;
mod sockets;

pub use config::{Config, Upstreams};
pub use error::Error;
pub use feed::{Feed, FeedReader};
pub use index::Index;
pub use server::Server;
pub use service::{DnsService, ensure_service};
pub use sockets::Sockets;
