//! What all connections share: the current version of the model, and what outlasts its changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use coracle_plan_routes::{Change, Listener, Model, Settings, SharedMap, Table, Translation};
use coracle_tasks::locked;

use crate::balance::{Avoided, Balancer};
use crate::buffer::Buffers;
use crate::limits::Limits;
use crate::metrics::Metrics;
use crate::shares::Pools;
use crate::tls::Identity;
use crate::{Config, backend_tls, basic_auth, external_name, mirror, tls};

pub(crate) struct Shared {
    pub config: Config,
    state: Mutex<Arc<State>>,
    /// The ports that have a listener.
    pub bound: Mutex<BTreeSet<u16>>,
    pub pools: Pools,
    pub buffers: Arc<Buffers>,
    pub avoided: Avoided,
    pub limits: Arc<Limits>,
    pub metrics: Metrics,
    pub acceptors: tls::Acceptors,
    pub connectors: backend_tls::Connectors,
    pub names: external_name::Names,
    pub passwords: basic_auth::Passwords,
    pub recordings: mirror::Budget,
}

/// One version of the model, indexed.
#[derive(Default)]
pub(crate) struct State {
    pub listeners: BTreeMap<u16, Listener>,
    pub settings: Settings,
    pub table: Arc<Table>,
    pub endpoints: SharedMap<Arc<Balancer>>,
    pub certificates: SharedMap<Arc<Identity>>,
    pub translations: SharedMap<Arc<Translation>>,
}

impl Shared {
    pub fn new(config: Config) -> Self {
        Self {
            pools: Pools::new(config.open_files_max),
            buffers: Arc::new(Buffers::new(config.buffer_directory.clone(), config.buffer_bytes_max)),
            config,
            state: Mutex::default(),
            bound: Mutex::default(),
            avoided: Avoided::default(),
            limits: Arc::default(),
            metrics: Metrics::default(),
            acceptors: tls::Acceptors::default(),
            connectors: backend_tls::Connectors::default(),
            names: external_name::Names::default(),
            passwords: basic_auth::Passwords::default(),
            recordings: mirror::Budget::default(),
        }
    }

    pub fn state(&self) -> Arc<State> {
        locked(&self.state).clone()
    }

    pub fn set_state(&self, state: State) {
        let old = std::mem::replace(&mut *locked(&self.state), Arc::new(state));
        // Freeing it takes a while, so the lock is released first.
        drop(old);
    }
}

impl State {
    /// Returns the next version, which shares what did not change.
    pub fn changed(&self, model: &mut Model, mut change: Change) -> State {
        let endpoints = changed(&self.endpoints, std::mem::take(&mut change.endpoints), |new| Balancer::of(&new));
        let certificates = changed(&self.certificates, std::mem::take(&mut change.certificates), Identity::new);
        let translations = changed(&self.translations, std::mem::take(&mut change.translations), Arc::unwrap_or_clone);
        let has_same_hosts = change.hosts.is_empty();
        model.apply(change);
        let table = if has_same_hosts { self.table.clone() } else { Arc::new(Table::new(&model.hosts, &self.table)) };
        State {
            listeners: model.listeners.clone(),
            settings: model.settings.clone(),
            table,
            endpoints,
            certificates,
            translations,
        }
    }
}

fn changed<T, U>(
    old: &SharedMap<Arc<U>>,
    changes: BTreeMap<String, Option<T>>,
    convert: fn(T) -> U,
) -> SharedMap<Arc<U>> {
    let mut map = old.clone();
    map.apply(changes.into_iter().map(|(key, value)| (key, value.map(convert).map(Arc::new))));
    map
}
