//! `coracle kubectl`: kubectl, with the same flags and messages.
//!
//! `line` parses a command line, and `verbs` runs it. Every verb finds its objects through `selection`, prints them through
//! `output` and changes them through `write`. Those that talk to a container do so through `stream`.

/// Takes the place of the standard macro, which panics if the output cannot be written.
macro_rules! print {
    ($($text:tt)*) => {
        $crate::errors::print_or_exit(format_args!($($text)*))
    };
}

/// Like `print`.
macro_rules! println {
    () => {
        print!("\n")
    };
    ($($text:tt)*) => {
        print!("{}\n", format_args!($($text)*))
    };
}

/// Like the standard macro, but ignores an output that cannot be written.
macro_rules! eprint {
    ($($text:tt)*) => {
        drop(std::io::Write::write_fmt(&mut std::io::stderr(), format_args!($($text)*)))
    };
}

/// Like `eprint`.
macro_rules! eprintln {
    ($($text:tt)*) => {
        coracle_tasks::complain!($($text)*)
    };
}

mod apply;
mod arguments;
mod attach;
mod auth;
mod autoscale;
mod certificate;
mod completion;
mod config;
mod connection;
mod copy;
mod create;
mod debug;
mod delete;
mod describe;
mod diff;
mod discovery;
mod drain;
mod dump;
mod edit;
mod errors;
mod events;
mod examples;
mod exec;
mod explain;
mod expose;
mod fields;
mod get;
mod info;
#[doc(hidden)]
pub mod internals;
mod kuberc;
mod kustomize;
mod label;
mod line;
mod listing;
mod logs;
pub mod manifest;
mod output;
mod patch;
mod plugins;
mod pod;
mod port_forward;
mod proxy;
mod raw;
mod replace;
mod rollout;
mod run;
mod scale;
mod selection;
mod session;
mod set;
mod stream;
mod taint;
mod target;
mod top;
mod verbs;
mod wait;
mod warnings;
mod write;

pub use arguments::{Selected, select};
pub use connection::{Connection, Flags};
pub use coracle_api_meta::yaml::to_yaml;
pub use discovery::{Discovery, Resource};
pub use drain::{Losses, Remaining, drain_round};
pub use errors::{ServerError, kubectl_error};
pub use line::{command, main, parse};
pub use pod::selector;
pub use port_forward::forward_ports;
pub use stream::{start_command, upgrade};
pub use verbs::{Arguments, explain_stopped, run};
pub use warnings::with_warnings;
