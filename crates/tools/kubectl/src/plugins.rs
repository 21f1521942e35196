//! Programs on the PATH whose names begin with `kubectl-`, which add verbs.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;

const PREFIX: &str = "kubectl-";
/// The variable that names the program which a plugin can call as kubectl.
const OWN_PATH: &str = "KUBECTL_PATH";

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Lists the plugins on the PATH.
    List {
        /// Prints names instead of paths.
        #[arg(long)]
        name_only: bool,
    },
}

/// Replaces this process with the plugin that most of the leading words name. The first `known` are built in.
pub fn execute(words: &[String], known: usize) -> Result<()> {
    let leading = words.iter().take_while(|word| !word.starts_with('-') && !word.contains('/'));
    let parts: Vec<String> = leading.map(|word| word.replace('-', "_")).collect();
    for count in (known + 1..=parts.len()).rev() {
        let name = format!("{PREFIX}{}", parts[..count].join("-"));
        if let Some(path) = directories().iter().map(|dir| dir.join(&name)).find(|path| is_executable(path)) {
            let mut plugin = std::process::Command::new(&path);
            plugin.args(&words[count..]).env_remove(OWN_PATH).envs(own_path().map(|own| (OWN_PATH, own)));
            let error = plugin.exec();
            return Err(error).with_context(|| format!("run {}", path.display()));
        }
    }
    Ok(())
}

pub fn run(Command::List { name_only }: &Command) -> Result<()> {
    let plugins = all();
    ensure!(!plugins.is_empty(), "unable to find any kubectl plugins in your PATH");
    println!("The following compatible plugins are available:\n");

    let verbs = crate::command();
    let mut count = 0;
    for (index, (name, path)) in plugins.iter().enumerate() {
        let shown = path.display().to_string();
        println!("{}", if *name_only { name } else { &shown });

        let verb = name[PREFIX.len()..].split('-').next().and_then(|verb| verbs.find_subcommand(verb));
        let earlier = plugins[..index].iter().find(|(other, _)| other == name);
        let warnings = [
            (!is_executable(path)).then(|| format!("{shown} identified as a kubectl plugin, but it is not executable")),
            earlier
                .map(|(_, other)| format!("{shown} is overshadowed by a similarly named plugin: {}", other.display())),
            verb.filter(|verb| verb.get_name() != "create")
                .map(|verb| format!("{name} overwrites existing command: \"kubectl {verb}\"")),
        ];
        for warning in warnings.into_iter().flatten() {
            eprintln!("  - warning: {warning}");
            count += 1;
        }
    }
    match count {
        0 => Ok(()),
        1 => bail!("one plugin warning was found"),
        _ => bail!("{count} plugin warnings were found"),
    }
}

/// Returns the link through which this program was started, or else the first kubectl on the PATH. The binary's own path
/// would not do, because `coracle run` and `coracle exec` are other commands.
fn own_path() -> Option<PathBuf> {
    let program = PathBuf::from(std::env::args_os().next()?);
    let is_link = program.ends_with("kubectl") && program.components().count() > 1;
    let on_path = || directories().iter().map(|dir| dir.join("kubectl")).find(|path| is_executable(path));
    std::path::absolute(if is_link { program } else { on_path()? }).ok()
}

/// Returns the name and the path of each plugin, in the order of the PATH.
fn all() -> Vec<(String, PathBuf)> {
    let mut found = Vec::new();
    for dir in directories() {
        let entries = std::fs::read_dir(&dir).into_iter().flatten().flatten();
        let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.retain(|name| name.starts_with(PREFIX) && !dir.join(name).is_dir());
        names.sort();
        found.extend(names.into_iter().map(|name| (name.clone(), dir.join(name))));
    }
    found
}

fn directories() -> Vec<PathBuf> {
    let mut found = Vec::new();
    for dir in std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()) {
        if !dir.as_os_str().is_empty() && !found.contains(&dir) {
            found.push(dir);
        }
    }
    found
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}
