//! Checks the Markdown pages of the repository against each other and against the source.

#[path = "../../src/markdown.rs"]
mod markdown;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use self::markdown::{links, prose};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("the workspace")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()))
}

/// Returns the files with an extension below `dir`, apart from build products and hidden directories.
fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in dir.read_dir().expect("a directory").map(|entry| entry.expect("an entry")) {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if !entry.file_type().expect("a type").is_dir() {
            found.extend(path.extension().is_some_and(|it| it == extension).then_some(path));
        } else if !name.starts_with('.') && !["target", "node_modules"].contains(&name.as_str()) {
            found.extend(files(&path, extension));
        }
    }
    found
}

/// Returns the anchors that GitHub gives to a page's headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose(page).filter_map(|line| line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' ')) {
        let anchor =
            heading.to_lowercase().replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "");
        let mut candidates = std::iter::once(anchor.clone()).chain((1..).map(|number| format!("{anchor}-{number}")));
        anchors.insert(candidates.find(|it| !anchors.contains(it)).expect("an endless iterator"));
    }
    anchors
}

#[test]
fn finds_links_and_anchors_outside_of_code() {
    let page = "# A `--b`, c\n[x](y.md#z), [`w`](#a) `[no](no)` [web](https://a.test)\n```sh\n# no [no](no)\n```\n## D\n### D\n";
    assert_eq!(links(page), [("y.md", "z"), ("", "a")]);
    assert_eq!(Vec::from_iter(anchors(page)), ["a---b-c", "d", "d-1"]);
}

#[test]
fn links_lead_to_files_and_headings() {
    let pages: BTreeMap<_, _> = files(&root(), "md").into_iter().map(|path| (path.clone(), read(&path))).collect();
    let anchors: BTreeMap<_, _> = pages.iter().map(|(path, page)| (path, anchors(page))).collect();
    let mut broken = Vec::new();
    for (path, page) in &pages {
        for (file, anchor) in links(page) {
            let target = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            let has_anchor =
                |target: PathBuf| anchor.is_empty() || anchors.get(&target).is_some_and(|it| it.contains(anchor));
            if !target.canonicalize().is_ok_and(has_anchor) {
                broken.push(format!("{}: {file}#{anchor}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn the_index_lists_every_page() {
    let docs = root().join("docs");
    let index = read(&docs.join("README.md"));
    let listed: BTreeSet<_> =
        links(&index).into_iter().map(|(file, _)| file).chain(["README.md"]).map(|it| docs.join(it)).collect();
    let missing: Vec<_> = files(&docs, "md").into_iter().filter(|page| !listed.contains(page)).collect();
    assert!(missing.is_empty(), "docs/README.md lacks {missing:#?}");
}

/// The messages are the quoted texts in the first column of the page's tables. `...` stands for a value.
#[test]
fn troubleshooting_quotes_real_messages() {
    let is_source = |path: &PathBuf| path.strip_prefix(root()).is_ok_and(|path| path.iter().any(|part| part == "src"));
    let sources: Vec<_> =
        files(&root().join("crates"), "rs").into_iter().filter(is_source).map(|it| read(&it)).collect();
    let page = read(&root().join("docs/guides/troubleshooting.md"));
    let cells = prose(&page).filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    let messages: Vec<_> = cells.flat_map(|cell| cell.split('"').skip(1).step_by(2)).collect();
    let is_in = |source: &str, message: &str| message.split("...").all(|part| source.contains(part.trim()));
    let unknown: Vec<_> =
        messages.iter().filter(|message| !sources.iter().any(|source| is_in(source, message))).collect();
    assert!(!messages.is_empty() && unknown.is_empty(), "no source file has {unknown:#?}");
}
