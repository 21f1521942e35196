//! Joins the four ways in which a request names mounts: `Binds`, `Mounts`, `Tmpfs` and `Volumes`.

use std::path::Path;

use bollard_stubs::models::{self, HostConfig, MountBindOptionsPropagationEnum as Sharing, MountType};
use coracle_engine::{Config, Engine, Mount, MountOptions, MountSource, Propagation, Volume, parse};

use super::settings::convert_number;
use crate::error::{Error, Result, reject_settings};

#[derive(Debug, Default)]
pub(crate) struct Mounts {
    mounts: Vec<Mount>,
    /// Volumes with labels or options, by the index of their mount.
    volumes: Vec<(usize, Volume)>,
}

impl Mounts {
    /// Each of `anonymous` gets a volume unless something else is mounted there.
    pub fn of(host: &HostConfig, anonymous: &[String]) -> Result<Self> {
        let mut all = Self::default();
        for bind in host.binds.iter().flatten() {
            if bind.starts_with('.') {
                return Err(Error::invalid(format!("invalid volume {bind:?}: a path of the host must be absolute")));
            }
            let mut mount =
                parse::volume(bind).map_err(|error| Error::invalid(format!("invalid volume {bind:?}: {error}")))?;
            mount.options.creates_source = matches!(mount.source, MountSource::Bind(_));
            all.mounts.push(mount);
        }
        host.mounts.iter().flatten().try_for_each(|mount| all.add(mount.clone()))?;
        for (target, options) in host.tmpfs.iter().flatten().collect::<std::collections::BTreeMap<_, _>>() {
            all.mounts.push(Mount { target: target.into(), ..parse::tmpfs(&format!("/:{options}"))? });
        }
        for target in anonymous {
            if !all.mounts.iter().any(|mount| mount.target == Path::new(target)) {
                let source = MountSource::Volume { name: String::new(), populate: true };
                all.mounts.push(Mount::new(source, target, false));
            }
        }
        Ok(all)
    }

    /// Creates the volumes that the engine does not create, and puts the mounts into `config`.
    pub fn prepare(mut self, engine: &Engine, config: &mut Config) -> Result<()> {
        for (index, volume) in self.volumes {
            if let MountSource::Volume { name, .. } = &mut self.mounts[index].source {
                let is_anonymous = name.is_empty();
                *name = engine.create_volume_from(volume)?.name;
                config.own_volumes.get_or_insert_default().extend(is_anonymous.then(|| name.clone()));
            }
        }
        config.mounts = self.mounts;
        Ok(())
    }

    fn add(&mut self, mount: models::Mount) -> Result<()> {
        let source = mount.source.unwrap_or_default();
        let bind = mount.bind_options.unwrap_or_default();
        let sub_path = mount.volume_options.as_ref().and_then(|options| options.subpath.clone());
        let options = MountOptions {
            creates_source: bind.create_mountpoint == Some(true),
            no_submounts: bind.non_recursive == Some(true),
            writable_submounts: bind.read_only_non_recursive == Some(true)
                && bind.read_only_force_recursive != Some(true),
            sub_path: sub_path.filter(|path| !path.is_empty()).map(Into::into),
            ..MountOptions::default()
        };
        if options.sub_path.is_some() && mount.typ != Some(MountType::VOLUME) {
            return Err(Error::invalid("only a volume can have a Subpath"));
        }

        let source = match mount.typ {
            Some(MountType::BIND) if source.starts_with('/') => MountSource::Bind(source.into()),
            Some(MountType::BIND) => {
                return Err(Error::invalid(format!("invalid mount path {source:?}: it must be absolute")));
            }
            Some(MountType::VOLUME) => self.volume(source, mount.volume_options.unwrap_or_default())?,
            Some(MountType::TMPFS) => tmpfs(mount.tmpfs_options.unwrap_or_default())?,
            _ => {
                return Err(Error::invalid(
                    "this type of mount is not supported by Coracle: use bind, volume or tmpfs",
                ));
            }
        };
        let propagation = match bind.propagation {
            Some(Sharing::SHARED | Sharing::RSHARED) => Propagation::Shared,
            Some(Sharing::SLAVE | Sharing::RSLAVE) => Propagation::Slave,
            _ => Propagation::Private,
        };
        let target = mount.target.unwrap_or_default().into();
        let read_only = mount.read_only == Some(true);
        self.mounts.push(Mount { source, target, read_only, propagation, options });
        Ok(())
    }

    fn volume(&mut self, name: String, options: models::MountVolumeOptions) -> Result<MountSource> {
        let driver = options.driver_config.unwrap_or_default();
        let volume = crate::volumes::volume(Some(name.clone()), driver.name, driver.options, options.labels)?;
        if !volume.labels.is_empty() || !volume.options.is_empty() {
            self.volumes.push((self.mounts.len(), volume));
        }
        Ok(MountSource::Volume { name, populate: options.no_copy != Some(true) })
    }
}

fn tmpfs(options: models::MountTmpfsOptions) -> Result<MountSource> {
    let flags = options.options.unwrap_or_default().concat();
    reject_settings(&[("this option of a tmpfs", flags.iter().any(|flag| flag != "exec" && flag != "noexec"))])?;
    Ok(MountSource::Tmpfs {
        size: convert_number("SizeBytes", options.size_bytes)?,
        mode: convert_number("Mode", options.mode)?,
        exec: flags.last().is_some_and(|flag| flag == "exec"),
        uid: None,
        gid: None,
    })
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};

    use super::*;
    use crate::http::decode;

    fn mounts(host: &Value) -> Result<Mounts> {
        Mounts::of(&decode(host)?, &["/data/".to_owned(), "/cache".to_owned()])
    }

    #[test]
    fn both_forms_mean_the_same() {
        let short = json!({"Binds": ["/srv:/www:ro,rslave", "db:/data:nocopy"], "Tmpfs": {"/t": "size=1k,exec"}});
        let long = json!({"Mounts": [
            {"Type": "bind", "Source": "/srv", "Target": "/www", "ReadOnly": true, "BindOptions": {"Propagation": "rslave"}},
            {"Type": "volume", "Source": "db", "Target": "/data", "VolumeOptions": {"NoCopy": true}},
            {"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 1024, "Options": [["exec"]]}},
        ]});
        let [mut short, long] = [short, long].map(|host| mounts(&host).expect("mounts"));
        // Only the short form creates a missing path.
        assert!(std::mem::take(&mut short.mounts[0].options.creates_source));
        assert_eq!(short.mounts, long.mounts);
        let targets: Vec<_> = short.mounts.iter().map(|mount| mount.target.to_string_lossy()).collect();
        assert_eq!(targets, ["/www", "/data", "/t", "/cache"]);
    }

    #[test]
    fn rejects_paths_that_depend_on_the_services_directory() {
        for host in [json!({"Binds": ["./a:/a"]}), json!({"Mounts": [{"Type": "bind", "Source": "a", "Target": "/a"}]})]
        {
            assert!(mounts(&host).is_err_and(|error| error.message.contains("absolute")), "{host}");
        }
    }
}
