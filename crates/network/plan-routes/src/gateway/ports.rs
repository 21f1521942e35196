//! Keeps a port with the protocol that it serves. A port is either with or without TLS, and the age of Gateways cannot
//! tell which came first, because an old one can be edited.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::ObjectExt as _;

use super::listener::{Mode, mode};
use crate::compile::{HTTP_PORT, HTTPS_PORT};
use crate::objects::{Item, port};
use crate::ownership::Ledger;

/// For each port besides 80 and 443: whether it has TLS, and the namespaces that use it so.
#[derive(Default)]
pub(crate) struct Ports<'a>(BTreeMap<u16, (bool, BTreeSet<&'a str>)>);

impl<'a> Ports<'a> {
    /// Takes the ports that the Gateway's namespace has in the ledger, and that the Gateway still asks for.
    pub fn keep(&mut self, gateway: &'a Item, ledger: &Ledger) {
        for listener in gateway.value["spec"]["listeners"].items() {
            if let Some((port, mode)) = port(&listener["port"]).zip(mode(listener))
                && ledger.holds_port(gateway.value.namespace(), port, mode != Mode::Http)
            {
                self.take(gateway, port, mode != Mode::Http);
            }
        }
    }

    /// Returns `None` if the port is free.
    pub fn has_tls(&self, port: u16) -> Option<bool> {
        match port {
            HTTP_PORT | HTTPS_PORT => Some(port == HTTPS_PORT),
            _ => self.0.get(&port).map(|(tls, _)| *tls),
        }
    }

    pub fn take(&mut self, gateway: &'a Item, port: u16, tls: bool) {
        if !matches!(port, HTTP_PORT | HTTPS_PORT) {
            self.0.entry(port).or_insert((tls, BTreeSet::new())).1.insert(gateway.value.namespace());
        }
    }

    pub fn record(&self, ledger: &mut Ledger) {
        for (port, (tls, namespaces)) in &self.0 {
            namespaces.iter().for_each(|namespace| ledger.add_port(namespace, *port, *tls));
        }
    }
}
