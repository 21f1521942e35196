//! Checks that every `coracle` command line in the manual parses.

use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ErrorKind};
use clap::{Command, CommandFactory as _};

/// The generated reference has usage lines.
const UNCHECKED: [&str; 1] = ["commands"];

/// Internal processes, which the manual names as `ps` shows them.
const PROCESSES: [&str; 2] = ["rootless-keeper", "host-shutdown"];

/// A line of a code block, or a code span in the text.
struct Code {
    text: String,
    /// A sentence may name a command or a flag without the arguments that it needs.
    may_be_partial: bool,
}

#[test]
fn every_command_line_parses() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut command = crate::Arguments::command();
    let mut found = Vec::new();
    for page in ["README.md", "SECURITY.md", "docs"].iter().flat_map(|name| pages(&root.join(name))) {
        let text = std::fs::read_to_string(&page).expect("read a page");
        let name = page.strip_prefix(&root).expect("below the root").display();
        found.extend(errors(&mut command, &text).iter().map(|error| format!("{name}: {error}")));
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn the_chinese_readme_has_the_commands_of_the_english_one() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let [english, chinese] = ["README.md", "README.zh-CN.md"].map(|name| {
        let page = std::fs::read_to_string(root.join(name)).expect("read a page");
        // A translation may change the order within a sentence, and the comments of a block.
        let spans = code_of(&page).into_iter().filter(|code| code.may_be_partial).map(|code| code.text);
        let lines = page.split("```").skip(1).step_by(2).flat_map(str::lines);
        let commands = lines.map(|line| line.split(" # ").next().unwrap_or(line).trim().to_owned());
        (std::collections::BTreeSet::from_iter(spans), Vec::from_iter(commands))
    });
    assert_eq!(english, chinese);
}

#[test]
fn finds_wrong_command_lines() {
    let mut command = crate::Arguments::command();
    for (page, count) in [
        ("Run `coracle token`, `coracle up --nodes COUNT` or `coracle up --name`.", 0),
        ("```console\n$ coracle ps | grep --color a # all\ncoracle is ready\n```", 0),
        ("Run `sudo coracle\ndown`.", 1),
        ("```sh\nA=b coracle up \\\n  --no-such-flag\ncoracle token\n```", 2),
        ("```console\n$ true && coracle up --nodes many\n$ coracle kubectl get --no-such-flag\n```", 2),
    ] {
        assert_eq!(errors(&mut command, page).len(), count, "{page}");
    }
}

fn errors(command: &mut Command, page: &str) -> Vec<String> {
    let mut found = Vec::new();
    for code in code_of(page) {
        for mut words in shell_commands(&code.text) {
            let is_prefix = |word: &&String| *word == "sudo" || word.starts_with('-') || word.contains('=');
            words.drain(..words.iter().take_while(is_prefix).count());

            let error = match words.as_slice() {
                [program, verb, rest @ ..] if program == "coracle" && verb == "kubectl" => {
                    coracle_kubectl::parse(rest).err()
                }
                [program, verb, ..] if program == "coracle" && !PROCESSES.contains(&verb.as_str()) => {
                    parse(command, words.clone())
                }
                _ => None,
            };
            if let Some(error) = error.filter(|error| !is_expected(error, code.may_be_partial)) {
                found.push(format!("{}: {}", words.join(" "), error.to_string().lines().next().unwrap_or_default()));
            }
        }
    }
    found
}

fn parse(command: &mut Command, mut words: Vec<String>) -> Option<clap::Error> {
    if words[1] == "join" && words.iter().any(|word| word == "--control-plane") {
        crate::commands::join_control_plane::COMMAND.clone_into(&mut words[1]);
        words.retain(|word| word != "--control-plane");
    }
    // The error for a secret hides its value, so a placeholder would not be recognized.
    for (flag, valid) in [("--token", "abcdef.0123456789abcdef".to_owned()), ("--certificate-key", "0".repeat(64))] {
        if let Some(value) = words.iter_mut().skip_while(|word| *word != flag).nth(1) {
            *value = valid;
        }
    }
    // A translation also fails if it needs a configuration file, which an example only names.
    if let Some(Ok(translated)) = crate::components::translate(&words[1], &words[2..]) {
        words.splice(2.., translated.arguments);
    }
    command.try_get_matches_from_mut(words).err()
}

/// Returns whether an error is only help, or is about a placeholder or an omitted argument.
fn is_expected(error: &clap::Error, may_be_partial: bool) -> bool {
    let kinds = [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand];
    let word = kinds.into_iter().find_map(|kind| error.get(kind)).map(ToString::to_string).unwrap_or_default();
    let has_capitals = word.as_bytes().windows(2).any(|pair| pair.iter().all(u8::is_ascii_uppercase));
    let is_placeholder = has_capitals || word == "N" || word.contains(['$', '…']) || word.contains("...");

    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => may_be_partial,
        ErrorKind::InvalidValue if word.is_empty() => may_be_partial,
        ErrorKind::InvalidValue | ErrorKind::ValueValidation | ErrorKind::InvalidSubcommand => is_placeholder,
        ErrorKind::UnknownArgument => is_placeholder && !word.starts_with('-'),
        _ => false,
    }
}

fn code_of(page: &str) -> Vec<Code> {
    let mut found = Vec::new();
    for prose in page.split("```").step_by(2) {
        let spans = prose.split('`').skip(1).step_by(2);
        found.extend(spans.map(|span| Code { text: span.replace("\\|", "|"), may_be_partial: true }));
    }

    for block in page.split("```").skip(1).step_by(2) {
        let block = block.replace("\\\n", " ");
        let mut lines = block.lines().map(str::trim);
        let prefix = match lines.next() {
            Some("sh" | "bash") => "",
            Some("yaml") => "- run: ",
            _ => "$ ",
        };
        let commands = lines.filter_map(|line| line.strip_prefix(prefix));
        found.extend(commands.map(|text| Code { text: text.to_owned(), may_be_partial: false }));
    }
    found
}

/// Splits a line into simple commands, and those into words. It expands nothing.
fn shell_commands(line: &str) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    for c in line.replace(" 2>", " >").chars() {
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (None, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, '#') if word.is_none() => break,
            (None, ' ' | '\n') => words.extend(word.take()),
            (None, '|' | '&' | ';' | '<' | '>' | '(' | ')') => {
                words.extend(word.take());
                commands.push(std::mem::take(&mut words));
            }
            _ => word.get_or_insert_default().push(c),
        }
    }

    words.extend(word);
    commands.push(words);
    commands
}

fn pages(path: &Path) -> Vec<PathBuf> {
    if UNCHECKED.iter().any(|name| path.ends_with(name)) {
        return Vec::new();
    }
    if path.is_dir() {
        let entries = path.read_dir().expect("list a directory");
        return entries.flat_map(|entry| pages(&entry.expect("an entry").path())).collect();
    }
    let is_checked = path.extension().is_some_and(|it| it == "md");
    Vec::from_iter(is_checked.then(|| path.to_owned()))
}
