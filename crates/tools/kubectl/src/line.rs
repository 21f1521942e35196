//! Reads a command line as Go's cobra does: flags stand anywhere, may be repeated, and a boolean one may have a value.

use std::process::ExitCode;

use clap::builder::BoolishValueParser;
use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgAction, Args as _, Command, FromArgMatches as _};

use crate::verbs::Arguments;
use crate::{completion, examples, plugins};

/// Returns the definitions of all verbs and flags.
#[must_use]
pub fn command() -> Command {
    Arguments::augment_args(Command::new("kubectl")).args_override_self(true).max_term_width(120)
}

/// Runs kubectl with the words after its name, and returns its exit code.
#[must_use]
pub fn main(words: &[String]) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return crate::errors::report(&error.into()),
    };
    if let Some((_, typed)) = words.split_first().filter(|(first, _)| first.starts_with("__complete")) {
        return runtime.block_on(completion::complete(typed));
    }

    let command = command();
    let mut line = Line::split(&command, words);
    if line.path.is_empty() || line.path == ["create"] {
        // It returns only if there is no such plugin, or it cannot be started.
        if let Err(error) = plugins::execute(words, line.path.len()) {
            return crate::errors::report(&error);
        }
    }

    if let Err(error) =
        crate::kuberc::Preferences::load().and_then(|preferences| preferences.apply(&command, &mut line))
    {
        return crate::errors::report(&error);
    }

    let code = match line.parse(command) {
        Ok(arguments) => runtime.block_on(crate::run(arguments)),
        Err(error) => line.report(&error),
    };
    runtime.shutdown_background();
    code
}

/// Parses the words after kubectl's name. A request for help is an error too.
pub fn parse(words: &[String]) -> Result<Arguments, clap::Error> {
    let command = command();
    Line::split(&command, words).parse(command)
}

/// The words of a command line, by what they belong to.
#[derive(Debug, Default)]
pub struct Line {
    /// The flags that all verbs have.
    pub globals: Vec<String>,
    /// The verb and its subcommands.
    pub path: Vec<String>,
    /// The verb's own flags and arguments.
    pub own: Vec<String>,
}

impl Line {
    pub fn split(root: &Command, words: &[String]) -> Self {
        let mut line = Self::default();
        let (verb, rest) = line.take_path(root, words);

        let mut words = rest.into_iter().peekable();
        while let Some(mut word) = words.next_if(|word| word != "--") {
            let own = flag(verb, &word);
            let global = flag(root, &word).filter(|_| own.is_none());
            let needs_value = own.or(global).is_some_and(|(_, needs_value)| needs_value);
            if let Some(value) = words.next_if(|next| is_detached_value(verb, &word, next)) {
                word = format!("{word}={value}");
            }
            let list = if global.is_some() { &mut line.globals } else { &mut line.own };
            list.push(word);
            list.extend(words.next_if(|_| needs_value));
        }
        line.own.extend(words);
        line
    }

    /// Finds the verb among the words, and returns it with the other words.
    fn take_path<'a>(&mut self, root: &'a Command, words: &[String]) -> (&'a Command, Vec<String>) {
        let mut verb = root;
        let mut rest = Vec::new();
        let mut words = words.iter().cloned().peekable();
        while verb.has_subcommands()
            && let Some(word) = words.next_if(|word| word != "--")
        {
            if let Some(subcommand) = verb.find_subcommand(&word) {
                self.path.push(subcommand.get_name().to_owned());
                verb = subcommand;
                continue;
            }

            let is_flag = word.starts_with('-');
            let needs_value = flag(verb, &word).or(flag(root, &word)).map(|(_, needs_value)| needs_value);
            // What a flag of a subcommand takes is not known yet.
            let is_value = |next: &String| !next.starts_with('-') && verb.find_subcommand(next).is_none();
            rest.push(word);
            if !is_flag {
                break;
            }
            rest.extend(words.next_if(|next| needs_value.unwrap_or_else(|| is_value(next))));
        }
        rest.extend(words);
        (verb, rest)
    }

    pub fn parse(&self, command: Command) -> Result<Arguments, clap::Error> {
        let words = || {
            ["kubectl"]
                .into_iter()
                .chain([&self.globals, &self.path, &self.own].into_iter().flatten().map(String::as_str))
        };
        let matches = with_go_flags(command, &self.path).try_get_matches_from(words()).map_err(|error| {
            // Help is easier to read without the optional values.
            let plain = || {
                examples::add(self::command(), &self.path)
                    .try_get_matches_from(words())
                    .err()
                    .filter(|plain| plain.kind() == error.kind())
            };
            let is_help =
                matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand);
            is_help.then(plain).flatten().unwrap_or(error)
        })?;
        Arguments::from_arg_matches(&matches)
    }

    fn report(&self, error: &clap::Error) -> ExitCode {
        let verb = format!("kubectl {}", self.path.join(" "));
        let verb = verb.trim_end();
        let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
        let argument = context(ContextKind::InvalidArg);

        let message = match (error.kind(), argument.strip_prefix('-')) {
            (ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand, _) => {
                print!("{error}");
                return ExitCode::SUCCESS;
            }
            (ErrorKind::UnknownArgument, Some(rest)) if rest.starts_with('-') => {
                format!("error: unknown flag: {argument}\nSee '{verb} --help' for usage.\n")
            }
            (ErrorKind::UnknownArgument, Some(letter)) => {
                format!("error: unknown shorthand flag: '{letter}' in {argument}\nSee '{verb} --help' for usage.\n")
            }
            (ErrorKind::InvalidSubcommand, _) => {
                format!("error: unknown command {:?} for {verb:?}\n", context(ContextKind::InvalidSubcommand))
            }
            _ => error.to_string(),
        };
        eprint!("{message}");
        // For `diff`, 1 means that there are differences.
        ExitCode::from(if self.path == ["diff"] { 2 } else { 1 })
    }
}

/// Returns the flag of `command` that `word` names, and whether the next word is its value.
pub fn flag<'a>(command: &'a Command, word: &str) -> Option<(&'a Arg, bool)> {
    let needs_value = |arg: &Arg| arg.get_action().takes_values() && !arg.is_require_equals_set();
    if let Some(long) = word.strip_prefix("--") {
        let name = long.split('=').next()?;
        let arg = command.get_arguments().find(|arg| arg.get_long() == Some(name))?;
        return Some((arg, needs_value(arg) && name == long));
    }

    let mut letters = word.strip_prefix('-')?.chars();
    loop {
        let letter = letters.next()?;
        let arg = command.get_arguments().find(|arg| arg.get_short() == Some(letter))?;
        let rest = letters.as_str();
        if needs_value(arg) || rest.is_empty() || rest.starts_with('=') {
            return Some((arg, needs_value(arg) && rest.is_empty()));
        }
    }
}

/// Stock kubectl needs `=` before these values. Scripts that were written for Coracle may have a space.
fn is_detached_value(verb: &Command, flag: &str, next: &str) -> bool {
    let values: &[&str] = match flag {
        "--dry-run" if !matches!(verb.get_name(), "delete" | "scale") => &["none", "client", "server"],
        "--wait" => &["true", "false"],
        "--cascade" => &["background", "foreground", "orphan", "true", "false"],
        "--validate" => &["strict", "warn", "ignore", "true", "false"],
        _ => &[],
    };
    values.contains(&next)
}

fn with_go_flags(command: Command, path: &[String]) -> Command {
    let command = command.mut_args(|arg| match arg.get_action() {
        ArgAction::SetTrue => {
            let arg = if arg.get_default_values().is_empty() { arg.default_value("false") } else { arg };
            let arg = arg.action(ArgAction::Set).value_parser(BoolishValueParser::new());
            arg.num_args(0..=1).require_equals(true).default_missing_value("true")
        }
        _ if arg.is_positional() || arg.is_require_equals_set() => arg,
        _ => arg.allow_hyphen_values(true),
    });
    match path.split_first() {
        Some((name, rest)) => command.mut_subcommand(name, |subcommand| with_go_flags(subcommand, rest)),
        None => command,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(text: &str) -> Line {
        Line::split(&command(), &text.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn flags_stand_anywhere() {
        for (text, expected) in [
            ("-o yaml -n get get pods --as ann", "-n get --as ann|get|-o yaml pods"),
            ("create -s url ns a --dry-run client", "-s url|create namespace|a --dry-run=client"),
            (
                "create rolebinding a --user ann --role r --token=t",
                "--token=t|create rolebinding|a --user ann --role r",
            ),
            ("exec -itc --as a -v6 -- sh -n x", "-v6|exec|-itc --as a -- sh -n x"),
            (
                "delete pod --dry-run client --now=false -o name -o name",
                "|delete|pod --dry-run client --now=false -o name -o name",
            ),
        ] {
            let line = split(text);
            assert_eq!([&line.globals, &line.path, &line.own].map(|words| words.join(" ")).join("|"), expected);
            line.parse(command()).unwrap_or_else(|error| panic!("{text}: {error}"));
        }
    }

    #[test]
    fn definitions_are_consistent() {
        command().debug_assert();
    }
}
