//! Changes to an existing container. Its monitor makes them while it has one, so that its record has one writer.

use serde::{Deserialize, Serialize};

use crate::monitor::protocol::{self, Reply, Request};
use crate::{Config, Container, Endpoint, Engine, Error, NetworkMode, Resources, RestartPolicy, Result, create};

/// A monitor outlives an upgrade, so this type may only grow.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Change {
    Rename(String),
    Update(Resources, Option<RestartPolicy>),
    Connect(Endpoint),
    /// From the network with this name.
    Disconnect(String),
}

impl Engine {
    /// Gives a container another name, which DNS follows at once.
    pub fn rename(&self, container: &Container, name: &str) -> Result<()> {
        self.change(container, Change::Rename(name.strip_prefix('/').unwrap_or(name).to_owned()))
    }

    /// Changes the limits that are set in `resources`, and the restart policy. A running container gets them at once.
    pub fn update(&self, container: &Container, resources: Resources, restart: Option<RestartPolicy>) -> Result<()> {
        self.change(container, Change::Update(resources, restart))
    }

    /// Connects a container to a further network.
    pub fn connect(&self, container: &Container, mut endpoint: Endpoint) -> Result<()> {
        match self.resolve_endpoint(&mut endpoint) {
            // As at its creation, a container needs its networks only when it starts.
            Err(Error::NoSuchNetwork(_)) if !container.status.phase.is_active() => {
                crate::names::validate("network", &endpoint.network)?;
                return self.change(container, Change::Connect(endpoint));
            }
            resolved => resolved?,
        }

        self.change(container, Change::Connect(endpoint))
    }

    /// Disconnects a container from a network, which need not exist any more.
    pub fn disconnect(&self, container: &Container, network: &str) -> Result<()> {
        let is_name = container.config().networks.iter().any(|endpoint| endpoint.network == network);
        let name = if is_name { network.to_owned() } else { self.network(network)?.config.name };
        self.change(container, Change::Disconnect(name))
    }

    fn change(&self, container: &Container, change: Change) -> Result<()> {
        // A monitor may be starting or exiting just now.
        const ATTEMPTS_MAX: usize = 3;
        for _ in 0..ATTEMPTS_MAX {
            if let Some(waiter) = self.request(container, &Request::Change(Box::new(change.clone())))? {
                match protocol::receive(&waiter)? {
                    Some(Reply::Changed) => return Ok(()),
                    Some(Reply::Refused(refusal)) => return Err(refusal.into()),
                    _ => {}
                }
            }
            let (_lock, mut current) = self.lock_container(container.id())?;
            if !current.status.phase.is_active() {
                let config = change.apply(current.config(), false)?;
                return self.save_change(&mut current, config, &change);
            }
        }
        Err(container.conflict("was started by an earlier release of Coracle: stop it and start it first"))
    }

    /// Replaces the configuration of a container by the result of [`Change::apply`].
    pub(crate) fn save_change(&self, container: &mut Container, config: Config, change: &Change) -> Result<()> {
        let mut record = container.record.clone();
        let old_name = container.config().name.clone();
        record.config = config;
        if matches!(change, Change::Rename(_)) {
            let _lock = self.lock()?;
            self.choose_name(&record)?;
            self.link_name(&record)?;
            let saved = self.save_record(&record);
            // A link that is left behind is harmless, because the record decides.
            std::fs::remove_file(self.name_link(if saved.is_ok() { &old_name } else { &record.config.name })).ok();
            saved?;
        } else {
            self.save_record(&record)?;
        }
        container.record = record;
        match change {
            Change::Rename(_) => self.record_for(container, "rename", &[("oldName", &format!("/{old_name}"))]),
            Change::Update(..) => self.record_for(container, "update", &[]),
            Change::Connect(_) | Change::Disconnect(_) => {}
        }
        Ok(())
    }
}

impl Change {
    /// Returns the changed configuration, if it is valid for a container that `is_running` or not.
    pub fn apply(&self, config: &Config, is_running: bool) -> Result<Config> {
        let (mut config, name) = (config.clone(), &config.name);
        let is_on = |config: &Config, network: &str| config.networks.iter().any(|own| own.network == network);
        match self {
            Self::Rename(new) if new == name => {
                return Err(Error::Invalid("Renaming a container with the same name as its current name".to_owned()));
            }
            Self::Rename(new) if !crate::names::is_valid(new) => {
                return Err(Error::Invalid(format!(
                    "Invalid container name ({new}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"
                )));
            }
            Self::Rename(new) => config.name.clone_from(new),
            Self::Update(resources, restart) => {
                config.resources = updated(&config.resources, resources)?;
                config.restart = restart.unwrap_or(config.restart);
                create::validate_update(&config)?;
            }
            Self::Connect(_) | Self::Disconnect(_) if config.network != NetworkMode::Bridge => {
                let mode = &config.network;
                return Err(Error::Invalid(format!("{name} has --network {mode}, so its networks cannot be changed")));
            }
            Self::Connect(Endpoint { network, .. }) if is_running && is_on(&config, network) => {
                return Err(Error::Forbidden(format!("endpoint with name {name} already exists in network {network}")));
            }
            // Docker accepts this until the start, and keeps the endpoint that the container has.
            Self::Connect(Endpoint { network, .. }) if is_on(&config, network) => {}
            Self::Connect(endpoint) => {
                config.networks.push(endpoint.clone());
                create::validate_networks(&config)?;
            }
            Self::Disconnect(network) if !is_on(&config, network) => {
                return Err(Error::Forbidden(format!("container {name} is not connected to the network {network}")));
            }
            Self::Disconnect(network) => config.networks.retain(|endpoint| endpoint.network != *network),
        }
        Ok(config)
    }
}

fn updated(old: &Resources, new: &Resources) -> Result<Resources> {
    fn or<T: Default + PartialEq + Clone>(new: &T, old: &T) -> T {
        if *new == T::default() { old.clone() } else { new.clone() }
    }
    if new.oom_score_adj != 0 || !new.io_rates.is_empty() {
        return Err(Error::Invalid("the OOM score and the rates of devices cannot be updated".to_owned()));
    }
    Ok(Resources {
        memory: or(&new.memory, &old.memory),
        memory_swap: or(&new.memory_swap, &old.memory_swap),
        memory_reservation: or(&new.memory_reservation, &old.memory_reservation),
        nano_cpus: or(&new.nano_cpus, &old.nano_cpus),
        cpu_period: or(&new.cpu_period, &old.cpu_period),
        cpu_quota: or(&new.cpu_quota, &old.cpu_quota),
        cpu_shares: or(&new.cpu_shares, &old.cpu_shares),
        cpuset_cpus: or(&new.cpuset_cpus, &old.cpuset_cpus),
        cpuset_mems: or(&new.cpuset_mems, &old.cpuset_mems),
        pids: or(&new.pids, &old.pids),
        io_weight: or(&new.io_weight, &old.io_weight),
        ..old.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_keeps_the_other_limits_and_is_validated() {
        let resources = Resources { memory: 64 << 20, memory_swap: 128 << 20, ..Resources::default() };
        let config = Config { resources, auto_remove: true, ..Config::default() };
        let update = |resources, restart| Change::Update(resources, restart).apply(&config, true);
        let changed = update(Resources { pids: 9, ..Resources::default() }, None).expect("an update").resources;
        assert_eq!((changed.memory, changed.pids), (64 << 20, 9));
        assert!(update(Resources { memory: 256 << 20, ..Resources::default() }, None).is_err());
        assert!(update(Resources::default(), Some(RestartPolicy::Always)).is_err());
    }
}
