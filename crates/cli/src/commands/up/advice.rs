//! What `up` tells the user to run next. Each command works as it is printed.

use coracle_bootstrap::{DataDir, named};

use super::shell_word;

/// Returns how the cluster in `data_dir` is stopped and removed.
pub(super) fn how_to_stop(data_dir: &DataDir, is_in_background: bool) -> String {
    let is_root = coracle_instance::is_root() && !coracle_rootless::is_inside();
    let coracle = if is_root && std::env::var_os("SUDO_UID").is_some() { "sudo coracle" } else { "coracle" };
    let root = data_dir.root();

    // Without the flag, `reset` means the cluster of the current context, which may be another by then.
    let remove = match named::name_of(root) {
        Some(name) if is_in_background => {
            return format!(
                "`{coracle} cluster stop {name}` frees its memory; `{coracle} cluster rm {name}` removes it."
            );
        }
        Some(name) => format!("cluster rm {name}"),
        None => format!("reset --data-dir {}", shell_word(&root.to_string_lossy())),
    };
    format!(
        "Ctrl-C stops Coracle and leaves the pods running; the next start adopts them; `{coracle} {remove}` removes everything."
    )
}
