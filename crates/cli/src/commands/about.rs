//! The commands that describe the program itself: `version`, `completion` and `man-pages`.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::{CommandFactory as _, Subcommand};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Prints the versions of this program, of Kubernetes and of the data format, and the commit.
    Version,
    /// Prints the completion script for a shell.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Writes a man page for each command.
    ManPages {
        /// Directory for the pages, such as /usr/local/share/man/man1. It is created if missing.
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
}

pub fn run(command: &Command, commit: &str) -> Result<()> {
    match command {
        Command::Version => say!("{}", version(commit)),
        Command::Completion { shell } => {
            // The generator panics if a write fails.
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut crate::Arguments::command(), "coracle", &mut script);
            std::io::stdout().write_all(&script)?;
        }
        Command::ManPages { dir } => {
            write_man_pages(dir).with_context(|| format!("write man pages to {}", dir.display()))?
        }
    }
    Ok(())
}

/// The first line is that of `--version`.
fn version(commit: &str) -> String {
    format!(
        "coracle {}\nKubernetes {}\ndata format {}\nserves Kubernetes {}\ncommit {commit}",
        env!("CARGO_PKG_VERSION"),
        coracle_instance::KUBERNETES_VERSION,
        coracle_bootstrap::FORMAT_VERSION,
        coracle_api_meta::KubeVersion::all().map(|version| version.to_string()).collect::<Vec<_>>().join(", ")
    )
}

fn write_man_pages(dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    for entry in dir.read_dir()? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name == "coracle.1" || (name.starts_with("coracle-") && name.ends_with(".1")) {
            coracle_files::check_kind(&path, "a man page", |head| String::from_utf8_lossy(head).contains(".TH "))
                .map_err(|error| std::io::Error::new(error.kind(), format!("{name}: {error}")))?;
        }
    }
    let mut root = crate::Arguments::command().disable_help_subcommand(true);
    root.build();
    let mut commands = vec![root];
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands().filter(|it| !it.is_hide_set()).cloned());
        let page = clap_mangen::Man::new(command).source(concat!("Coracle ", env!("CARGO_PKG_VERSION")));
        page.manual("Coracle Manual").generate_to(dir)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_starts_like_the_flag() {
        assert!(version("1a2b").ends_with("\ncommit 1a2b"));
        assert!(
            version("1a2b").starts_with(&format!("{}Kubernetes v1.", crate::Arguments::command().render_version()))
        );
    }

    #[test]
    fn visible_commands_get_a_man_page_with_their_flags() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let dir = temporary.path().join("man1");
        run(&Command::ManPages { dir: dir.clone() }, "").expect("man pages");
        for (page, text) in [
            ("coracle.1", r"coracle\-up(1)"),
            ("coracle-up.1", r"\-\-data\-dir"),
            ("coracle-up.1", concat!("Coracle ", env!("CARGO_PKG_VERSION"))),
            ("coracle-kubectl-get.1", r"\-\-namespace"),
        ] {
            assert!(std::fs::read_to_string(dir.join(page)).expect(page).contains(text), "{page} lacks {text}");
        }
        assert!(!dir.join("coracle-demo-web.1").exists());
        let error = run(&Command::ManPages { dir: dir.join("coracle.1") }, "").expect_err("not a directory");
        assert!(error.to_string().starts_with("write man pages to "), "{error}");
        run(&Command::ManPages { dir: dir.clone() }, "").expect("its own pages are replaced");
        std::fs::write(dir.join("coracle-up.1"), "notes").expect("write");
        run(&Command::ManPages { dir: dir.clone() }, "").expect_err("a file of another kind");
        assert_eq!(std::fs::read(dir.join("coracle-up.1")).expect("read"), b"notes");
    }
}
