//! `-h` of the commands that start a node, which shows their everyday flags on one screen. `--help` shows all.

use clap::{Arg, Command};

use crate::config::keys::key_of;

/// A flag, the name of its value if it has one, and one line about it.
type Flag = (&'static str, &'static str, &'static str);

const COMMON: &[Flag] = &[
    ("data-dir", "DIR", "Where the cluster's data is kept"),
    ("node-name", "NAME", "Name of this node"),
    ("config", "FILE", "File with a key for each flag"),
    ("dry-run", "", "Checks and prints the settings"),
    ("log", "FILTER", "Log level: warn, info or debug"),
];
const UP: &[Flag] = &[
    ("demo", "", "Also deploys a small web application"),
    ("nodes", "COUNT", "Runs several nodes on this machine"),
    ("no-node", "", "Runs only the control plane"),
    ("disable", "PARTS", "Turns off built-in parts, such as ingress"),
    ("listen", "IP:PORT", "Address of the API server"),
    ("kubeconfig", "FILE", "File that gets the cluster's context"),
    ("from", "BACKUP", "Creates the cluster from a backup"),
];
const NAMED: &[Flag] = &[
    ("name", "NAME", "Name of the cluster, for `coracle cluster`"),
    ("detach", "", "Returns when the cluster is Ready"),
    ("publish", "HOST:PORT", "Maps a port of the host, such as 8080:80"),
];
const INIT: &[Flag] = &[
    ("pod-network-cidr", "CIDR", "IP range of the pods of all nodes"),
    ("network", "BACKEND", "How pods' packets travel between nodes"),
    ("stacked-etcd", "", "Runs etcd, for further control planes"),
    ("upload-certs", "", "Prints how control planes join"),
    ("virtual-ip", "IP", "One address for all control planes"),
    ("foreground", "", "Does not install the service"),
];
const JOIN: &[Flag] = &[
    ("token", "TOKEN", "The token that `init` printed"),
    ("discovery-token-ca-cert-hash", "HASH", "The hash that `init` printed"),
    ("control-plane", "", "Joins as a control plane"),
    ("node-ip", "IP", "Address of this node"),
    ("foreground", "", "Does not install the service"),
];

/// Shortens the help of those commands if `arguments` ask for it.
pub fn apply(root: Command, arguments: &[String]) -> Command {
    if arguments.iter().all(|argument| argument != "-h") {
        return root;
    }
    root.mut_subcommand("up", |up| shorten(up, &[NAMED, UP].concat()))
        .mut_subcommand("init", |init| shorten(init, INIT))
        .mut_subcommand("join", |join| shorten(join, JOIN))
        .mut_subcommand("service", |service| service.mut_subcommand("install", |install| shorten(install, UP)))
}

fn shorten(command: Command, own: &[Flag]) -> Command {
    let shorten = |argument: Arg| {
        let found = own.iter().chain(COMMON).enumerate().find(|(_, (key, ..))| *key == key_of(&argument));
        let Some((index, &(_, value, help))) = found else { return argument.hide_short_help(true) };
        let argument = argument.help(help).help_heading(None).display_order(index).visible_alias(None);
        match value {
            "" => argument,
            _ => argument.value_name(value).hide_default_value(true).hide_possible_values(true),
        }
    };
    command.mut_args(shorten).after_help("These are the everyday flags. `--help` shows all of them.")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    fn help(line: &str) -> String {
        let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let root = apply(crate::Arguments::command().term_width(100), &arguments);
        root.try_get_matches_from(&arguments).expect_err("help").to_string()
    }

    #[test]
    fn short_help_fits_one_screen_and_long_help_has_all() {
        for (command, own) in [("up", UP), ("init", INIT), ("join", JOIN), ("service install", UP)] {
            let text = help(&format!("coracle {command} -h"));
            assert!(text.lines().count() <= 24, "{text}");
            assert!(own.iter().chain(COMMON).all(|(_, _, help)| text.contains(help)), "{text}");
            assert!(help(&format!("coracle {command} --help")).contains("--max-pods"));
        }
    }
}
