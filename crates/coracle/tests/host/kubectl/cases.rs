//! The command lines that both clients run: those of `cases/`, and those that follow from our flag definitions.
//!
//! In a file, `[VERB]` begins a section, and each other line is one of these:
//!
//! | Line | Meaning |
//! | --- | --- |
//! | `ARGUMENTS` | `kubectl VERB ARGUMENTS`, in a shell |
//! | `$ SCRIPT` | That script |
//! | `OURS <=> STOCK` | Two lines that do the same, because stock kubectl lacks a flag |
//! | `~ LINE` | The wording of the error differs |
//! | `+ ARGUMENTS` | That line, and again with each group of [`SHARED`] |
//! | `@TYPE ARGUMENTS` | The same for the object `a` of that type, and with each of [`SELECTIONS`] |
//! | `! ENTRY` | Stock kubectl has a fault in the repetition with this entry of either list |
//! | `!! ENTRY` | That repetition must not run |
//!
//! The gate runs all of those repetitions. CI runs one for each section, and the sections take turns in which.
//! The gate also fails if a line with `~` or `!` shows no difference.

use clap::{Arg, Command};

/// The list of intended differences.
const MANUAL: &str = include_str!("../../../../../docs/guides/kubectl.md");

/// Each verb gets those flags of a group that it has.
const SHARED: [&str; 5] = [
    "--record=true",
    "--dry-run=client --output=yaml",
    "--dry-run=server",
    "--field-manager=me --save-config --validate=warn --show-managed-fields --output=json",
    "--template={{.kind}} --allow-missing-template-keys=false",
];

/// Most verbs of stock kubectl have their own words for an unknown kind.
const WITH_UNKNOWN_KIND: &str = "--filename TYPE/all/a.json --filename unknown.yaml --filename TYPE/all/b.json";

/// Ways to select, each with the names that stock kubectl gets if it lacks a flag. `KIND` is the type as an argument.
const SELECTIONS: [(&str, &str); 10] = [
    ("TYPE/a TYPE/missing TYPE/b", ""),
    ("KIND --selector tier=front", "TYPE/a"),
    ("KIND --selector tier=none", ""),
    ("KIND --field-selector metadata.name=b", "TYPE/b"),
    ("KIND --all", "TYPE/a TYPE/b"),
    ("KIND --all-namespaces --selector tier=front", "TYPE/a"),
    ("--filename TYPE/all/a.json,TYPE/all/b.json --selector tier=back", "TYPE/b"),
    (WITH_UNKNOWN_KIND, ""),
    ("--filename TYPE --recursive", "TYPE/a TYPE/b"),
    ("--kustomize TYPE/all", "TYPE/a TYPE/b"),
];

pub struct Case {
    pub ours: String,
    pub stock: String,
    pub exemption: Option<Exemption>,
    /// Whether it repeats a line with one of [`SHARED`] or [`SELECTIONS`].
    pub is_repetition: bool,
}

/// What may differ in a case, with the line that says so.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exemption {
    Wording(String),
    Fault(String),
}

#[derive(Default)]
pub struct Section {
    pub verb: String,
    lines: Vec<String>,
    faults: Vec<String>,
    left_out: Vec<String>,
}

pub fn read(file: &str) -> Vec<Section> {
    let text = std::fs::read_to_string(format!("{}/cases/{file}.txt", super::oracle::DIR)).expect("the cases");
    let mut sections: Vec<Section> = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(verb) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            sections.push(Section { verb: verb.to_owned(), ..Section::default() });
            continue;
        }

        let section = sections.last_mut().expect("a section");
        match line.split_once(' ') {
            Some(("!", entry)) => section.faults.push(entry.to_owned()),
            Some(("!!", entry)) => section.left_out.push(entry.to_owned()),
            _ => section.lines.push(line.to_owned()),
        }
    }
    sections
}

pub fn definitions() -> Command {
    let mut command = coracle_kubectl::command();
    command.build();
    command
}

impl Case {
    pub fn is_compared(&self) -> bool {
        !matches!(self.exemption, Some(Exemption::Fault(_)))
    }
}

impl Section {
    /// `stock_has` says whether stock kubectl's verb has a long flag.
    pub fn cases(&self, root: &Command, stock_has: &dyn Fn(&str) -> bool) -> Vec<Case> {
        let verb =
            self.verb.split_whitespace().fold(root, |command, name| command.find_subcommand(name).expect("a verb"));
        let we_have = |flag: &str| verb.get_arguments().any(|arg| arg.get_long() == flag.strip_prefix("--"));
        let both_have = |flag: &str| {
            assert!(
                stock_has(flag) || MANUAL.contains(&format!("`{flag}`")),
                "{} {flag} is not a listed difference",
                self.verb
            );
            stock_has(flag)
        };

        let mut lines = Vec::new();
        for line in &self.lines {
            let (first, rest) = line.split_once(' ').unwrap_or((line, ""));
            let base = match first.strip_prefix('@') {
                Some(kind) => {
                    // Verbs with a positional argument of another name know their type.
                    let argument = if verb.get_positionals().any(|arg| arg.get_id() == "what") { kind } else { "" };
                    for (ours, stock) in SELECTIONS.iter().filter(|(ours, _)| flags(ours).all(we_have)) {
                        let stock = if flags(ours).all(both_have) { ours } else { stock };
                        let line =
                            format!("{ours} {rest} <=> {stock} {rest}").replace("KIND", argument).replace("TYPE", kind);
                        lines.extend((!stock.is_empty()).then_some((line, Some(*ours))));
                    }
                    format!("{kind}/a {rest}")
                }
                None if first == "+" => rest.to_owned(),
                None => {
                    lines.push((line.clone(), None));
                    continue;
                }
            };
            for group in SHARED {
                let applies = |word: &&str| {
                    flags(word)
                        .all(|flag| we_have(flag) && both_have(flag) && (flag != "--output" || we_have("--template")))
                };
                let words: Vec<&str> = group.split(' ').filter(applies).collect();
                lines.extend((!words.is_empty()).then(|| (format!("{base} {}", words.join(" ")), Some(group))));
            }
            lines.push((base, None));
        }

        for entry in self.faults.iter().chain(&self.left_out) {
            assert!(
                lines.iter().any(|(_, of)| *of == Some(entry.as_str())),
                "{} is not repeated with {entry}",
                self.verb
            );
        }
        lines.retain(|(_, of)| !self.left_out.iter().any(|entry| *of == Some(entry.as_str())));
        lines.iter().map(|(line, entry)| self.case(line, *entry)).collect()
    }

    /// `entry` is what the line is repeated with.
    fn case(&self, line: &str, entry: Option<&str>) -> Case {
        let script =
            |text: &str| text.strip_prefix("$ ").map_or_else(|| format!("kubectl {} {text}", self.verb), str::to_owned);
        let text = line.trim_start_matches("~ ");
        let (ours, stock) = text.split_once(" <=> ").unwrap_or((text, text));

        let exemption = match entry {
            Some(entry) if self.faults.iter().any(|fault| fault == entry) => Some(Exemption::Fault(script(ours))),
            Some(WITH_UNKNOWN_KIND) if self.verb != "autoscale" => {
                Some(Exemption::Wording(WITH_UNKNOWN_KIND.to_owned()))
            }
            _ => (text != line).then(|| Exemption::Wording(script(ours))),
        };
        Case { ours: script(ours), stock: script(stock), exemption, is_repetition: entry.is_some() }
    }
}

/// Returns CI's share of a section: one in `step` of the cases that repeat no line, and the one repetition whose turn it is.
pub fn sample(cases: Vec<Case>, step: usize, turn: usize) -> Vec<Case> {
    let (mut repetitions, lines): (Vec<_>, Vec<_>) =
        cases.into_iter().filter(Case::is_compared).partition(|case| case.is_repetition);
    let mut chosen = Vec::from_iter(lines.into_iter().step_by(step));
    chosen.extend(turn.checked_rem(repetitions.len()).map(|index| repetitions.swap_remove(index)));
    chosen
}

fn flags(line: &str) -> impl Iterator<Item = &str> {
    line.split([' ', '=', ';']).filter(|word| word.starts_with('-'))
}

fn is_named(arg: &Arg, word: &str) -> bool {
    match word.strip_prefix("--") {
        Some(long) => arg.get_long() == Some(long),
        None => arg.get_short().is_some_and(|short| word.len() <= 4 && word.contains(short)),
    }
}

#[test]
fn every_verb_and_flag_is_compared() {
    let root = definitions();
    let sections: Vec<Section> = ["read", "create", "change", "streams"].into_iter().flat_map(read).collect();

    let mut missing = Vec::new();
    let mut verbs = vec![(String::new(), &root)];
    while let Some((path, verb)) = verbs.pop() {
        let subcommands = verb.get_subcommands().filter(|it| it.get_name() != "help");
        verbs.extend(subcommands.map(|it| (format!("{path} {it}").trim().to_owned(), it)));

        let cases: Vec<Case> = sections
            .iter()
            .filter(|it| it.verb == path)
            .flat_map(|it| it.cases(&root, &|_| true))
            .filter(Case::is_compared)
            .collect();
        if verb.is_subcommand_required_set() && !path.is_empty() {
            continue;
        }
        missing.extend(cases.is_empty().then(|| path.clone()));
        for arg in verb.get_arguments().filter(|arg| !arg.is_positional() && arg.get_id() != "help") {
            let is_inherited =
                !path.is_empty() && root.get_arguments().any(|it| it.is_global_set() && it.get_id() == arg.get_id());
            let is_compared = cases.iter().any(|case| flags(&case.ours).any(|word| is_named(arg, word)));
            missing.extend((!is_inherited && !is_compared).then(|| format!("{path} {arg}")));
        }
    }
    assert!(missing.is_empty(), "add cases for:\n{}", missing.join("\n"));
}
