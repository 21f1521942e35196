//! Gives the builder the files, secrets and SSH agents of a session.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::Result;
use coracle_dockerfile::{BackendResult, Client};
use coracle_host::fs as host_fs;
use coracle_tasks::locked;

use crate::Request;
use crate::build::Build;
use crate::filesync::{self, Selection};
use crate::messages::Attributes;
use crate::session::Session;
use crate::ssh::Agent;

const IGNORE_FILE: &str = ".dockerignore";
const IGNORE_FILE_BYTES_MAX: usize = 1 << 20;

/// What one build has fetched.
pub(crate) struct Inputs {
    build: Build,
    /// By directory, for those that are not in the build's own session.
    sessions: Attributes,
    cache_key: Option<String>,
    origins: Attributes,
    /// Whether files of earlier builds may be used.
    uses_cache: bool,
    /// The directories that must exist until the build ends.
    fetched: Mutex<BTreeMap<Selection, Fetched>>,
    agents: Mutex<BTreeMap<String, Agent>>,
}

struct Fetched {
    files: PathBuf,
    /// Locks the directory, or removes a temporary one.
    _owner: Box<dyn Send>,
}

#[derive(Clone, Copy)]
enum Keep {
    ForThisBuild,
    ForLaterBuilds,
}

impl Inputs {
    pub fn new(build: Build, request: &Request) -> Self {
        Self {
            build,
            sessions: request.sessions.clone(),
            cache_key: request.cache_key.clone(),
            origins: request.origins.clone(),
            uses_cache: !request.options.no_cache,
            fetched: Mutex::default(),
            agents: Mutex::default(),
        }
    }

    /// Returns a directory with the Dockerfile and its own `.dockerignore`.
    pub fn dockerfile(&self, dir: &str, filename: Option<&str>) -> Result<PathBuf> {
        let names = filename.map_or(vec!["Dockerfile", "dockerfile", "Containerfile"], |name| vec![name]);
        let paths = names.iter().flat_map(|name| [(*name).to_owned(), format!("{name}{IGNORE_FILE}")]).collect();
        let title = format!("[internal] load build definition from {}", names[0]);
        self.fetch(&title, &Selection { dir: dir.to_owned(), paths, excludes: Vec::new() }, Keep::ForThisBuild)
    }

    fn fetch(&self, title: &str, selection: &Selection, keep: Keep) -> Result<PathBuf> {
        if let Some(fetched) = locked(&self.fetched).get(selection) {
            return Ok(fetched.files.clone());
        }

        let session = Session::find(&self.build, self.sessions.get(&selection.dir).unwrap_or(&self.build.session_id))?;
        let store = &self.build.host.images.store;
        let key = self.cache_key.as_ref().unwrap_or(&session.shared_key);
        let cache = match keep {
            Keep::ForLaterBuilds => {
                store.context_cache(&format!("{:?}", (key, &self.origins, &selection.dir, &selection.paths)))?
            }
            Keep::ForThisBuild => None,
        };
        let (dir, owner): (PathBuf, Box<dyn Send>) = match cache {
            Some(cache) => (cache.path().to_owned(), Box::new(cache)),
            None => {
                let temporary = store.temporary("context");
                (temporary.path().to_owned(), Box::new(temporary))
            }
        };

        if !self.uses_cache {
            host_fs::remove_all(&dir)?;
        }

        let filesync::Received { files, rewritten } = self.build.progress.step(title, |step| {
            let mut transfer = step.transfer(&format!("transferring {}:", selection.dir));
            filesync::receive(&|| session.read_dir(selection), &dir, &mut |bytes| transfer.add(bytes))
        })?;
        if let Some(path) = rewritten {
            self.build
                .progress
                .warn(&format!("{path:?} was rewritten while it was sent: build again, or list it in .dockerignore"));
        }
        Ok(locked(&self.fetched).entry(selection.clone()).or_insert(Fetched { files, _owner: owner }).files.clone())
    }
}

impl Client for Inputs {
    fn ignore_file(&self, context: &str) -> BackendResult<Vec<u8>> {
        let selection =
            Selection { dir: context.to_owned(), paths: vec![IGNORE_FILE.to_owned()], excludes: Vec::new() };
        let dir = with_causes(self.fetch("[internal] load .dockerignore", &selection, Keep::ForThisBuild))?;

        match host_fs::read_in_root(host_fs::open_dir(&dir)?, Path::new(IGNORE_FILE), IGNORE_FILE_BYTES_MAX as u64 + 1)?
        {
            Some(rules) if rules.len() > IGNORE_FILE_BYTES_MAX => {
                Err(format!("{IGNORE_FILE} is larger than {IGNORE_FILE_BYTES_MAX} bytes").into())
            }
            // Without its rules, files that the user meant to leave out would be copied.
            None if dir.join(IGNORE_FILE).is_symlink() => {
                Err(format!("{IGNORE_FILE} leads through a symlink out of the build context").into())
            }
            rules => Ok(rules.unwrap_or_default()),
        }
    }

    fn files(&self, context: &str, paths: Vec<String>, excludes: Vec<String>) -> BackendResult<PathBuf> {
        let selection = Selection { dir: context.to_owned(), paths, excludes };
        with_causes(self.fetch("[internal] load build context", &selection, Keep::ForLaterBuilds))
    }

    fn secret(&self, id: &str) -> BackendResult<Option<Vec<u8>>> {
        with_causes(self.build.session().and_then(|session| session.secret(id)))
    }

    fn ssh_agent(&self, id: &str) -> BackendResult<Option<PathBuf>> {
        let mut agents = locked(&self.agents);
        if !agents.contains_key(id) {
            agents.extend(with_causes(Agent::start(&self.build, id))?.map(|agent| (id.to_owned(), agent)));
        }
        Ok(agents.get(id).map(|agent| agent.socket.clone()))
    }
}

/// The builder shows only an error's own message.
fn with_causes<T>(result: Result<T>) -> BackendResult<T> {
    result.map_err(|error| format!("{error:#}").into())
}
