//! The error for a command that does not exist, with the command that the user probably wants.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error};

/// Commands of similar tools, and what does the same here.
const OF_OTHER_TOOLS: &[(&[&str], &str)] = &[
    (
        &["down", "halt", "shutdown", "destroy"],
        "`coracle cluster stop NAME` stops a named cluster, and `coracle reset` removes a cluster with its data",
    ),
    (&["install"], "`coracle service install` starts the cluster at every boot"),
    (&["uninstall"], "`coracle service uninstall` removes the service, and `coracle reset` removes the cluster"),
    (&["server"], "`coracle up` runs a cluster, and `coracle init` runs a cluster that other machines can join"),
    (&["agent"], "`coracle join` makes this machine a node of a cluster"),
    (&["list", "ls"], "`coracle cluster ls` lists clusters, and `coracle ps` lists containers"),
];

/// Improves the tips of `error` if it is about an unknown command. `words` follow the program's name.
pub fn explain(mut error: Error, root: &Command, words: &[String]) -> Error {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }

    let similar = error.remove(ContextKind::SuggestedSubcommand);
    if let Some(tip) = tip(root, words) {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    } else if let Some(ContextValue::Strings(mut names)) = similar {
        // Clap also suggests hidden commands.
        let parent = words.iter().fold(root, |parent, word| parent.find_subcommand(word).unwrap_or(parent));
        names.retain(|name| !parent.find_subcommand(name).is_some_and(Command::is_hide_set));
        if !names.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
        }
    }
    error
}

fn tip(root: &Command, words: &[String]) -> Option<String> {
    let name = words.first().filter(|name| root.find_subcommand(name).is_none())?;
    if let Some((_, tip)) = OF_OTHER_TOOLS.iter().find(|(names, _)| names.contains(&name.as_str())) {
        return Some((*tip).to_owned());
    }

    coracle_kubectl::command().find_subcommand(name)?;
    Some(format!("`{name}` is a command of kubectl: run `coracle kubectl {}`", words.join(" ")))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn tips_name_the_right_command_and_no_hidden_one() {
        let mut root = crate::Arguments::command();
        for (line, expected) in [
            ("coracle down", "`coracle cluster stop NAME`"),
            ("coracle get pods -A", "`coracle kubectl get pods -A`"),
            ("coracle statsu", "'status'"),
            ("coracle token craete", "'create'"),
            ("coracle demo-we", "unrecognized subcommand"),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let error = root.try_get_matches_from_mut(&words).expect_err("an unknown command");
            let text = explain(error, &root, &words[1..]).to_string();
            assert!(text.contains(expected) && !text.contains("demo-web"), "{text}");
        }
    }
}
