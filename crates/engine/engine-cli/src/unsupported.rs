//! Recognizes the flags of Docker that Coracle lacks, for which clap would suggest unrelated ones.

use clap::error::{ContextKind, ErrorKind};

const CONTAINER_FLAGS: &str = "annotation blkio-weight-device cpu-rt-period cpu-rt-runtime \
    disable-content-trust isolation kernel-memory label-file link-local-ip memory-swappiness \
    oom-kill-disable storage-opt use-api-socket volume-driver";
const BUILD_FLAGS: &str = "annotation call cgroup-parent check compress disable-content-trust isolation \
    security-opt squash";

/// Returns the message for a parse error that such a flag has caused. `arguments` start with the program name.
#[must_use]
pub fn unsupported_flag_message(arguments: &[String], error: &clap::Error) -> Option<String> {
    let command = arguments.iter().skip(1).find(|name| !["container", "image"].contains(&name.as_str()))?;
    let (flags, page) = match command.as_str() {
        "run" | "create" => (CONTAINER_FLAGS, "containers"),
        "build" => (BUILD_FLAGS, "build"),
        _ => return None,
    };
    let flag = error.get(ContextKind::InvalidArg).filter(|_| error.kind() == ErrorKind::UnknownArgument)?.to_string();
    let name = flag.strip_prefix("--")?;
    if command == "build" && ["attest", "builder"].contains(&name) {
        return Some(format!("{flag} is not supported by `coracle build`: {}", coracle_builder::BUILDX_ADVICE));
    }
    flags.split(' ').any(|known| known == name).then(|| {
        format!(
            "{flag} is not supported by `coracle {command}`: docs/guides/{page}.md lists the differences from Docker"
        )
    })
}

/// Adds a tip to the error of a command that names no container, if a command for clusters has the same verb.
pub(crate) fn with_tip_for_clusters(arguments: &[String], mut error: clap::Error) -> clap::Error {
    if let [_, verb, ..] = arguments
        && error.kind() == ErrorKind::MissingRequiredArgument
        && ["start", "stop", "logs", "rm"].contains(&verb.as_str())
    {
        let tip = format!("this command is for containers. For a named cluster, run `coracle cluster {verb} NAME`");
        error.insert(ContextKind::Suggested, clap::error::ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}
