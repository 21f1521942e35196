//! Finds the links in a Markdown page.

/// Returns the lines outside of code blocks.
pub fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    page.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// Returns the targets of a page's links within the repository, each as a path and an anchor. Either may be empty.
pub fn links(page: &str) -> Vec<(&str, &str)> {
    let outside_of_code = prose(page).flat_map(|line| line.split('`').step_by(2));
    let targets =
        outside_of_code.flat_map(|text| text.split("](").skip(1)).filter_map(|rest| Some(rest.split_once(')')?.0));
    targets
        .filter(|target| !target.contains("://"))
        .map(|target| target.split_once('#').unwrap_or((target, "")))
        .collect()
}
