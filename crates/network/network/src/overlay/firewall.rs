//! Opens the host's firewalls for traffic between nodes, and removes everything that the overlay created.

use std::io::ErrorKind;
use std::path::PathBuf;

use coracle_host_net::{Admitted, HostAccess, HostNet, Opening};
use coracle_nft::{Change, Family};

use super::names::Names;
use crate::{Error, state_dir};

/// Accepts the traffic of the devices, and exactly these openings.
pub(super) async fn open(
    host: &dyn HostNet,
    names: &Names,
    devices: &[String],
    openings: &[Opening],
    access: HostAccess,
) -> Result<Admitted, Error> {
    let previous = read_record(names);
    let mut admitted = host.set_openings(&names.bridge, openings, &previous).await?;
    if previous != openings {
        write_record(names, openings)?;
    }
    for device in devices {
        let more = host.admit(device, access).await?;
        admitted.changes += more.changes;
        admitted.unhandled.extend(more.unhandled);
    }
    Ok(admitted)
}

/// Removes the routes, devices, table and firewall rules. Returns the failures, none of which stops the other steps.
/// The bridge must still exist, because its addresses identify the routes.
pub(crate) async fn remove_all(host: &dyn HostNet, names: &Names) -> Vec<Error> {
    let mut results = Vec::new();
    match host.route_table(&names.bridge).await {
        Ok(table) => {
            for route in &table.peers {
                results.push(host.delete_peer_route(route).await);
            }
        }
        Err(error) => results.push(Err(error)),
    }
    for device in names.devices() {
        results.push(remove_device(host, &device).await);
    }
    for family in [Family::Ip, Family::Ip6] {
        results.push(host.apply(family, &names.table, &[Change::DeleteTable]).await);
    }
    let mut errors: Vec<Error> = results.into_iter().filter_map(Result::err).map(Error::from).collect();
    errors.extend(super::status::write_record(names, None).err());
    let was_open = !read_record(names).is_empty();
    match open(host, names, &[], &[], HostAccess::All).await {
        Ok(closed) if was_open => {
            errors.extend(closed.unhandled.into_iter().map(|finding| Error::Overlay(finding.found)))
        }
        Ok(_) => {}
        Err(error) => errors.push(error),
    }
    errors
}

/// Deletes a tunnel device with its firewall rules.
pub(super) async fn remove_device(host: &dyn HostNet, device: &str) -> coracle_host_net::Result<()> {
    if host.delete_link(device).await? {
        host.withdraw(device).await?;
    }
    Ok(())
}

/// The record of the openings, for the firewalls that do not keep their owner.
fn record_path(names: &Names) -> Option<PathBuf> {
    Some(names.state_dir.as_ref()?.join(format!("{}.openings", names.bridge)))
}

fn read_record(names: &Names) -> Vec<Opening> {
    let Some(text) = record_path(names).and_then(|path| std::fs::read_to_string(path).ok()) else { return Vec::new() };
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

fn write_record(names: &Names, openings: &[Opening]) -> Result<(), Error> {
    let Some(path) = record_path(names) else { return Ok(()) };
    let lines: Vec<String> = openings.iter().map(Opening::to_string).collect();
    let written = match lines.is_empty() {
        true => std::fs::remove_file(&path),
        false => state_dir::create_file(&path, || std::fs::write(&path, lines.join("\n"))),
    };
    match written {
        Err(cause) if cause.kind() != ErrorKind::NotFound => Err(Error::Journal { path, cause }),
        _ => Ok(()),
    }
}
