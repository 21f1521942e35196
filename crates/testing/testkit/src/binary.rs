//! Finds the binary under test, and keeps it away from the machine's configuration.

use std::env;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

const VARIABLE: &str = "CORACLE_TEST_BINARY";

/// Returns the absolute path of the binary that `CORACLE_TEST_BINARY` names, or else of the one built with the tests.
///
/// # Panics
/// If that file does not exist.
#[must_use]
pub fn coracle_binary() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let path = env::var_os(VARIABLE).map_or_else(built_binary, PathBuf::from);
        match path.canonicalize() {
            Ok(path) => path.to_str().expect("the binary's path is UTF-8").to_owned(),
            Err(error) => panic!("{}: {error}; run `cargo build`, or set {VARIABLE}", path.display()),
        }
    });
    &PATH
}

/// Returns a command for the binary under test, or for a program that starts it.
///
/// The binary then neither reads this machine's `/etc/coracle/config.yaml` nor writes its `/etc/kubernetes/admin.conf`.
#[must_use]
pub fn isolated_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env("CORACLE_CONFIG", "").env("CORACLE_ADMIN_CONF", "");
    command
}

/// Cargo names a binary only to the tests of its own package.
fn built_binary() -> PathBuf {
    let beside_the_tests = || env::current_exe().expect("this program").with_file_name("../coracle");
    env::var_os("CARGO_BIN_EXE_coracle").map_or_else(beside_the_tests, PathBuf::from)
}
