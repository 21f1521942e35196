//! Lets every switch take a value, as in Docker: `--rm=true`, `-t=false`.

use clap::error::{ContextKind, ErrorKind};
use clap::{ArgAction, ArgMatches, Command};

/// Parses a command line that `command` has rejected with `error` once more, with values for its switches. Help stays as it is.
pub fn retry_with_boolean_values(
    command: Command,
    arguments: &[String],
    error: clap::Error,
) -> Result<ArgMatches, clap::Error> {
    // Clap takes `-t=false` for a group of letters.
    let has_value = error.kind() == ErrorKind::TooManyValues
        || (error.kind() == ErrorKind::UnknownArgument
            && error.get(ContextKind::InvalidArg).is_some_and(|flag| flag.to_string() == "-="));
    if has_value { with_values(command).try_get_matches_from(arguments) } else { Err(error) }
}

fn with_values(command: Command) -> Command {
    command.mut_subcommands(with_values).mut_args(|flag| {
        if !matches!(flag.get_action(), ArgAction::SetTrue) {
            return flag;
        }
        let flag = flag.action(ArgAction::Set).value_parser(coracle_engine::parse::boolean).required(false);
        flag.num_args(0..=1).require_equals(true).default_value("false").default_missing_value("true")
    })
}
