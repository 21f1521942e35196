//! Prints settings as a configuration file, with the origin of each in a comment.

use std::fmt::Write as _;

use anyhow::Result;
use clap::Arg;
use coracle_api_meta::Value;
use coracle_bootstrap::{DataDir, RunningFlags, Source};

use super::keys::{self, Kind};
use super::{MASK, file, schema};
use crate::settings::{Entry, Lifetime, Origin, Settings};

/// Longer lines do not move the comments of the others.
const COMMENT_COLUMN_MAX: usize = 48;
const KEPT: &str = "kept from the last start";

/// Returns what a running process uses, and says so if its file has changed.
pub fn render_running(record: &RunningFlags, data_dir: &DataDir, with_defaults: bool) -> Result<String> {
    let mut text = format!("# Process {} runs with these settings.\n", record.pid);
    if let Some(path) = &record.file
        && file::read(path).is_ok_and(|now| file::hash(now.as_deref()) != record.file_hash)
    {
        writeln!(text, "# {} has changed since it started: a restart applies that.", path.display())?;
    }
    Ok(text + &render(record, data_dir, with_defaults)?)
}

/// Returns the settings that were given, then those of the kubelet's file, then those that the cluster keeps.
pub fn render(record: &RunningFlags, data_dir: &DataDir, with_defaults: bool) -> Result<String> {
    let settings = Settings::in_effect(record, data_dir)?;
    let keys = settings.keys();
    let rows: Vec<&Entry> = settings.entries().iter().filter(|entry| !keys.is_flag_only(&entry.key)).collect();

    let file = match &record.file {
        Some(path) if record.file_hash.is_empty() => format!("there is no {}", path.display()),
        Some(path) => format!("the file is {}", path.display()),
        None => "Coracle's own file is not read".to_owned(),
    };
    let mut text = format!("# For `coracle {}`; {file}.", Kind::named(&record.command).name());
    let lines: Vec<String> = rows.iter().filter_map(|row| Some(line(keys.find(&row.key)?, &row.texts))).collect();
    let width = lines.iter().map(String::len).filter(|width| *width <= COMMENT_COLUMN_MAX).max().unwrap_or(0);
    for (line, row) in lines.iter().zip(&rows) {
        write!(text, "\n{line:<width$}  # {}", describe(row, record).replace(char::is_control, " "))?;
    }
    if with_defaults {
        for row in &rows {
            let lifetime = keys.declaration(&row.key).lifetime;
            if !matches!(lifetime, Lifetime::Start) {
                write!(text, "\n# --{} is {lifetime}.", row.key)?;
            }
        }

        text.push_str("\n# Defaults:");
        for argument in keys.arguments().filter(|argument| !argument.is_hide_set()) {
            let key = keys::key_of(argument);
            if rows.iter().all(|row| row.key != key) {
                write!(text, "\n# {key}: {}", keys::default_text(argument).as_deref().unwrap_or("not set"))?;
            }
        }
    }
    Ok(text)
}

fn describe(row: &Entry, record: &RunningFlags) -> String {
    match &row.origin {
        Origin::Given(_) if record.kept.contains(&row.key) => KEPT.to_owned(),
        Origin::LastStart(_) => KEPT.to_owned(),
        Origin::Given(Source::CommandLine) => "command line".to_owned(),
        Origin::Given(Source::Kubeadm(place) | Source::File(place)) | Origin::KubeletFile(place) => place.clone(),
        Origin::Kept(path) => format!("kept in {}", path.display()),
    }
}

fn line(argument: &Arg, values: &[String]) -> String {
    let scalar = |value: &String| {
        let is_word = value.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
            && value.chars().all(|character| character.is_ascii_alphanumeric() || "/._-".contains(character))
            && !["null", "true", "false", "yes", "no", "on", "off", "y", "n"].contains(&value.to_lowercase().as_str());
        let is_plain = is_word || schema::scalar_type(argument) != "string";
        if is_plain { value.clone() } else { Value::from(value.as_str()).to_string() }
    };
    let key = keys::key_of(argument);
    match values {
        [only] if only == MASK => format!("# {key}: {MASK}"),
        [only] => format!("{key}: {}", scalar(only)),
        _ => format!("{key}: [{}]", values.iter().map(scalar).collect::<Vec<_>>().join(", ")),
    }
}
