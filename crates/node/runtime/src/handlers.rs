//! RuntimeClass handlers: the names of this runtime, and those that the configuration gives to OCI runtimes.

use std::path::PathBuf;

use coracle_cri::{Error, PodSandboxConfig, Result, RuntimeFeatures, RuntimeHandler};

use crate::runtime::Runtime;

/// `runc` and `nvidia` mean this runtime unless they are configured, because RuntimeClasses written for containerd name them.
const OWN_NAMES: [&str; 4] = ["", "coracle", "nvidia", "runc"];

impl Runtime {
    /// Returns the handlers, the default one first.
    pub(crate) async fn handlers(&self) -> Vec<RuntimeHandler> {
        let own = self.features().await;
        let configured = &self.config.oci_runtimes;
        let names = OWN_NAMES.into_iter().filter(|name| !configured.contains_key(*name));
        let handlers = names.map(|name| RuntimeHandler { name: name.to_owned(), features: own });
        let features = RuntimeFeatures { user_namespaces: false, ..own };
        let mut all = Vec::from_iter(
            handlers.chain(configured.keys().map(|name| RuntimeHandler { name: name.clone(), features })),
        );
        all.sort_by_key(|handler| !handler.name.is_empty());
        all
    }

    /// Returns the OCI runtime of a new sandbox, or `None` for this runtime.
    pub(crate) fn oci_runtime_for(&self, handler: &str, config: &PodSandboxConfig) -> Result<Option<PathBuf>> {
        let unsupported = |reason| Err(Error::Unimplemented(format!("failed to get sandbox runtime: {reason}")));
        match self.config.oci_runtimes.get(handler) {
            Some(_) if config.linux.security_context.namespaces.user.is_some() => {
                unsupported(format!("the handler {handler:?} does not support user namespaces (hostUsers: false)"))
            }
            Some(program) => Ok(Some(program.clone())),
            None if handler == "runc" => {
                let pod = format!("{}/{}", config.metadata.namespace, config.metadata.name);
                tracing::warn!(
                    object = pod,
                    "the handler runc means the built-in runtime; for runc itself, set --runtime-handler runc=PATH"
                );
                Ok(None)
            }
            None if OWN_NAMES.contains(&handler) => Ok(None),
            None => unsupported(format!("no runtime for {handler:?} is configured")),
        }
    }
}
