//! Generates `docs/reference.md` from the flag definitions, and checks that the file is current.

use std::fmt::Write as _;

use clap::{Arg, Command, CommandFactory as _};

const HEADER: &str = "# Command reference\n\n\
    Generated from the flag definitions by `UPDATE_EXPECT=1 cargo test -p coracle --bin coracle reference`.\n";

fn render_command(command: &Command, path: &str, page: &mut String) -> std::fmt::Result {
    writeln!(page, "\n## {path}\n")?;
    writeln!(page, "{}", command.get_long_about().or(command.get_about()).unwrap_or_default())?;
    let arguments: Vec<&Arg> = command.get_arguments().filter(|argument| !argument.is_hide_set()).collect();
    if !arguments.is_empty() {
        writeln!(page, "\n| Argument | Description |\n| --- | --- |")?;
    }
    for argument in arguments {
        writeln!(page, "| `{}` | {} |", table_cell(&usage(argument)), table_cell(&description(argument)))?;
    }
    if let Some(notes) = command.get_after_long_help() {
        writeln!(page, "\n```text\n{}\n```", notes.to_string().trim_end())?;
    }
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        render_command(subcommand, &format!("{path} {}", subcommand.get_name()), page)?;
    }
    Ok(())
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
fn reference_page_is_current() {
    let mut page = HEADER.to_owned();
    render_command(&crate::Arguments::command(), "coracle", &mut page).expect("write to a string");
    expect_test::expect_file![concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference.md")].assert_eq(&page);
}
