//! Hides the secrets in this process's arguments, which every user of the host can read in `/proc`.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::OnceLock;

use coracle_files::proc::Stat;

use crate::commands::join_control_plane;
use crate::config::SECRETS;

/// The commands that take a secret, and then run a node.
const COMMANDS: [&str; 4] = ["init", "join", join_control_plane::COMMAND, coracle_local_nodes::COMMAND];

static ORIGINAL: OnceLock<Vec<String>> = OnceLock::new();

/// Overwrites the secrets with asterisks, as k3s hides its own. Call it before any thread is started.
pub fn hide_secrets(arguments: &[String]) {
    if !arguments.get(1).is_some_and(|command| COMMANDS.contains(&command.as_str())) {
        return;
    }
    ORIGINAL.get_or_init(|| arguments.to_vec());
    if let Err(error) = overwrite() {
        complain!("coracle: warning: other users can read the secrets in this process's arguments: {error}");
    }
}

/// Returns the arguments as they were given, without the program's name.
pub fn given_arguments() -> Vec<String> {
    match ORIGINAL.get() {
        Some(arguments) => arguments[1..].to_vec(),
        None => std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned()).collect(),
    }
}

/// The kernel shows the memory in which the process got its arguments.
fn overwrite() -> io::Result<()> {
    let line = std::fs::read("/proc/self/cmdline")?;
    let masked = mask(&line);
    if masked == line {
        return Ok(());
    }

    let start = Stat::of("self").and_then(|stat| stat.arguments_address).ok_or(io::ErrorKind::InvalidData)?;
    let memory = std::fs::File::options().read(true).write(true).open("/proc/self/mem")?;

    // An emulator may report another address than the program's own.
    let mut present = vec![0; line.len()];
    memory.read_exact_at(&mut present, start)?;
    if present != line {
        return Err(io::Error::other("they are not where the kernel reports them"));
    }
    memory.write_all_at(&masked, start)
}

/// Takes and returns words that end with NUL, of the same lengths.
fn mask(line: &[u8]) -> Vec<u8> {
    let mut masked = line.to_vec();
    let mut is_secret = false;
    for word in masked.split_mut(|byte| *byte == 0) {
        if std::mem::take(&mut is_secret) {
            word.fill(b'*');
            continue;
        }

        let name_end = word.iter().position(|byte| *byte == b'=').unwrap_or(word.len());
        let (flag, rest) = word.split_at_mut(name_end);
        if flag.strip_prefix(b"--").is_some_and(|name| SECRETS.iter().any(|secret| secret.as_bytes() == name)) {
            match rest.split_first_mut() {
                Some((_, value)) => value.fill(b'*'),
                None => is_secret = true,
            }
        }
    }
    masked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_each_secret_in_both_spellings() {
        let line =
            "join a:1 --token ab.c --certificate-key=0f --token-ttl 1h --discovery-token=d --tls-bootstrap-token e ";
        let masked = String::from_utf8(mask(line.replace(' ', "\0").as_bytes())).expect("text");
        assert_eq!(
            masked.replace('\0', " "),
            "join a:1 --token **** --certificate-key=** --token-ttl 1h --discovery-token=* --tls-bootstrap-token * "
        );
    }
}
