//! Links the units into one model, and knows which of them need what.

use std::collections::{BTreeMap, BTreeSet};

use super::Input;
use super::names::Names;
use super::unit::{Need, Unit};
use crate::backends::ServicePort;
use crate::compile::Output;
use crate::model::Model;
use crate::objects::{Reference, Title};

#[derive(Default)]
pub(super) struct Linked {
    pub units: BTreeMap<Title, Unit>,
    pub users: BTreeMap<Need, BTreeSet<Title>>,
    pub names: Names,
    pub model: Model,
    /// By their key in [`Model::endpoints`].
    pub service_ports: BTreeMap<String, ServicePort>,
    /// Those of them that the model does not have yet.
    pub unfilled: BTreeSet<String>,
    /// Whether each is needed, for those of which that may have changed.
    pub references: BTreeMap<Reference, bool>,
}

impl Linked {
    /// Adds, replaces or removes the unit of an object.
    pub fn replace(&mut self, title: &Title, new: Option<(Unit, Output)>) {
        let old = self.units.remove(title).unwrap_or_default();
        self.names.replace(&old.sites, new.as_ref().map_or(&[], |(unit, _)| &unit.sites));
        for need in &old.needs {
            if let Some(users) = self.users.get_mut(need) {
                users.remove(title);
            }
        }

        if let Some((unit, output)) = new {
            for need in &unit.needs {
                self.users.entry(need.clone()).or_default().insert(title.clone());
            }
            self.units.insert(title.clone(), unit);
            self.add(output);
        }

        for need in old.needs {
            if self.users.get(&need).is_some_and(BTreeSet::is_empty) {
                self.release(need);
            }
        }
    }

    fn add(&mut self, output: Output) {
        self.references.extend(output.plan.references.into_keys().map(|reference| (reference, true)));
        self.model.listeners.extend(output.listeners.into_iter().map(|(port, (listener, _))| (port, listener)));
        self.model.endpoints.apply(output.external_names.into_iter().map(|(key, name)| (key, Some(name))));
        self.unfilled
            .extend(output.service_ports.keys().filter(|key| !self.model.endpoints.contains_key(key)).cloned());
        self.service_ports.extend(output.service_ports);

        for (key, certificate) in output.certificates {
            if self.model.certificates.get(&key) == Some(&certificate) {
                continue;
            }
            // Two Secrets for one host conflict only while their certificates differ.
            let users = self.users.get(&Need::Certificate(key.clone())).into_iter().flatten();
            let sites = users.filter_map(|title| self.units.get(title)).flat_map(|unit| &unit.sites);
            self.names.stale_rules.extend(sites.map(|site| site.host.clone()));
            self.model.certificates.insert(key, certificate);
        }
    }

    fn release(&mut self, need: Need) {
        self.users.remove(&need);
        match need {
            Need::ExternalName(key) | Need::ServicePort(key) => {
                self.model.endpoints.remove(&key);
                self.service_ports.remove(&key);
                self.unfilled.remove(&key);
            }
            Need::Certificate(key) => _ = self.model.certificates.remove(&key),
            Need::Listener(port) => _ = self.model.listeners.remove(&port),
            Need::Input(Input::Content(reference)) => _ = self.references.insert(reference, false),
            Need::Input(_) | Need::Backend(..) | Need::Usable(_) => {}
        }
    }
}
