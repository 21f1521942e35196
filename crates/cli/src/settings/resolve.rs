//! Decides each setting's value from its declaration, what was given and what is stored. Reads no file.

use coracle_bootstrap::{ClusterSettings, Error, RunningFlags, Source};

use super::stores::Update;
use super::{Carry, Entry, Origin, Settings, Store, Stored};
use crate::config::keys::key_of;
use crate::flags::{agent_kubelet, upstream};

impl Settings {
    /// Returns the settings of a start. `given` has its flags and the keys of its configuration files, which win over
    /// the `kubelet_flags` that stand for its `--kubelet-config`. Both win over what is stored.
    pub fn resolve(given: &RunningFlags, kubelet_flags: &[String], stored: &Stored) -> Self {
        let mut settings = Self::given(given);
        if let Some(path) = settings.kubelet_file() {
            for (name, text) in upstream::given(kubelet_flags) {
                settings.add(&agent_kubelet::own_name(&name), vec![text], Origin::KubeletFile(path.clone()));
            }
        }

        let last = settings.inheritable(given, stored.last_start.as_ref());
        let keys = settings.keys.clone();
        let find = |key| Some((key, settings.find_stored(key, &last, stored)?));
        let kept: Vec<_> = keys.arguments().map(key_of).filter_map(find).collect();
        for (key, (texts, origin)) in kept {
            settings.add(key, texts, origin);
        }
        settings
    }

    /// Fails if a given value contradicts one that was fixed when the cluster was created.
    pub fn check_fixed(&self, stored: &Stored) -> Result<(), Error> {
        // A range of a second IP family may be added.
        let primary = |text: &str| text.split(',').next().unwrap_or_default().to_owned();
        for (entry, store) in self.given_for_stores() {
            let Store::Cluster(read, Update::Reject(setting)) = store else { continue };
            let Some(fixed) = stored.cluster.as_ref().and_then(read) else { continue };

            let requested = primary(&entry.texts.join(","));
            if requested != primary(&fixed) {
                return Err(Error::Changed { path: stored.root.clone(), setting, stored: primary(&fixed), requested });
            }
        }
        Ok(())
    }

    /// Puts the given values that `cluster.json` keeps into its content.
    pub fn update(&self, cluster: &mut ClusterSettings) {
        for (entry, store) in self.given_for_stores() {
            if let Store::Cluster(_, Update::Replace(write)) = store {
                write(cluster, &entry.texts.join(","));
            }
        }
    }

    /// Returns the file or directory of the kubelet's configuration.
    pub fn kubelet_file(&self) -> Option<String> {
        self.value("kubelet-config").text().or_else(|| self.value("kubelet-config-dir").text())
    }

    fn given_for_stores(&self) -> impl Iterator<Item = (&Entry, Store)> {
        let given = self.entries.iter().filter(|it| matches!(it.origin, Origin::Given(_) | Origin::KubeletFile(_)));
        given.filter_map(|entry| Some((entry, self.keys.declaration(&entry.key).lifetime.store()?)))
    }

    /// Returns the settings of the last start that the user has not ended by removing them from a file.
    fn inheritable(&self, given: &RunningFlags, last_start: Option<&RunningFlags>) -> Self {
        let mut last = Self { keys: self.keys.clone(), entries: Vec::new() };
        let Some(record) = last_start else { return last };
        for setting in &record.settings {
            let is_inheritable = match setting.source {
                Source::CommandLine => true,
                // This start does not read that file, as when `--config` is omitted.
                Source::File(_) => record.file != given.file,
                Source::Kubeadm(_) => false,
            };
            if is_inheritable {
                last.add(&setting.key, setting.values.clone(), Origin::Given(setting.source.clone()));
            }
        }
        last
    }

    fn find_stored(&self, key: &str, last: &Self, stored: &Stored) -> Option<(Vec<String>, Origin)> {
        let store = self.keys.declaration(key).lifetime.store()?;
        let text = match store {
            Store::LastStart(decide) => {
                let texts = last.entry(key)?.texts.clone();
                let carry = decide(last, self);
                return (carry != Carry::End).then_some((texts, Origin::LastStart(carry)));
            }
            Store::Cluster(read, _) => read(stored.cluster.as_ref()?)?,
            Store::Etcd(read) => read(stored.etcd.as_ref()?, self)?,
            Store::EtcdMember(read) => read(stored.etcd_member.as_ref()?),
            Store::SeLinux => stored.selinux?.to_string(),
            Store::Marker(path) if stored.markers.contains(&path) => true.to_string(),
            Store::Marker(_) | Store::Objects | Store::Implied(_) => return None,
        };
        (!text.is_empty()).then(|| (vec![text], Origin::Kept(stored.root.join(store.place()))))
    }
}
