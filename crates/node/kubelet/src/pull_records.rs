//! Records which pods may use a pulled image: all, or only those with pull secrets for its registry. Otherwise a pod
//! could use a private image that was pulled with another pod's secret. Source: KEP-2535, kubelet `images/pullmanager`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use aws_lc_rs::digest::{self, SHA256};
use coracle_api_types::Object;
use coracle_cri::{AuthConfig, Image};
use coracle_host::fs::replace;
use coracle_keyring::{Credentials, repository};
use coracle_tasks::locked;
use data_encoding::HEXLOWER;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The name of the records in the kubelet's root directory.
pub(crate) const FILE: &str = "pulled-images.json";
/// The Secrets that are recorded for an image. A pod with an older one proves its access by another pull.
const SECRETS_MAX: usize = 100;

/// Returns whether all pods of the kubelet in `root_dir`, which need not run or exist, may use an image. Blocks.
#[must_use]
pub fn is_image_public(root_dir: &Path, image: &str, id: &str) -> bool {
    let path = root_dir.join(FILE);
    // In this order, because a pull is recorded before it leaves the list.
    let pulling = read(&pulling_path(&path)).unwrap_or_default();
    read(&path).is_some_and(|records| State { records, pulling, pulls_ended: 0 }.access(id, image) == Access::Public)
}

/// The pull secret that credentials come from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Source {
    namespace: String,
    name: String,
    uid: String,
    /// Hash of the credentials.
    hash: String,
}

#[derive(Debug, Clone)]
pub(crate) struct Credential {
    /// `None` for credentials of the node, which every pod may use.
    pub(crate) source: Option<Source>,
    pub(crate) auth: AuthConfig,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Access {
    #[serde(rename = "Everybody")]
    Public,
    Secrets(Vec<Source>),
}

/// Keyed by image ID, then by repository.
type Records = BTreeMap<String, BTreeMap<String, Access>>;

#[derive(Debug, Default)]
struct State {
    records: Records,
    /// Images that are being pulled. If a pull is interrupted, its image's access is unknown.
    pulling: Vec<String>,
    pulls_ended: u64,
}

/// Pull records, persisted in two files. Images without a record count as preloaded by the node's administrator.
pub(crate) struct PullRecords {
    path: PathBuf,
    state: Mutex<State>,
    /// Serializes writers, so that readers need not wait for disk IO.
    writing: Mutex<()>,
}

impl Credential {
    /// Returns credentials that belong to a Secret or a ServiceAccount.
    pub(crate) fn owned_by(owner: &impl Object, credentials: Credentials) -> Self {
        let Self { auth, .. } = Self::of_node(credentials);
        let source = Source {
            namespace: owner.namespace().to_owned(),
            name: owner.name().to_owned(),
            uid: owner.uid().to_owned(),
            hash: hash(&auth),
        };
        Self { source: Some(source), auth }
    }

    /// Returns credentials that every pod of the node may use.
    pub(crate) fn of_node(credentials: Credentials) -> Self {
        let Credentials { username, password, identity_token, registry_token } = credentials;
        Self { source: None, auth: AuthConfig { username, password, identity_token, registry_token } }
    }

    pub(crate) fn hash(&self) -> String {
        hash(&self.auth)
    }
}

fn hash(auth: &AuthConfig) -> String {
    HEXLOWER.encode(digest::digest(&SHA256, &coracle_json::to_vec(auth).unwrap_or_default()).as_ref())
}

impl Access {
    /// Whether any credential matches a recorded one, by hash or by coming from the same, possibly rotated, Secret.
    pub(crate) fn is_open_to(&self, credentials: &[Credential]) -> bool {
        let Self::Secrets(allowed) = self else { return true };
        let identity = |source: &Source| (source.namespace.clone(), source.name.clone(), source.uid.clone());
        let mut offered = credentials.iter().filter_map(|credential| credential.source.as_ref());
        offered.any(|offered| {
            allowed.iter().any(|allowed| allowed.hash == offered.hash || identity(allowed) == identity(offered))
        })
    }
}

impl State {
    fn access(&self, id: &str, image: &str) -> Access {
        match self.records.get(id) {
            Some(by_repository) => {
                // A command has given it any other name, which is as open as the content.
                let public = || by_repository.values().find(|access| **access == Access::Public);
                by_repository.get(&repository(image)).or_else(public).cloned().unwrap_or(Access::Secrets(Vec::new()))
            }
            None if self.pulling.iter().any(|other| is_same_image(image, other)) => Access::Secrets(Vec::new()),
            None => Access::Public,
        }
    }
}

impl PullRecords {
    /// Loads the records and drops those of images that are not in `present`.
    pub(crate) fn open(path: PathBuf, present: &[Image]) -> Self {
        let stored: Option<Records> = read(&path);
        let is_damaged = stored.is_none();
        // Without records, any image that was not preloaded may be private, so its next user pulls it again.
        let pulled = present.iter().filter(|image| !image.pinned && !image.repo_digests.is_empty());
        let records = stored.unwrap_or_else(|| pulled.map(|image| (image.id.clone(), BTreeMap::new())).collect());
        let mut state = State { records, ..State::default() };
        state.records.retain(|id, _| present.iter().any(|image| image.id == *id));
        let interrupted = read::<Vec<String>>(&pulling_path(&path)).unwrap_or_default();
        for image in present {
            let mut names = image.repo_tags.iter().chain(&image.repo_digests);
            if names.any(|name| interrupted.iter().any(|other| is_same_image(name, other))) {
                state.records.entry(image.id.clone()).or_default();
            }
        }
        let records = Self { path, state: Mutex::new(state), writing: Mutex::default() };
        if is_damaged || !interrupted.is_empty() {
            records.change(|_| true);
        }
        records
    }

    /// Returns which pods may use an image that is present on the node.
    pub(crate) fn access(&self, id: &str, image: &str) -> Access {
        locked(&self.state).access(id, image)
    }

    /// Returns the IDs of the images that a command has put on the node, and that no pod has pulled. Every pod may use
    /// them already, so a pull of the same content must not restrict them.
    pub(crate) fn preloaded(&self, present: Vec<Image>) -> Vec<String> {
        let state = locked(&self.state);
        present.into_iter().filter(|it| it.pinned && !state.records.contains_key(&it.id)).map(|it| it.id).collect()
    }

    /// Returns whether the image with this ID has a record.
    pub(crate) fn has(&self, id: &str) -> bool {
        locked(&self.state).records.contains_key(id)
    }

    /// Records the start of a pull. The caller must then call [`Self::end`].
    pub(crate) fn begin(&self, image: &str) {
        self.change(|state| {
            state.pulling.push(image.to_owned());
            false
        });
    }

    /// Records the end of a pull. `id` is `None` if it failed or brought a preloaded image; `source` identifies the credentials used, if any.
    pub(crate) fn end(&self, image: &str, id: Option<&str>, source: Option<Source>) {
        self.change(|state| {
            if let Some(at) = state.pulling.iter().position(|other| other == image) {
                state.pulling.swap_remove(at);
            }
            let Some(id) = id else { return false };
            state.pulls_ended += 1;
            let by_repository = state.records.entry(id.to_owned()).or_default();
            let access = by_repository.entry(repository(image)).or_insert(Access::Secrets(Vec::new()));
            let Access::Secrets(secrets) = access else { return false };
            match source {
                Some(source) if secrets.contains(&source) => return false,
                Some(source) => {
                    secrets.push(source);
                    secrets.drain(..secrets.len().saturating_sub(SECRETS_MAX));
                }
                None => *access = Access::Public,
            }
            true
        });
    }

    /// Returns how many pulls have succeeded, for [`Self::prune`].
    pub(crate) fn pulls_ended(&self) -> u64 {
        locked(&self.state).pulls_ended
    }

    /// Drops the records of images that are not in `present`, which was listed after `pulls_ended` was read. It does
    /// nothing if a pull has ended since, because that image would lose its record and be open to every pod.
    pub(crate) fn prune(&self, present: &[Image], pulls_ended: u64) {
        let present: BTreeSet<&String> = present.iter().map(|image| &image.id).collect();
        if locked(&self.state).records.keys().all(|id| present.contains(id)) {
            return;
        }
        self.change(|state| {
            let is_current = state.pulls_ended == pulls_ended;
            state.records.retain(|id, _| !is_current || present.contains(id));
            is_current
        });
    }

    /// Applies and persists `change`, which returns whether it modified the records.
    fn change(&self, change: impl FnOnce(&mut State) -> bool) {
        let _guard = locked(&self.writing);
        let (records, pulling) = {
            let mut state = locked(&self.state);
            let records = change(&mut state).then(|| coracle_json::to_vec(&state.records).unwrap_or_default());
            (records, coracle_json::to_vec(&state.pulling).unwrap_or_default())
        };
        let written = records.map_or(Ok(()), |text| replace(&self.path, &text, true));
        if let Err(error) = written.and_then(|()| replace(&pulling_path(&self.path), &pulling, false)) {
            tracing::warn!(%error, "failed to write image pull records");
        }
    }
}

fn pulling_path(path: &Path) -> PathBuf {
    path.with_extension("pulling")
}

/// Returns `None` if the file is damaged.
fn read<T: DeserializeOwned + Default>(path: &Path) -> Option<T> {
    let Ok(text) = std::fs::read(path) else { return Some(T::default()) };
    coracle_json::from_slice(&text)
        .inspect_err(|error| tracing::warn!(%error, path = %path.display(), "ignoring damaged image pull records"))
        .ok()
}

/// Whether two references name the same version of an image.
fn is_same_image(one: &str, other: &str) -> bool {
    let version = |image: &str| match image.split_once('@') {
        Some((_, digest)) => digest.to_owned(),
        None => image.get(name_of(image).len()..).unwrap_or_default().to_owned(),
    };
    repository(one) == repository(other) && version(one) == version(other)
}

/// An image's name without tag and digest.
fn name_of(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or_default();
    let last = name.rfind('/').map_or(0, |at| at + 1);
    name[last..].find(':').map_or(name, |at| &name[..last + at])
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Secret;

    use super::*;

    fn credential(name: &str, password: &str) -> Credential {
        let mut secret = Secret::default();
        secret.metadata.name = Some(name.to_owned());
        Credential::owned_by(&secret, Credentials::basic("", password))
    }

    #[test]
    fn access_requires_matching_credentials() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("records");
        let present = [Image { id: "i".to_owned(), ..Image::default() }];
        let records = PullRecords::open(path.clone(), &present);
        let image = "r.example:5000/a";
        assert_eq!(records.access("i", image), Access::Public);
        records.end(&format!("{image}:1"), Some("i"), credential("s", "p").source);
        let check = |records: &PullRecords, image: &str, credentials: &[Credential], open: bool| {
            assert_eq!(records.access("i", image).is_open_to(credentials), open, "{image} {credentials:?}");
        };
        let records = PullRecords::open(path.clone(), &present);
        check(&records, &format!("{image}@sha256:00"), &[credential("s", "new")], true);
        check(&records, image, &[credential("other", "p")], true);
        check(&records, image, &[credential("other", "wrong")], false);
        check(&records, image, &[], false);
        check(&records, "elsewhere/a", &[], false);
        records.end(image, Some("i"), None);
        check(&records, image, &[], true);
        check(&records, "elsewhere/a", &[], true);
        assert_eq!(PullRecords::open(path, &[]).access("i", image), Access::Public);
    }

    #[test]
    fn records_of_removed_images_are_pruned_unless_the_list_is_outdated() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("records");
        let records = PullRecords::open(path.clone(), &[]);
        let pull = |id: &str| records.end(id, Some(id), credential("s", "p").source);
        let stored = || read::<Records>(&path).expect("records").into_keys().collect::<Vec<_>>();
        let image = |id: &str| Image { id: id.to_owned(), ..Image::default() };
        pull("kept");
        pull("removed");
        let before_list = records.pulls_ended();
        pull("late");
        records.prune(&[image("kept")], before_list);
        assert_eq!(stored(), ["kept", "late", "removed"]);
        assert!(!records.access("late", "late").is_open_to(&[]));
        records.prune(&[image("kept"), image("late")], records.pulls_ended());
        assert_eq!(stored(), ["kept", "late"]);
        assert!(!records.access("kept", "kept").is_open_to(&[]));
    }

    #[test]
    fn pinning_opens_no_private_image_here_or_to_other_clusters() {
        let dir = tempfile::tempdir().expect("create directory");
        let records = PullRecords::open(dir.path().join(FILE), &[]);
        records.end("a:1", Some("private"), credential("s", "p").source);

        let ids = ["built", "private"];
        let pinned = ids.map(|id| Image { id: id.into(), pinned: true, ..Image::default() });
        assert_eq!(records.preloaded(pinned.into()), ["built"]);
        assert_eq!(ids.map(|id| is_image_public(dir.path(), "b:1", id)), [true, false]);
    }

    #[test]
    fn interrupted_pulls_grant_no_access() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("records");
        let image = |id: &str| Image {
            id: id.to_owned(),
            repo_tags: vec![format!("docker.io/library/a:{id}")],
            ..Image::default()
        };
        let present = [image("1"), image("2"), image("3")];
        let records = PullRecords::open(path.clone(), &present);
        records.begin("a:1");
        records.begin("a:2");
        let open =
            |records: &PullRecords| ["1", "2", "3"].map(|id| records.access(id, &format!("a:{id}")) == Access::Public);
        assert_eq!(open(&records), [false, false, true]);
        records.end("a:1", Some("1"), None);
        assert_eq!(open(&records), [true, false, true]);
        for _ in 0..2 {
            assert_eq!(open(&PullRecords::open(path.clone(), &present)), [true, false, true]);
        }
    }

    #[test]
    fn damaged_records_grant_no_access_to_pulled_images() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("records");
        std::fs::write(&path, "{").expect("write");
        let image =
            |id: &str, pinned| Image { id: id.into(), repo_digests: vec!["a@b".into()], pinned, ..Image::default() };
        for _ in 0..2 {
            let records = PullRecords::open(path.clone(), &[image("pulled", false), image("loaded", true)]);
            assert_eq!(["pulled", "loaded"].map(|id| records.access(id, "a") == Access::Public), [false, true]);
        }
    }

    #[test]
    fn only_the_latest_secrets_are_recorded() {
        let dir = tempfile::tempdir().expect("a directory");
        let records = PullRecords::open(dir.path().join(FILE), &[]);
        let source = |number: usize| Source {
            namespace: number.to_string(),
            name: String::new(),
            uid: String::new(),
            hash: number.to_string(),
        };
        for number in 0..=SECRETS_MAX {
            records.end("app:1", Some("id"), Some(source(number)));
        }
        assert_eq!(records.access("id", "app:1"), Access::Secrets((1..=SECRETS_MAX).map(source).collect()));
    }
}
