//! Completes a container's configuration from its image. Source: Docker's `daemon/commit.go` `merge`.

use std::path::Path;

use coracle_image::ProcessConfig;

use crate::{Config, Mount, MountSource, NetworkMode, PortBinding, Protocol};

pub(super) fn with_image(mut config: Config, image: &ProcessConfig) -> Config {
    if config.entrypoint.is_none() {
        config.entrypoint = Some(image.entrypoint.clone());
        if config.command.is_empty() {
            config.command.clone_from(&image.cmd);
        }
    }
    config.entrypoint = config.entrypoint.filter(|entrypoint| !entrypoint.is_empty() && *entrypoint != [""]);
    let name = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
    let overridden: Vec<String> = config.environment.iter().map(|entry| name(entry)).collect();
    config.environment.extend(image.env.iter().filter(|entry| !overridden.contains(&name(entry))).cloned());
    let inherited = [
        (&mut config.user, &image.user),
        (&mut config.working_dir, &image.working_dir),
        (&mut config.stop_signal, &image.stop_signal),
    ];
    for (own, of_image) in inherited.into_iter().filter(|(own, _)| own.is_empty()) {
        own.clone_from(of_image);
    }
    config.healthcheck = crate::health::merge(config.healthcheck, image.healthcheck.as_ref());
    if config.shell.is_empty() {
        config.shell.clone_from(&image.shell);
    }
    config.labels = image.labels.clone().into_iter().chain(config.labels).collect();
    for target in image.volumes.keys().map(|path| Path::new("/").join(path)) {
        if target != Path::new("/") && !config.mounts.iter().any(|mount| mount.target == target) {
            let source = MountSource::Volume { name: String::new(), populate: true };
            config.mounts.push(Mount::new(source, target, false));
        }
    }
    let with_protocol = |port: &String| if port.contains('/') { port.to_lowercase() } else { format!("{port}/tcp") };
    config.exposed_ports.extend(image.exposed_ports.keys().map(with_protocol));
    config.exposed_ports.extend(config.ports.iter().map(PortBinding::exposed_port));
    if config.publish_all && config.network == NetworkMode::Bridge {
        let is_published = |port: &&String| config.ports.iter().any(|binding| binding.exposed_port() == **port);
        let unpublished = config.exposed_ports.iter().filter(|port| !is_published(port));
        let bindings: Vec<_> = unpublished.filter_map(|port| to_any_host_port(port)).collect();
        config.ports.extend(bindings);
    }
    config
}

fn to_any_host_port(exposed: &str) -> Option<PortBinding> {
    let (port, protocol) = match exposed.split_once('/')? {
        (port, "tcp") => (port, Protocol::Tcp),
        (port, "udp") => (port, Protocol::Udp),
        _ => return None,
    };
    Some(PortBinding::new(port.parse().ok()?, protocol, None))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings(items: &[&str]) -> Vec<String> {
        items.iter().map(|item| (*item).to_owned()).collect()
    }

    #[test]
    fn an_entrypoint_drops_the_images_command() {
        let image = ProcessConfig { entrypoint: strings(&["init"]), cmd: strings(&["serve"]), ..Default::default() };
        let arguments = |entrypoint: Option<&str>, command| {
            let entrypoint = entrypoint.map(|entrypoint| strings(&[entrypoint]));
            with_image(Config { entrypoint, command: strings(command), ..Config::default() }, &image).arguments()
        };
        assert_eq!(arguments(None, &[]), ["init", "serve"]);
        assert_eq!(arguments(None, &["check"]), ["init", "check"]);
        assert_eq!(arguments(Some("sh"), &[]), ["sh"]);
        assert_eq!(arguments(Some(""), &["ls"]), ["ls"]);
    }

    #[test]
    fn inherits_environment_volumes_and_ports() {
        let keys = |key: &str| [(key.to_owned(), coracle_json::Value::Null)].into();
        let volumes = keys("/data");
        let exposed_ports = keys("80");
        let image = ProcessConfig { env: strings(&["A=1", "B=1"]), volumes, exposed_ports, ..Default::default() };
        let config =
            with_image(Config { environment: strings(&["B=2"]), publish_all: true, ..Config::default() }, &image);
        assert_eq!(config.environment, ["B=2", "A=1"]);
        assert_eq!(config.mounts[0].target, Path::new("/data"));
        assert_eq!((config.ports[0].exposed_port().as_str(), config.ports[0].host_port), ("80/tcp", 0));
    }
}
