//! Detects which optional features work on this host, by trying them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_cri::RuntimeFeatures;
use coracle_host::mount::{self, Attributes, NewAttributes, Propagation};
use coracle_host::process::{self, Namespace};
use coracle_host::userns::{self, IdMap, IdRange};
use coracle_host::{Error, Result};

use crate::init::mount_idmapped_layers;
use crate::runtime::Runtime;

/// The hidden command that probes user namespaces, which only a single-threaded process can create.
pub(crate) const PROBE_COMMAND: &str = "probe-user-namespaces";
const PROBE_WAIT_MAX: Duration = Duration::from_secs(30);

impl Runtime {
    /// Returns the features, probing them on first use.
    pub(crate) async fn features(&self) -> RuntimeFeatures {
        let probe = || async {
            let user_namespaces = self.run_probe().await;
            if let Err(reason) = &user_namespaces {
                tracing::info!(reason, "this node does not support user namespaces (hostUsers: false)");
            }
            let recursive_read_only_mounts = probe_recursive_read_only(&self.dirs.empty_layer()).is_ok();
            RuntimeFeatures { recursive_read_only_mounts, user_namespaces: user_namespaces.is_ok() }
        };
        *self.features.get_or_init(probe).await
    }

    async fn run_probe(&self) -> std::result::Result<(), String> {
        let mut command = self.shim_command();
        command.arg(PROBE_COMMAND).arg(self.images.dir()).args([self.dirs.empty_layer(), self.dirs.containers()]);
        let output = tokio::time::timeout(PROBE_WAIT_MAX, command.kill_on_drop(true).output()).await;
        let output = output.map_err(|_| "the probe timed out")?.map_err(|error| error.to_string())?;
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()) }
    }
}

fn probe_recursive_read_only(dir: &Path) -> Result<()> {
    let attributes = Attributes { readonly: true, recursive: true, propagation: None };
    mount::set_attributes(mount::clone_tree(dir, true)?, attributes)
}

/// Runs [`PROBE_COMMAND`] and returns its exit code. It writes no files and mounts only in its own namespace.
pub(crate) fn probe_main(arguments: &[String]) -> i32 {
    let [images, empty, scratch] = arguments else {
        coracle_tasks::complain!("usage: {PROBE_COMMAND} IMAGE_DIR EMPTY_DIR SCRATCH_DIR");
        return 2;
    };
    let result = probe_user_namespaces(&[images.into(), empty.into()], Path::new(scratch), Path::new(empty));
    i32::from(result.inspect_err(|error| coracle_tasks::complain!("{error}")).is_err())
}

fn probe_user_namespaces(layers: &[PathBuf], scratch: &Path, target: &Path) -> Result<()> {
    process::unshare(&[Namespace::Mount])?;
    mount::set_propagation(Path::new("/"), Propagation::Private, true)?;
    let range = vec![IdRange { inside: 0, outside: 65536, length: 65536 }];
    let users = userns::create(&IdMap { uids: range.clone(), gids: range }, &[])?.user;
    mount_idmapped_layers(layers, None, &users, scratch, target)?;
    // Nearly every pod has a volume on tmpfs: its service account token.
    mount::set_id_map(mount::filesystem("tmpfs", &[], NewAttributes::default())?, &users)
        .map_err(|error| Error::new("idmap a tmpfs volume (needs Linux 6.3)", error.errno()))
}
