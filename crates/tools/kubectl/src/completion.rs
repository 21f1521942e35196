//! Completion in shells. Their scripts call `kubectl __complete WORDS...`, which answers in cobra's protocol, so the
//! scripts of stock kubectl work too.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Arg, Command, ValueEnum};
use coracle_api_meta::ObjectExt as _;

use crate::line::{Line, flag};
use crate::listing::Listing;
use crate::session::Session;

/// The shell hangs meanwhile.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(5);

const BASH: &str = r#"__start_kubectl() {
  local typed=${COMP_LINE:0:COMP_POINT} words candidate
  read -ra words <<<"$typed"
  if [[ $typed = *' ' ]]; then words+=(''); fi
  COMPREPLY=()
  while read -r candidate; do
    case $candidate in
      :4) compopt +o default 2>/dev/null ;;
      :*) ;;
      *) COMPREPLY+=("$(printf %q "${candidate%%$'\t'*}")") ;;
    esac
  done < <(kubectl __complete "${words[@]:1}" 2>/dev/null)
}
complete -o default -F __start_kubectl kubectl"#;
const ZSH: &str = r#"#compdef kubectl
_kubectl() {
  local -a lines=("${(@f)$(kubectl __complete "${(@)words[2,CURRENT]}" 2>/dev/null)}")
  compset -P '--*='
  if [[ $lines[-1] = :4 ]]; then compadd -- "${(@)lines[1,-2]}"; else _files; fi
}
compdef _kubectl kubectl
if [[ $funcstack[1] = _kubectl ]]; then _kubectl; fi"#;
const FISH: &str = r#"function __kubectl_candidates
    set -l current (commandline -ct)
    set -l lines (kubectl __complete (commandline -opc)[2..] "$current" 2>/dev/null)
    if test "$lines[-1]" = :4
        string match -v ':*' -- $lines
    else
        __fish_complete_path "$current"
    end
end
complete -c kubectl -f -a '(__kubectl_candidates)'"#;

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Shell {
    Bash,
    Zsh,
    Fish,
}

impl Shell {
    pub fn script(self) -> &'static str {
        match self {
            Self::Bash => BASH,
            Self::Zsh => ZSH,
            Self::Fish => FISH,
        }
    }
}

/// What may stand at the cursor.
enum Expected<'a> {
    Files,
    Words(Vec<String>),
    Types,
    /// The objects of a type, each after a prefix.
    Names(&'a str, &'a str),
    /// The `contexts`, `clusters` or `users` of the kubeconfig.
    Entries(&'a str),
}

/// Prints the candidates for the last word, and then whether file names are candidates too.
pub async fn complete(typed: &[String]) -> ExitCode {
    let Some((last, before)) = typed.split_last() else { return ExitCode::FAILURE };
    let mut root = crate::command();
    root.build();
    let path = Line::split(&root, before).path;
    let verb = path.iter().fold(&root, |command, name| command.find_subcommand(name).unwrap_or(command));
    let find = |word: &str| flag(verb, word).or(flag(&root, word));

    let pending = before.last().and_then(|word| find(word)).filter(|(_, needs_value)| *needs_value);
    let line = Line::split(&crate::command(), &before[..before.len() - usize::from(pending.is_some())]);
    let (expected, start) = match (pending, find(last).zip(last.split_once('='))) {
        (Some((arg, _)), _) => (value_of(arg), last.as_str()),
        (_, Some(((arg, _), (_, start)))) => (value_of(arg), start),
        _ if last.starts_with('-') => {
            let longs = verb
                .get_arguments()
                .chain(root.get_arguments().filter(|arg| !arg.is_global_set()))
                .filter_map(Arg::get_long);
            (Expected::Words(longs.map(|long| format!("--{long}")).collect()), last.as_str())
        }
        _ => (argument_of(verb, &line.own, last), last.as_str()),
    };

    let directive = if matches!(expected, Expected::Files) { 0 } else { 4 };
    // A failure leaves the user without candidates, and a message would garble the prompt.
    if let Ok(Ok(words)) = tokio::time::timeout(LOOKUP_TIME_MAX, candidates(&line.globals, expected)).await {
        words
            .iter()
            .filter(|word| word.starts_with(start) && !word.contains(char::is_control))
            .for_each(|word| println!("{word}"));
    }
    println!(":{directive}");
    ExitCode::SUCCESS
}

fn value_of(arg: &Arg) -> Expected<'_> {
    let values: Vec<String> = arg
        .get_possible_values()
        .iter()
        .filter(|value| !value.is_hide_set())
        .map(|value| value.get_name().to_owned())
        .collect();
    match arg.get_long().unwrap_or_default() {
        _ if !values.is_empty() => Expected::Words(values),
        "namespace" => Expected::Names("namespaces", ""),
        "output" => Expected::Words(crate::output::FORMATS.split(',').map(str::to_owned).collect()),
        kind @ ("context" | "cluster" | "user") => Expected::Entries(kind),
        _ => Expected::Files,
    }
}

fn argument_of<'a>(verb: &'a Command, own: &'a [String], last: &'a str) -> Expected<'a> {
    let is_value = |index: usize| index > 0 && flag(verb, &own[index - 1]).is_some_and(|(_, needs_value)| needs_value);
    let first = own.iter().enumerate().find(|(index, word)| !word.starts_with('-') && !is_value(*index));
    let Some(positional) = verb.get_positionals().next() else {
        return Expected::Words(verb.get_subcommands().map(ToString::to_string).collect());
    };

    match (positional.get_id().as_str(), last.split_once('/'), first) {
        ("what" | "pod", Some((kind, _)), _) => Expected::Names(kind, &last[..=kind.len()]),
        ("what", None, Some((_, kind))) => Expected::Names(kind, ""),
        ("what", None, None) => Expected::Types,
        (kind @ ("pod" | "nodes"), ..) => Expected::Names(kind, ""),
        _ => match verb.get_name().split_once('-') {
            Some((_, kind @ ("context" | "cluster" | "user"))) => Expected::Entries(kind),
            _ => value_of(positional),
        },
    }
}

async fn candidates(globals: &[String], expected: Expected<'_>) -> Result<Vec<String>> {
    let line = Line { globals: globals.to_vec(), path: vec!["options".to_owned()], own: Vec::new() };
    let arguments = line.parse(crate::command())?;
    let session = Session::new(&arguments.connection, &arguments.overrides);
    Ok(match expected {
        Expected::Files => Vec::new(),
        Expected::Words(words) => words,
        Expected::Types => {
            session.discovery().await?.preferred().iter().map(|it| it.gvr.group_resource().to_string()).collect()
        }
        Expected::Names(kind, prefix) => {
            let api = session.discovery().await?.find(kind)?.api(&session.client, &session.namespace);
            Listing::default().objects(&api).await?.iter().map(|object| format!("{prefix}{}", object.name())).collect()
        }
        Expected::Entries(kind) => {
            let mut config = coracle_client::Kubeconfig::load_all(&arguments.connection.kubeconfig_paths())?;
            crate::config::entries(&mut config, kind).iter().map(|entry| entry.name.clone()).collect()
        }
    })
}
