//! Selects containers, volumes and networks by Docker's filters, and removes those that are not in use.

use std::collections::{BTreeMap, BTreeSet};

use coracle_host::fs::disk_usage;

use crate::{Container, Engine, Error, Network, Phase, Result, Volume, parse};

const STATES: [&str; 7] = ["created", "restarting", "running", "removing", "paused", "exited", "dead"];
const HEALTH_STATES: [&str; 4] = ["starting", "healthy", "unhealthy", "none"];
const CONTAINER_KEYS: [&str; 15] = [
    "ancestor",
    "before",
    "exited",
    "expose",
    "health",
    "id",
    "is-task",
    "label",
    "name",
    "network",
    "publish",
    "restart-policy",
    "since",
    "status",
    "volume",
];
const VOLUME_KEYS: [&str; 4] = ["dangling", "driver", "label", "name"];
const NETWORK_KEYS: [&str; 7] = ["dangling", "driver", "id", "label", "name", "scope", "type"];
const PRUNE_KEYS: [&str; 3] = ["label", "label!", "until"];

type Filter<'a, T> = Box<dyn Fn(&T) -> bool + 'a>;

/// `selector` is `key` or `key=value`.
pub(crate) fn has_label(labels: &BTreeMap<String, String>, selector: &str) -> bool {
    match selector.split_once('=') {
        Some((key, value)) => labels.get(key).is_some_and(|actual| actual == value),
        None => labels.contains_key(selector),
    }
}

impl Engine {
    /// Returns those of `containers` that match; stopped ones only with `all` or a filter on the status.
    pub fn filter_containers(
        &self,
        mut containers: Vec<Container>,
        all: bool,
        filters: &[(String, String)],
    ) -> Result<Vec<Container>> {
        let all = all || filters.iter().any(|(key, _)| key == "status");
        containers.retain(|container| all || container.status.phase.is_active());
        select(containers, filters, &CONTAINER_KEYS, |key, value| self.container_filter(key, value))
    }

    /// Returns the volumes that match, sorted by name.
    pub fn find_volumes(&self, filters: &[(String, String)]) -> Result<Vec<Volume>> {
        select(self.volumes()?, filters, &VOLUME_KEYS, |key, value| self.volume_filter(key, value))
    }

    /// Returns the networks that match, sorted by name.
    pub fn find_networks(&self, filters: &[(String, String)]) -> Result<Vec<Network>> {
        select(self.networks()?, filters, &NETWORK_KEYS, |key, value| self.network_filter(key, value))
    }

    /// Removes the stopped containers that match. Returns their IDs and the bytes freed.
    pub fn prune_containers(&self, filters: &[(String, String)]) -> Result<(Vec<String>, u64)> {
        let stopped = self.containers()?.0.into_iter().filter(|it| !it.status.phase.is_active()).collect();
        let selected = select(stopped, filters, &PRUNE_KEYS, |key, value| self.container_filter(key, value))?;
        prune(&selected, |container| {
            let bytes = disk_usage(&container.upper_dir()).0;
            self.remove(container, false).map(|()| (container.id().to_owned(), bytes))
        })
    }

    /// Removes the unused volumes that match; named ones only with the filter `all=true`. Returns their names and the bytes freed.
    pub fn prune_volumes(&self, filters: &[(String, String)]) -> Result<(Vec<String>, u64)> {
        let (all, filters): (Vec<_>, Vec<_>) = filters.iter().cloned().partition(|(key, _)| key == "all");
        let all = all.last().map_or(Ok(false), |(_, value)| parse::boolean(value))?;
        self.check_records()?;
        let mut volumes = self.volumes()?;
        let is_unused = self.volume_filter("dangling", "true")?;
        // A volume with options takes no space here, and its name would come back as an empty local one.
        volumes.retain(|volume| (all || volume.is_anonymous()) && volume.options.is_empty() && is_unused(volume));
        let selected = select(volumes, &filters, &["label", "label!"], |key, value| self.volume_filter(key, value))?;
        self.remove_unused_volumes(selected)
    }

    /// Removes the networks that match and that no container runs on. Returns their names, and 0 bytes.
    pub fn prune_networks(&self, filters: &[(String, String)]) -> Result<(Vec<String>, u64)> {
        let mut networks = self.networks()?;
        let is_unused = self.network_filter("dangling", "true")?;
        networks.retain(is_unused);
        let selected = select(networks, filters, &PRUNE_KEYS, |key, value| self.network_filter(key, value))?;
        prune(&selected, |network| self.remove_network(&network.id).map(|()| (network.config.name.clone(), 0)))
    }

    fn container_filter<'a>(&self, key: &str, value: &'a str) -> Result<Filter<'a, Container>> {
        Ok(match key {
            "id" => Box::new(move |it| it.id().starts_with(value)),
            "name" => {
                let pattern = pattern(value)?;
                Box::new(move |it| {
                    ["", "/"].iter().any(|start| pattern.is_match(&format!("{start}{}", it.config().name)))
                })
            }
            "label" => Box::new(move |it| has_label(&it.config().labels, value)),
            "label!" => Box::new(move |it| !has_label(&it.config().labels, value)),
            "status" => {
                one_of(key, value, &STATES)?;
                Box::new(move |it| it.status.phase.name() == value)
            }
            "health" => {
                one_of(key, value, &HEALTH_STATES)?;
                Box::new(move |it| it.status.health.as_ref().map_or("none", |health| health.status.name()) == value)
            }
            "exited" => {
                let invalid = |_| Error::Invalid(format!("invalid filter 'exited={value}': use an exit code"));
                let code: i32 = value.parse().map_err(invalid)?;
                Box::new(move |it| it.status.phase == Phase::Exited && it.status.exit_code == code)
            }
            "ancestor" => {
                let id = self.images()?.resolve(value).ok().map(|image| image.id.to_string());
                Box::new(move |it| id.as_ref() == Some(&it.record.image_id))
            }
            "before" | "since" | "until" => {
                let time = if key == "until" { parse::time(value)? } else { self.container(value)?.record.created_at };
                let order = if key == "since" { std::cmp::Ordering::Greater } else { std::cmp::Ordering::Less };
                Box::new(move |it| it.record.created_at.cmp(&time) == order)
            }
            "volume" => Box::new(move |it| {
                let mut mounts = it.config().mounts.iter();
                mounts
                    .any(|mount| mount.target.as_os_str() == value || mount.source.name().is_some_and(|it| it == value))
            }),
            "network" => {
                let name = self.network(value).map_or_else(|_| value.to_owned(), |network| network.config.name);
                Box::new(move |it| it.config().network_names().contains(&name))
            }
            "expose" | "publish" => port_filter(key == "publish", value)?,
            "is-task" => {
                let is_task = parse::boolean(value)?;
                Box::new(move |_| !is_task)
            }
            _ => Box::new(move |it| it.config().restart.name() == value),
        })
    }

    fn volume_filter<'a>(&self, key: &str, value: &'a str) -> Result<Filter<'a, Volume>> {
        Ok(match key {
            "name" => {
                let pattern = pattern(value)?;
                Box::new(move |volume| pattern.is_match(&volume.name))
            }
            "label" => Box::new(move |volume| has_label(&volume.labels, value)),
            "label!" => Box::new(move |volume| !has_label(&volume.labels, value)),
            "driver" => Box::new(move |_| value == "local"),
            _ => {
                let expected = parse::boolean(value)?;
                let users = self.volume_users()?;
                Box::new(move |volume| users.contains_key(&volume.name) != expected)
            }
        })
    }

    fn network_filter<'a>(&self, key: &str, value: &'a str) -> Result<Filter<'a, Network>> {
        Ok(match key {
            "id" => Box::new(move |network| network.id.starts_with(value)),
            "name" => {
                let pattern = pattern(value)?;
                Box::new(move |network| pattern.is_match(&network.config.name))
            }
            "label" => Box::new(move |network| has_label(&network.config.labels, value)),
            "label!" => Box::new(move |network| !has_label(&network.config.labels, value)),
            "driver" => Box::new(move |network| network.driver_name() == value),
            "scope" => Box::new(move |_| value == "local"),
            "type" => {
                one_of(key, value, &["builtin", "custom"])?;
                Box::new(move |network| network.is_predefined() == (value == "builtin"))
            }
            "until" => {
                let time = parse::time(value)?;
                Box::new(move |network| network.created_at < time)
            }
            _ => {
                let expected = parse::boolean(value)?;
                let running = self.filter_containers(self.containers()?.0, false, &[])?;
                let used: BTreeSet<String> = running.iter().flat_map(|it| it.config().network_names()).collect();
                Box::new(move |network| (network.is_predefined() || used.contains(&network.config.name)) != expected)
            }
        })
    }
}

/// `value` is a port or a range, with an optional protocol.
fn port_filter(is_of_host: bool, value: &str) -> Result<Filter<'_, Container>> {
    let (range, protocol) = value.split_once('/').unwrap_or((value, "tcp"));
    let range = parse::port_range(range)?;
    Ok(Box::new(move |it| {
        if is_of_host {
            return it
                .status
                .ports
                .iter()
                .any(|port| range.contains(&port.host_port) && port.protocol.to_string() == protocol);
        }
        let mut exposed = it.config().exposed_ports.iter().filter_map(|port| port.split_once('/'));
        exposed.any(|(port, own)| own == protocol && port.parse::<u16>().is_ok_and(|port| range.contains(&port)))
    }))
}

/// All labels must match, and one filter of each other key. `build` is called with known keys only.
fn select<'a, T>(
    mut objects: Vec<T>,
    filters: &'a [(String, String)],
    keys: &[&str],
    build: impl Fn(&str, &'a str) -> Result<Filter<'a, T>>,
) -> Result<Vec<T>> {
    let mut built = Vec::new();
    for (key, value) in filters {
        if !keys.contains(&key.as_str()) {
            return Err(Error::Invalid(format!("invalid filter '{key}': use {}", keys.join(", "))));
        }
        built.push((key, build(key, value)?));
    }
    objects.retain(|object| {
        let any_of = |key: &String| built.iter().any(|(other, filter)| *other == key && filter(object));
        built.iter().all(|(key, filter)| if key.starts_with("label") { filter(object) } else { any_of(key) })
    });
    Ok(objects)
}

/// Skips what has come into use or was removed meanwhile.
fn prune<T>(objects: &[T], remove: impl Fn(&T) -> Result<(String, u64)>) -> Result<(Vec<String>, u64)> {
    let mut names = Vec::new();
    let mut total = 0;
    for object in objects {
        match remove(object) {
            Ok((name, bytes)) => {
                names.push(name);
                total += bytes;
            }
            Err(error) if matches!(error.status(), 403 | 404 | 409) => {}
            Err(error) => return Err(error),
        }
    }
    Ok((names, total))
}

fn pattern(text: &str) -> Result<regex::Regex> {
    regex::Regex::new(text).map_err(|error| Error::Invalid(format!("invalid filter 'name={text}': {error}")))
}

fn one_of(key: &str, value: &str, known: &[&str]) -> Result<()> {
    let invalid = || Error::Invalid(format!("invalid filter '{key}={value}': use one of {}", known.join(", ")));
    known.contains(&value).then_some(()).ok_or_else(invalid)
}
