//! The top-level help, which lists the commands by task.

use std::fmt::Write as _;

use clap::Command;
use clap::builder::StyledStr;

/// Each task with its commands, everyday ones first.
pub const GROUPS: &[(&str, &[&str])] = &[
    (
        "Run a cluster",
        &["up", "cluster", "kubectl", "status", "doctor", "service", "config", "kubeconfig", "upgrade", "reset"],
    ),
    ("Find out what is going on", &["why", "dashboard", "history", "undo", "what-if", "net"]),
    (
        "Build and move images",
        &["build", "images", "pull", "push", "tag", "rmi", "load", "save", "login", "logout", "image", "builder"],
    ),
    ("Add nodes", &["init", "join", "token", "certs", "node"]),
    ("Back up and move data", &["backup", "restore", "unretain", "recover", "move-to-etcd"]),
    (
        "Run containers without a cluster",
        &[
            "run",
            "compose",
            "ps",
            "logs",
            "exec",
            "stop",
            "rm",
            "create",
            "start",
            "restart",
            "kill",
            "pause",
            "unpause",
            "wait",
            "attach",
            "inspect",
            "port",
            "stats",
            "top",
            "cp",
            "diff",
            "commit",
            "export",
            "import",
            "rename",
            "update",
            "events",
            "info",
            "network",
            "volume",
            "container",
            "system",
        ],
    ),
    (
        "Run one component",
        &[
            "apiserver",
            "controller-manager",
            "cloud-controller-manager",
            "scheduler",
            "kubelet",
            "runtime",
            "proxy",
            "dns",
        ],
    ),
    ("Other", &["envtest", "bench", "version", "completion", "man-pages"]),
];

/// The commands that `-h` shows, which fit on one screen.
const COMMON: &[&str] = &[
    "up", "cluster", "kubectl", "status", "upgrade", "reset", "why", "build", "images", "init", "join", "backup",
    "restore", "run", "compose", "ps",
];

const FOOTER: &str = "`coracle help COMMAND` describes a command and its flags.";

/// Replaces the one list of subcommands in the help of `root` by one for each task. `words` follow the program's name:
/// with `-h` or without any, the lists have only the common commands.
pub fn group_by_task(root: Command, words: &[String]) -> Command {
    let is_short = words.first().is_none_or(|word| word == "-h");
    let mut lists = StyledStr::new();
    for (task, names) in GROUPS {
        let names: Vec<&str> = names.iter().copied().filter(|name| !is_short || COMMON.contains(name)).collect();
        if names.is_empty() {
            continue;
        }

        let commands =
            names.iter().filter_map(|name| Some(Command::new(*name).about(summary(root.find_subcommand(name)?))));
        // Clap has one heading for all subcommands, so each task is rendered as a command of its own.
        let mut group = Command::new("coracle")
            .max_term_width(crate::HELP_WIDTH_MAX)
            .disable_help_flag(true)
            .disable_help_subcommand(true)
            .subcommand_help_heading(*task)
            .help_template("{all-args}")
            .subcommands(commands);
        // Writing to a string cannot fail.
        let _ = writeln!(lists, "{}", group.render_help().ansi());
    }
    let style = *root.get_styles().get_header();
    let _ = write!(lists, "{style}Options:{style:#}");
    let more = if is_short { "These are the common commands. `coracle --help` shows all of them.\n" } else { "" };
    root.after_help(lists).help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}{{after-help}}\n{{options}}\n\n{more}{FOOTER}"
    ))
}

/// Returns the first sentence of a command's description.
pub fn summary(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    about.split(". ").next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let root = crate::Arguments::command();
        let mut commands: Vec<_> =
            root.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(commands, grouped, "put each command into one of GROUPS");
    }

    #[test]
    fn only_the_top_level_is_grouped() {
        let help = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let matches = group_by_task(crate::Arguments::command(), &words[1..]).try_get_matches_from(&words);
            matches.expect_err("help").to_string()
        };
        for line in ["coracle", "coracle -h", "coracle --help", "coracle help"] {
            let text = help(line);
            assert!(text.contains("<COMMAND>\n\nRun a cluster:\n  up "), "{text}");
            assert!(text.contains("\n\nOptions:\n  -h, --help") && !text.contains("Commands:"), "{text}");

            let shows_all = line.ends_with("help");
            assert_eq!(text.contains("\n  envtest "), shows_all, "{text}");
            assert!(shows_all || text.lines().count() < 45, "{text}");
        }
        let text = help("coracle token --help");
        assert!(text.contains("Commands:\n  create") && !text.contains("Run a cluster"), "{text}");
    }
}
