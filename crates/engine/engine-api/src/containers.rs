//! Lists, describes, controls and removes containers.

pub(crate) mod archive;
pub(crate) mod attach;
pub(crate) mod create;
mod echo;
pub(crate) mod logs;
pub(crate) mod mounts;
pub(crate) mod settings;
pub(crate) mod stats;
mod support;
mod top_level;
pub(crate) mod wait;

use std::collections::BTreeMap;

use bollard_stubs::models::HostConfig;
use coracle_engine::{Container, Engine, Network, signal_number};
use coracle_image::ChangeKind;
use coracle_json::{Value, json};

use crate::Service;
use crate::error::{Error, Result};
use crate::http::{Query, Request, Response, decode};
use crate::version::Version;

pub(crate) fn list(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let query = &request.query;
    let mut filters = query.filters()?;
    filters.extend(
        ["before", "since"].iter().filter_map(|key| Some(((*key).to_owned(), query.optional(key)?.to_owned()))),
    );
    let limit = query.number::<i64>("limit")?.and_then(|limit| usize::try_from(limit).ok()).filter(|limit| *limit > 0);
    let (all, _) = service.engine.containers()?;
    let links = service.engine.link_names(&all);
    let mut containers = service.engine.filter_containers(all, query.flag("all") || limit.is_some(), &filters)?;
    containers.truncate(limit.unwrap_or(usize::MAX));
    Ok(Response::json(200, &Value::Array(summaries(service, &containers, &links, query.flag("size"))?)))
}

pub(crate) fn inspect(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let container = service.container(name)?;
    let mut details = service.engine.inspect_container(&container, request.query.flag("size"))?;
    echo::apply(container.config(), &mut details);
    let execs = service.execs.unfinished(&container);
    details["ExecIDs"] = json!((!execs.is_empty()).then_some(execs));
    Ok(Response::json(200, &details))
}

pub(crate) fn top(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let options: Vec<_> = request.query.text("ps_args").split_whitespace().map(str::to_owned).collect();
    let table = service.engine.top(&service.container(name)?, &options)?;
    let mut lines = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let titles = lines.next().unwrap_or_default();
    // The last column, the command, may have spaces.
    let rows = lines.map(|words| {
        let (cells, last) = words.split_at(titles.len().saturating_sub(1).min(words.len()));
        cells.iter().map(|cell| (*cell).to_owned()).chain([last.join(" ")]).collect::<Vec<_>>()
    });
    let rows: Vec<_> = rows.collect();
    Ok(Response::json(200, &json!({"Titles": titles, "Processes": rows})))
}

pub(crate) fn changes(service: &Service, _: &mut Request, name: &str) -> Result<Response> {
    let changes = service.engine.diff(&service.container(name)?)?.into_iter().map(|change| {
        let kind = match change.kind {
            ChangeKind::Changed => 0,
            ChangeKind::Added => 1,
            ChangeKind::Deleted => 2,
        };
        json!({"Path": change.path.to_string_lossy(), "Kind": kind})
    });
    Ok(Response::json(200, &json!(changes.collect::<Vec<_>>())))
}

pub(crate) fn stop(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let container = service.container(name)?;
    let signal = signal(&request.query)?;
    let seconds = request.query.number("t")?;
    if !container.status.phase.is_active() {
        return Ok(Response::empty(304));
    }
    done(service.engine.stop(&container, signal, seconds))
}

pub(crate) fn restart(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    done(service.engine.restart(&service.container(name)?, signal(&request.query)?, request.query.number("t")?))
}

pub(crate) fn kill(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let signal = signal(&request.query)?.unwrap_or(rustix::process::Signal::KILL.as_raw());
    done(service.engine.kill(&service.container(name)?, signal))
}

pub(crate) fn pause(service: &Service, _: &mut Request, name: &str) -> Result<Response> {
    done(service.engine.set_paused(&service.container(name)?, true))
}

pub(crate) fn unpause(service: &Service, _: &mut Request, name: &str) -> Result<Response> {
    done(service.engine.set_paused(&service.container(name)?, false))
}

pub(crate) fn rename(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    done(service.engine.rename(&service.container(name)?, request.query.text("name")))
}

pub(crate) fn update(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let json = request.json()?;
    // The fields of an update are some of those of a host configuration.
    let mut host: HostConfig = decode(&json)?;
    let container = service.container(name)?;
    let mut warnings = support::discard(&service.engine, &json, &mut host)?;
    // Clients of earlier versions send 0 where they mean no change. Later ones mean no limit.
    if request.version < Version(1, 40) && host.pids_limit.take().is_some_and(|limit| limit != 0) {
        warnings.push("Updating PidsLimit needs API version 1.40. It is discarded.".to_owned());
    }
    host.pids_limit = host.pids_limit.map(|limit| if limit > 0 { limit } else { -1 });

    let resources = settings::resources(&host)?;
    warnings.extend(service.engine.limits_warning(&resources)?);
    service.engine.update(&container, resources, settings::restart_policy(&host)?)?;
    Ok(Response::json(200, &json!({"Warnings": warnings})))
}

pub(crate) fn remove(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    if request.query.flag("link") {
        return Err(Error::unsupported("removing a link"));
    }
    let container = service.container(name)?;
    let volumes = request.query.flag("v");
    if request.query.flag("force") {
        return done(service.engine.force_remove(&container, volumes));
    }
    if container.status.phase.is_active() {
        let name = &container.config().name;
        let state = container.status.phase.name();
        return Err(Error::conflict(format!(
            "cannot remove container \"/{name}\": container is {state}: stop the container before removing or force remove"
        )));
    }
    done(service.engine.remove(&container, volumes))
}

pub(crate) fn prune(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let (ids, freed) = service.engine.prune_containers(&request.query.filters()?)?;
    Ok(Response::json(200, &json!({"ContainersDeleted": ids, "SpaceReclaimed": freed})))
}

/// Describes containers as `GET /containers/json` does. `links` are the further names of each ID.
pub(crate) fn summaries(
    service: &Service,
    containers: &[Container],
    links: &BTreeMap<String, Vec<String>>,
    has_size: bool,
) -> Result<Vec<Value>> {
    let networks = service.engine.networks()?;
    let mut summaries = Vec::new();
    for container in containers {
        let links = links.get(container.id()).map(Vec::as_slice).unwrap_or_default();
        let mut summary = summary(&service.engine, container, &networks, links);
        if has_size {
            let (own, total) = match service.engine.sizes(container) {
                // It was removed meanwhile.
                Err(_) if service.container(container.id()).is_err() => continue,
                sizes => sizes?,
            };
            summary["SizeRw"] = json!(own);
            summary["SizeRootFs"] = json!(total);
        }
        summaries.push(summary);
    }
    Ok(summaries)
}

fn summary(engine: &Engine, container: &Container, networks: &[Network], links: &[String]) -> Value {
    let config = container.config();
    let names = Vec::from_iter([format!("/{}", config.name)].into_iter().chain(links.iter().cloned()));
    let network = container.network_settings(networks);
    json!({
        "Id": container.id(),
        "Names": names,
        "Image": config.image,
        "ImageID": container.record.image_id,
        "Command": config.arguments().join(" "),
        "Created": container.record.created_at / 1_000_000_000,
        "Ports": ports(&network["Ports"]),
        "Labels": config.labels,
        "State": container.status.phase.name(),
        "Status": container.status_text(),
        "HostConfig": {"NetworkMode": config.network_name()},
        "NetworkSettings": {"Networks": network["Networks"]},
        "Mounts": echo::mounts(config, &engine.inspect_mounts(container)),
    })
}

/// Turns the map of `inspect` into the list of a summary.
fn ports(map: &Value) -> Vec<Value> {
    let mut ports = Vec::new();
    for (exposed, bindings) in map.as_object().into_iter().flatten() {
        let (port, protocol) = exposed.split_once('/').unwrap_or((exposed, "tcp"));
        let Ok(port) = port.parse::<u16>() else { continue };
        let published = bindings.as_array().into_iter().flatten().map(|binding| {
            let host_port = binding["HostPort"].as_str().and_then(|port| port.parse::<u16>().ok());
            json!({"IP": binding["HostIp"], "PrivatePort": port, "PublicPort": host_port, "Type": protocol})
        });
        ports.extend(published.chain(bindings.is_null().then(|| json!({"PrivatePort": port, "Type": protocol}))));
    }
    ports
}

fn signal(query: &Query) -> Result<Option<i32>> {
    let parse = |text| signal_number(text).ok_or_else(|| Error::invalid(format!("invalid signal: {text}")));
    query.optional("signal").map(parse).transpose()
}

fn done<T>(result: coracle_engine::Result<T>) -> Result<Response> {
    Ok(result.map(|_| Response::empty(204))?)
}
