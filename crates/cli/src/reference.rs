//! Generates the pages in `docs/commands` from the flag definitions, and checks that they are current.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use clap::{Arg, Command, CommandFactory as _};

use crate::help::{GROUPS, summary};

const HEADER: &str = "# Command reference

Generated from the flag definitions by `UPDATE_EXPECT=1 cargo test -p coracle-cli reference`. A flag that several commands take
is described once, under [shared flags](shared-flags.md), and each of them links to it.
";
const SHARED_PAGE: &str = "shared-flags.md";
const TABLE_HEADER: &str = "| Argument | Description |\n| --- | --- |";
/// A group with more flags than this is named after its first.
const NAMED_FLAGS_MAX: usize = 3;

/// A visible command and the words that select it.
struct Section<'a> {
    /// The file name of its group's page.
    page: String,
    path: String,
    command: &'a Command,
}

impl Section<'_> {
    fn arguments(&self) -> impl Iterator<Item = &Arg> {
        self.command.get_arguments().filter(|argument| !argument.is_hide_set())
    }
}

/// Flags that the same sections have, each with the same syntax and description.
struct Shared<'a> {
    /// Indexes of those sections.
    users: Vec<usize>,
    flags: Vec<&'a Arg>,
}

impl Shared<'_> {
    /// Names the flags: `Node: --max-pods and 4 more`.
    fn label(&self) -> String {
        let name =
            |flag: &&Arg| flag.get_long().map_or_else(|| format!("`{}`", usage(flag)), |long| format!("`--{long}`"));
        let names: Vec<_> = self.flags.iter().map(name).collect();
        let topic = self.flags[0].get_help_heading().map(|heading| format!("{heading}: ")).unwrap_or_default();
        match names.len() {
            ..=NAMED_FLAGS_MAX => format!("{topic}{}", names.join(", ")),
            count => format!("{topic}{} and {} more", names[0], count - 1),
        }
    }

    /// Other commands may have other flags of these names, so the heading names the first user too.
    fn heading(&self, sections: &[Section<'_>]) -> String {
        format!("{}, as in {}", self.label(), sections[self.users[0]].path)
    }
}

/// Returns the pages by their file names: an index, a page for each group of commands, and the shared flags.
fn render(root: &Command) -> Result<BTreeMap<String, String>, std::fmt::Error> {
    let mut pages = BTreeMap::new();
    let mut index = HEADER.to_owned();
    for (task, names) in GROUPS {
        let file = page_of(task);
        writeln!(index, "\n| {task} | |\n| --- | --- |")?;
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            writeln!(index, "| [{name}]({file}#coracle-{name}) | {} |", table_cell(&summary(command)))?;
        }
        pages.insert(file, page_header(task));
    }
    pages.insert("index.md".to_owned(), index);

    let sections = sections(root);
    let groups = find_shared(&sections);
    for (number, section) in sections.iter().enumerate() {
        let shared: Vec<_> = groups.iter().filter(|group| group.users.contains(&number)).collect();
        render_section(section, &shared, &sections, pages.entry(section.page.clone()).or_default())?;
    }

    let mut page = page_header("Shared flags");
    for group in &groups {
        writeln!(page, "\n## {}\n\n{TABLE_HEADER}", group.heading(&sections))?;
        group.flags.iter().try_for_each(|flag| writeln!(page, "{}", row(flag)))?;
    }
    pages.insert(SHARED_PAGE.to_owned(), page);
    Ok(pages)
}

fn page_of(task: &str) -> String {
    format!("{}.md", anchor(task))
}

fn page_header(title: &str) -> String {
    format!("# {title}\n\nA part of the generated [command reference](index.md).\n")
}

fn sections(root: &Command) -> Vec<Section<'_>> {
    let mut sections = Vec::new();
    for (task, names) in GROUPS {
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            collect(command, "coracle", &page_of(task), &mut sections);
        }
    }
    sections
}

fn collect<'a>(command: &'a Command, parent: &str, page: &str, sections: &mut Vec<Section<'a>>) {
    let path = format!("{parent} {}", command.get_name());
    sections.push(Section { page: page.to_owned(), path: path.clone(), command });
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        collect(subcommand, &path, page, sections);
    }
}

/// Groups the flags of more than one section by their users and their heading in `--help`, in order of appearance.
fn find_shared<'a>(sections: &'a [Section<'_>]) -> Vec<Shared<'a>> {
    let flags = || {
        let numbered =
            sections.iter().enumerate().flat_map(|(index, it)| it.arguments().map(move |flag| (index, flag)));
        numbered.filter(|(_, flag)| !flag.is_positional())
    };
    let mut users = BTreeMap::<String, Vec<usize>>::new();
    flags().for_each(|(index, flag)| users.entry(row(flag)).or_default().push(index));
    let mut groups: Vec<Shared<'a>> = Vec::new();
    for (_, flag) in flags() {
        let Some(users) = users.remove(&row(flag)).filter(|users| users.len() > 1) else { continue };
        match groups
            .iter_mut()
            .find(|it| it.users == users && it.flags[0].get_help_heading() == flag.get_help_heading())
        {
            Some(group) => group.flags.push(flag),
            None => groups.push(Shared { users, flags: vec![flag] }),
        }
    }
    groups
}

fn render_section(
    section: &Section<'_>,
    shared: &[&Shared<'_>],
    sections: &[Section<'_>],
    page: &mut String,
) -> std::fmt::Result {
    let Section { path, command, .. } = section;
    writeln!(page, "\n## {path}\n\n{}", command.get_long_about().or(command.get_about()).unwrap_or_default())?;
    let elsewhere: BTreeSet<_> = shared.iter().flat_map(|group| &group.flags).map(|flag| row(flag)).collect();
    let own: Vec<_> = section.arguments().map(row).filter(|row| !elsewhere.contains(row)).collect();
    if !own.is_empty() {
        writeln!(page, "\n{TABLE_HEADER}\n{}", own.join("\n"))?;
    }
    if !shared.is_empty() {
        writeln!(page, "\nShared flags:\n")?;
    }
    for group in shared {
        writeln!(page, "- [{}]({SHARED_PAGE}#{})", group.label(), anchor(&group.heading(sections)))?;
    }
    if let Some(notes) = command.get_after_long_help() {
        let first = sections.iter().find(|it| it.command.get_after_long_help() == Some(notes)).unwrap_or(section);
        if first.path == *path {
            writeln!(page, "\n```text\n{}\n```", notes.to_string().trim_end())?;
        } else {
            writeln!(
                page,
                "\nThe notes on upstream's flags under [{}]({}#{}) apply too.",
                first.path,
                first.page,
                anchor(&first.path)
            )?;
        }
    }
    Ok(())
}

/// Returns the fragment that GitHub gives to a heading.
fn anchor(heading: &str) -> String {
    heading.to_lowercase().replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
}

fn row(argument: &Arg) -> String {
    format!("| `{}` | {} |", table_cell(&usage(argument)), table_cell(&description(argument)))
}

/// Formats an argument as it is typed: `-f, --filename FILE`.
fn usage(argument: &Arg) -> String {
    let short = argument.get_short().map(|short| format!("-{short}"));
    let longs = argument.get_long_and_visible_aliases().into_iter().flatten().map(|long| format!("--{long}"));
    let names: Vec<String> = short.into_iter().chain(longs).collect();
    let value = match argument.get_value_names() {
        _ if !argument.get_action().takes_values() => String::new(),
        Some([name, ..]) => name.to_string(),
        _ => argument.get_id().as_str().to_uppercase(),
    };
    format!("{} {value}", names.join(", ")).trim().to_owned()
}

fn description(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help()).unwrap_or_default();
    let defaults: Vec<_> = argument.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    if defaults.is_empty() { help.to_string() } else { format!("{help} [default: {}]", defaults.join(",")) }
}

fn table_cell(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ")
}

#[test]
fn reference_pages_are_current() {
    let pages = render(&crate::Arguments::command()).expect("write to a string");
    let dir = std::path::Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/commands"));
    for (name, page) in &pages {
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            std::fs::write(dir.join(name), page).expect(name);
        }
        // Not `expect_file!`: its diff of a page this long can take many minutes.
        let is_current = std::fs::read_to_string(dir.join(name)).is_ok_and(|stored| stored == *page);
        assert!(is_current, "{name}: run `UPDATE_EXPECT=1 cargo test -p coracle-cli reference`");
    }
    assert_eq!(dir.read_dir().expect("list the pages").count(), pages.len(), "remove the page of a former group");
}

#[test]
fn each_flag_is_described_once_and_linked_from_its_commands() {
    let root = crate::Arguments::command();
    let page: String = render(&root).expect("write to a string").into_values().collect();
    let mut seen = BTreeSet::new();
    for line in page.lines().filter(|line| line.starts_with("| `-") || line.starts_with('#')) {
        assert!(seen.insert(line), "twice: {line}");
    }
    let parts: Vec<_> =
        page.split("\n#").filter_map(|part| part.trim_start_matches(['#', ' ']).split_once('\n')).collect();
    let bodies: BTreeMap<_, _> = parts.into_iter().map(|(heading, body)| (anchor(heading), body)).collect();
    for section in sections(&root) {
        let own = bodies[&anchor(&section.path)];
        let links = own
            .lines()
            .filter_map(|line| line.strip_prefix("- [")?.strip_suffix(')')?.split_once("](shared-flags.md#"));
        let text: String = links.map(|(_, anchor)| bodies[anchor]).chain([own]).collect();
        for argument in section.arguments() {
            assert!(text.contains(&row(argument)), "{} lacks {}", section.path, usage(argument));
        }
    }
}
