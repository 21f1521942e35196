//! The command line of `coracle`: flags, configuration files, settings and subcommands.
//!
//! The runtime executes the same binary as a pod's shim and as a container's first process. Those modes are dispatched first,
//! so that they skip the initialization that only the server needs.

#[macro_use(complain, say)]
extern crate coracle_tasks;

mod arguments;
mod commands;
mod config;
mod dispatch;
mod failed_start;
mod first_process;
mod flags;
mod help;
mod log;
#[cfg(test)]
mod manual;
mod process_list;
#[cfg(test)]
mod reference;
mod settings;
mod short_help;
mod signals;
mod wrong_command;

use std::process::ExitCode;

use crate::arguments::{Arguments, Command, HELP_WIDTH_MAX, parse, prepare_flags, report_usage_error};
use crate::commands::{components, detached, node, service};
#[doc(hidden)]
pub use crate::config::internals;

/// Does what the process's name and arguments ask for, and returns its exit code. Call it before any thread is started.
/// `commit` is the one that the binary was built from.
pub fn main(commit: &str) -> ExitCode {
    coracle_tasks::report_lack_of_threads();
    coracle_tasks::supervise();
    coracle_host::process::restore_sigchld();
    let mut arguments: Vec<String> =
        std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect();
    if let Some(words) = kubectl_words(&arguments) {
        coracle_host::sigpipe::exit_when_output_is_closed();
        return coracle_kubectl::main(words);
    }
    if let Some(code) = coracle_runtime::run_internal_command(&arguments) {
        return ExitCode::from(u8::try_from(code & 0xff).unwrap_or(1));
    }
    if arguments.len() == 1 && std::env::var_os("CNI_COMMAND").is_some() {
        return coracle_supervisor::cni_plugin_main();
    }
    if arguments.get(1).is_some_and(|command| command == coracle_backup::THAW_COMMAND) {
        return coracle_backup::thaw_main(arguments.get(2));
    }
    if let Some(code) =
        coracle_rootless::run_internal_command(&arguments).or_else(|| coracle_upgrade::guard::main(&arguments))
    {
        return code;
    }
    process_list::hide_secrets(&arguments);
    if let Some(code) = first_process::main(&arguments) {
        return code;
    }
    coracle_http_client::set_host_dialer(coracle_rootless::dial_from_host);
    coracle_image::mirrors::set_config_reader(config::registries::read);
    if let Some(code) = coracle_engine_cli::main(&arguments) {
        return code;
    }
    if let Some(code) = detached::main(&arguments).or_else(|| coracle_kubelet::StandIn::main(&arguments)) {
        return code;
    }
    if let Some(command) = arguments.first().and_then(|program| components::command_of_program(program)) {
        // Installers read this line.
        if arguments[1..] == ["--version"] {
            say!("Kubernetes {}", coracle_instance::KUBERNETES_VERSION);
            return ExitCode::SUCCESS;
        }
        arguments.splice(..1, ["coracle", command].map(str::to_owned));
    }
    run_command(&arguments, commit)
}

/// Parses the flags and the configuration files of a subcommand, and runs it.
fn run_command(given: &[String], commit: &str) -> ExitCode {
    let words = match node::enter_if_local_node(given.to_vec()).and_then(prepare_flags) {
        Ok(words) => words,
        Err(error) => {
            complain!("coracle: {error}");
            failed_start::record(given, &error);
            return ExitCode::from(2);
        }
    };
    let (arguments, matches) = match parse(&words) {
        Ok(parsed) => parsed,
        Err(error) => {
            // A user sees a mistake at once, but a service repeats it unseen.
            if service::is_supervised() {
                failed_start::record(&words, error.to_string().lines().next().unwrap_or_default());
            }
            return report_usage_error(&words, &error);
        }
    };
    // SIGPIPE is ignored by default, so a closed connection is an error.
    if ends_with_its_output(&arguments.command) {
        coracle_host::sigpipe::exit_when_output_is_closed();
    }
    // These take kubectl's arguments and give its messages, which have no program name.
    let speaks_as_kubectl = matches!(arguments.command, Command::Insight(_));
    match dispatch::run(arguments, &matches, commit).map_err(service::explain_lock_error) {
        Ok(code) => code,
        Err(error) => {
            let is_kubectl_error = speaks_as_kubectl || error.is::<coracle_kubectl::ServerError>();
            complain!("{}{error:#}", if is_kubectl_error { "" } else { "coracle: " });
            failed_start::record(&words, &format!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Returns whether a command exits quietly when its output is piped into a program such as `head`.
fn ends_with_its_output(command: &Command) -> bool {
    matches!(
        command,
        Command::Images(_) | Command::Insight(_) | Command::History(_) | Command::Bench(_) | Command::About(_)
    )
}

/// Returns the words after `coracle kubectl`, or after the program's name if that is `kubectl`.
fn kubectl_words(arguments: &[String]) -> Option<&[String]> {
    match arguments {
        [program, words @ ..] if program.rsplit('/').next() == Some("kubectl") => Some(words),
        [_, command, words @ ..] if command == "kubectl" => Some(words),
        _ => None,
    }
}
