//! The inputs that a build asks its client for.

use std::path::{Path, PathBuf};

use coracle_host::Context as _;

use super::files::Files;
use super::{BackendResult, Builder, Options};
use crate::Result;
use crate::parse::decode;
use crate::pattern::Ignore;

/// A program that has requested a build, perhaps from another machine. All calls block.
pub trait Client: Send + Sync {
    /// Returns the `.dockerignore` of a context, which is empty if it has none.
    fn ignore_file(&self, context: &str) -> BackendResult<Vec<u8>>;
    /// Returns a directory that has `paths` of a context and what their symlinks lead to, or all of it if there are no
    /// paths. `excludes` are the lines of a `.dockerignore`. The directory does not change while this client exists.
    /// The builder keeps the digests of its files beside it.
    fn files(&self, context: &str, paths: Vec<String>, excludes: Vec<String>) -> BackendResult<PathBuf>;
    /// Returns the content of a secret, if the client has it.
    fn secret(&self, id: &str) -> BackendResult<Option<Vec<u8>>>;
    /// Returns a socket that leads to an SSH agent, if the client has it.
    fn ssh_agent(&self, id: &str) -> BackendResult<Option<PathBuf>>;
}

impl Options {
    /// Returns a secret of `secrets`, or else of the client. Blocks.
    pub fn secret(&self, id: &str) -> BackendResult<Option<Vec<u8>>> {
        match (self.secrets.get(id), &self.client) {
            (None, Some(client)) => client.secret(id),
            (known, _) => Ok(known.cloned()),
        }
    }

    /// Returns an agent of `ssh_agents`, or else of the client. Blocks.
    pub fn ssh_agent(&self, id: &str) -> BackendResult<Option<PathBuf>> {
        match (self.ssh_agents.get(id), &self.client) {
            (None, Some(client)) => client.ssh_agent(id),
            (known, _) => Ok(known.cloned()),
        }
    }
}

impl Builder<'_> {
    /// Fetches `paths` of a client's context. `ignore_file` replaces its `.dockerignore`, if it exists.
    pub(super) fn client_files(&self, context: &str, ignore_file: Option<&Path>, paths: Vec<String>) -> Result<Files> {
        let Some(client) = &self.options.client else {
            return Files::context(None, None);
        };
        let rules = match ignore_file.filter(|path| path.is_file()) {
            Some(path) => std::fs::read(path).context(|| "read the Dockerfile's .dockerignore".to_owned())?,
            None => self.backend_result(client.ignore_file(context))?,
        };
        let ignore = Ignore::parse(".dockerignore", &decode(&rules))?;

        let dir = self.backend_result(client.files(context, paths, ignore.lines()))?;
        Ok(Files::received(&dir, ignore))
    }
}
