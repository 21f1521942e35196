//! What `up` tells the user to run next. Each command works as it is printed.

use std::ffi::OsStr;

use coracle_bootstrap::{DataDir, named};

use super::shell_word;

/// Returns how the cluster in `data_dir` is stopped and removed.
pub(super) fn how_to_stop(data_dir: &DataDir, is_in_background: bool) -> String {
    let is_root = coracle_instance::is_root() && !coracle_rootless::is_inside();
    let has_sudo = is_root && std::env::var_os("SUDO_UID").is_some();
    let coracle =
        if has_sudo { with_sudo(&std::env::var_os("PATH").unwrap_or_default()) } else { "coracle".to_owned() };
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
    let stop = what_a_stop_does(crate::commands::service::is_supervised());
    format!("{stop}; the next start adopts them; `{coracle} {remove}` removes the cluster.")
}

/// A service has no terminal, and its unit may have any name.
pub fn what_a_stop_does(is_service: bool) -> &'static str {
    if is_service {
        "Stopping the service leaves the pods running"
    } else {
        "Ctrl-C stops Coracle and leaves the pods running"
    }
}

/// Returns the words that run this program with sudo, whose search path is `path`. On RHEL that lacks `/usr/local/bin`.
fn with_sudo(path: &OsStr) -> String {
    let is_found = std::env::split_paths(path).any(|dir| dir.join("coracle").is_file());
    match std::env::current_exe() {
        Ok(program) if !is_found => format!("sudo {}", shell_word(&program.to_string_lossy())),
        _ => "sudo coracle".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_is_told_of_ctrl_c() {
        assert_eq!([false, true].map(|is_service| what_a_stop_does(is_service).contains("Ctrl-C")), [true, false]);
    }

    #[test]
    fn a_program_that_sudo_does_not_find_is_named_by_its_path() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        assert!(with_sudo(dir.path().as_os_str()).contains(&*std::env::current_exe()?.to_string_lossy()));
        std::fs::write(dir.path().join("coracle"), "")?;
        assert_eq!(with_sudo(dir.path().as_os_str()), "sudo coracle");
        Ok(())
    }
}
