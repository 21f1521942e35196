//! Rewrites the flags of a command so that they mean the same in any working directory.

use std::path::Path;

use anyhow::Result;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args};

use crate::config::paths;

/// Returns each flag given on the command line as `--name` or `--name=value`, with absolute paths. The arguments with the
/// IDs in `omit` are left out, and so are positional ones.
pub fn flags_of<T: Args>(matches: &ArgMatches, omit: &[&str]) -> Result<Vec<String>> {
    let matches =
        std::iter::successors(Some(matches), |matches| Some(matches.subcommand()?.1)).last().unwrap_or(matches);
    let mut command = T::augment_args(clap::Command::new("coracle")).disable_help_flag(true);
    command.build();
    let mut flags = Vec::new();
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        if omit.contains(&id) || matches.value_source(id) != Some(ValueSource::CommandLine) {
            continue;
        }
        let Some(name) = argument.get_long() else { continue };
        if !argument.get_action().takes_values() {
            flags.push(format!("--{name}"));
            continue;
        }
        let delimiter = argument.get_value_delimiter().unwrap_or(',').to_string();
        for occurrence in matches.get_raw_occurrences(id).into_iter().flatten() {
            let values = occurrence.map(|value| with_absolute_paths(argument, &value.to_string_lossy(), Path::new("")));
            flags.push(format!("--{name}={}", values.collect::<Result<Vec<_>>>()?.join(&delimiter)));
        }
    }
    Ok(flags)
}

/// Resolves the paths in a flag's value against `dir`.
pub fn with_absolute_paths(argument: &Arg, value: &str, dir: &Path) -> Result<String> {
    paths::replace(argument, value, |path| Ok(crate::flags::values::absolute(&dir.join(path))?.display().to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(arguments: impl IntoIterator<Item = String>) -> Vec<String> {
        let command = crate::commands::up::Options::augment_args(clap::Command::new("up")).no_binary_name(true);
        let mut flags = flags_of::<crate::commands::up::Options>(
            &command.try_get_matches_from(arguments).expect("valid flags"),
            &[],
        )
        .expect("canonical");
        flags.sort();
        flags
    }

    #[test]
    fn makes_paths_absolute_and_round_trips() {
        let line = "--data-dir data --no-node --audit-log-path - --pod-max-pids -1 --api-audiences a,b \
                    --insecure-registry x:1 --insecure-registry y:2 --tls-sni-cert-key a.crt,/b.key:*.example,c \
                    --service-cluster-ip-range 10.1.0.0/16 --anonymous-auth true";
        let flags = parse(line.split_whitespace().map(str::to_owned));
        let cwd = std::env::current_dir().expect("working directory").display().to_string();
        let expected = [
            "--anonymous-auth=true",
            "--api-audiences=a,b",
            "--audit-log-path=-",
            "--data-dir=CWD/data",
            "--insecure-registry=x:1",
            "--insecure-registry=y:2",
            "--no-node",
            "--pod-max-pids=-1",
            "--service-cidr=10.1.0.0/16",
            "--tls-sni-cert-key=CWD/a.crt,/b.key:*.example,c",
        ];
        assert_eq!(flags, expected.map(|flag| flag.replace("CWD", &cwd)));
        assert_eq!(parse(flags.clone()), flags);
    }

    /// A path flag that is declared as a string would stay relative.
    #[test]
    fn every_path_flag_is_recognized() {
        let command = crate::commands::up::Options::augment_args(clap::Command::new("up"));
        for argument in command.get_arguments() {
            let names = argument.get_value_names().unwrap_or_default();
            if names.iter().any(|name| ["FILE", "DIR", "FOLDER", "PATH"].contains(&name.as_str())) {
                let value = with_absolute_paths(argument, "relative", Path::new("")).expect("path");
                assert!(value.starts_with('/'), "{}", argument.get_id());
            }
        }
    }
}
