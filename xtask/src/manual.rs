//! Builds the manual's site with mdBook.
//!
//! The pages link to files outside `docs/`, such as `SECURITY.md`. They are copied with the repository's layout, so that each
//! link works both there and on the site. The table of contents is that of `docs/README.md`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::markdown::links;

/// Writes the site to `target/manual/site`. Fails on a link to a missing file.
pub fn build(root: &Path) -> Result<()> {
    let root = root.canonicalize()?;
    let book = root.join("target/manual");
    if book.exists() {
        fs::remove_dir_all(&book)?;
    }
    copy_linked_files(&root, &book.join("src"))?;
    fs::write(book.join("src/SUMMARY.md"), summary(&fs::read_to_string(root.join("docs/README.md"))?))?;
    fs::copy(root.join("docs/book.toml"), book.join("book.toml"))?;

    let installed = root.join("target/conda-forge/bin/mdbook");
    let program = if installed.exists() { installed } else { PathBuf::from("mdbook") };
    let status = Command::new(program).arg("build").arg(&book).status();
    ensure!(status.context("run mdbook, which scripts/setup installs")?.success(), "mdbook failed");
    println!("{}", book.join("site/index.html").display());
    Ok(())
}

/// Copies all that can be reached from the README.
fn copy_linked_files(root: &Path, target: &Path) -> Result<()> {
    let mut copied = BTreeSet::new();
    let mut queue = vec![root.join("README.md")];
    while let Some(path) = queue.pop() {
        let path = path.canonicalize().with_context(|| format!("a page links to {}", path.display()))?;
        ensure!(path.is_file(), "a page links to {}, and a site cannot show a directory", path.display());
        if !copied.insert(path.clone()) {
            continue;
        }

        let copy = target.join(path.strip_prefix(root)?);
        fs::create_dir_all(copy.parent().unwrap_or(target))?;
        fs::copy(&path, copy)?;
        if path.extension().is_some_and(|extension| extension == "md") {
            let page = fs::read_to_string(&path)?;
            let files = links(&page).into_iter().map(|(file, _)| file).filter(|file| !file.is_empty());
            queue.extend(files.map(|file| path.with_file_name(file)));
        }
    }
    Ok(())
}

/// Turns the headings of the index into parts, and the first cell of each row into a chapter.
fn summary(index: &str) -> String {
    let mut summary = String::from("[Coracle](README.md)\n[Contents](docs/README.md)\n");
    for line in index.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            summary += &format!("\n# {heading}\n\n");
        } else if let Some((cell, _)) = line.strip_prefix("| [").and_then(|row| row.split_once(" | ")) {
            summary += &format!("- [{}\n", cell.replace("](", "](docs/").replace("docs/../", ""));
        }
    }
    summary
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_summary_follows_the_index() {
        let index = "# Manual\n## Guides\n| Page | Topic |\n| [A](guides/a.md) | [x](x.md) |\n| [B](../B.md) | b |\n";
        assert!(super::summary(index).ends_with("\n# Guides\n\n- [A](docs/guides/a.md)\n- [B](B.md)\n"));
    }
}
