//! What to do if another program has taken the port of a stopped cluster's API.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use crate::Cluster;

/// Returns the remedies if the port is taken. `flags` are those that `cluster start` repeats.
pub(crate) fn advice(cluster: &Cluster, flags: &[String]) -> Option<String> {
    let listen = coracle_bootstrap::load_settings(&cluster.data_dir).ok()?.listen;
    let taken: SocketAddr = listen.replace("localhost", "127.0.0.1").parse().ok()?;
    if TcpListener::bind(taken).err()?.kind() != ErrorKind::AddrInUse {
        return None;
    }

    let free =
        (taken.port()..=u16::MAX).find_map(|port| TcpListener::bind((taken.ip(), port)).ok()?.local_addr().ok())?;
    let kept = flags.iter().filter(|flag| !flag.starts_with("--listen="));
    let flags = String::from_iter(kept.map(|flag| format!(" '{}'", flag.replace('\'', r"'\''"))));
    Some(format!(
        "Stop the program that listens on {taken}, or move the cluster's API:\n  coracle up --name {} --detach --listen '{free}'{flags}",
        cluster.name
    ))
}
