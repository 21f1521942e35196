//! Causes of a container's failure in its command line and variables: text that no shell splits or expands.

use coracle_api_meta::{ObjectExt as _, Value};

use super::exam::Fault;
use super::fields::{command_line, mentions_any, name};

/// How programs reject their arguments.
const REJECTIONS: &str = "usage|unknown|unrecognized|unexpected|invalid|illegal|not defined|no such |bad ";
/// Their arguments are scripts or expressions, which may have spaces and variables.
const INTERPRETERS: [&str; 7] = ["sh", "bash", "ash", "dash", "zsh", "awk", "perl"];

/// Finds a `${NAME}` or `$NAME` that the container's last words quote, which shows that nothing has replaced it.
pub fn unexpanded(spec: &Value, said: &str) -> Option<Fault> {
    let (reference, variable, place) = shell_references(spec).find(|(reference, ..)| said.contains(reference))?;
    Some(unexpanded_fault(spec, reference, variable, &place))
}

/// Finds a `${NAME}` in the command line that names one of the container's variables. The program may expand it itself.
pub fn may_be_unexpanded(spec: &Value) -> Option<Fault> {
    let mut references = plain_arguments(spec).flat_map(references_in);
    let (reference, variable) = references.find(|(_, variable)| is_defined(spec, variable))?;
    Some(unexpanded_fault(spec, reference, variable, "its command line"))
}

/// Finds an item such as `--port 80`, if the program has rejected its arguments.
pub fn joined_flag(spec: &Value, said: &str) -> Option<Fault> {
    plain_arguments(spec).find_map(|item| {
        let (flag, value) = item.split_once(' ').filter(|(flag, _)| is_flag(flag))?;
        let value = value.trim();
        let is_quoted = said.contains(flag.trim_start_matches('-')) || said.contains(value);

        (is_quoted && mentions_any(said, REJECTIONS)).then(|| {
            Fault::new(format!("{item:?} is one argument, so the program sees no flag {flag} with that value"))
                .remedy(format!("make it two items, {flag:?} and {value:?}"))
        })
    })
}

fn is_flag(word: &str) -> bool {
    let name = word.trim_start_matches('-');
    word.starts_with('-') && !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

fn is_defined(spec: &Value, variable: &str) -> bool {
    spec["env"].items().iter().any(|own| name(own) == variable)
}

fn unexpanded_fault(spec: &Value, reference: &str, variable: &str, place: &str) -> Fault {
    let fault = Fault::new(format!("{place} keeps the text {reference}: no shell expands it"));
    if place.strip_prefix("variable ") == Some(variable) {
        return fault.remedy(format!("write the whole {variable}: `env` cannot refer to the image's value"));
    }

    let is_missing = !is_defined(spec, variable) && spec["envFrom"].items().is_empty();
    let rest = if is_missing { format!(", and define {variable} in `env`") } else { String::new() };
    fault.remedy(format!("write $({variable}), which Kubernetes replaces{rest}"))
}

/// Returns the items of the command line up to the first interpreter.
fn plain_arguments(spec: &Value) -> impl Iterator<Item = &str> {
    // The image's entrypoint may be the shell.
    let starts_script = |item: &&str| {
        INTERPRETERS.contains(&item.rsplit('/').next().unwrap_or_default()) || (*item == "-c" && is_first(spec, item))
    };
    command_line(spec).take_while(move |item| !starts_script(item))
}

fn is_first(spec: &Value, item: &str) -> bool {
    command_line(spec).next() == Some(item)
}

/// Returns each reference in the style of a shell, with its variable and its place.
fn shell_references(spec: &Value) -> impl Iterator<Item = (&str, &str, String)> {
    let arguments = plain_arguments(spec).map(|item| (item, "its command line".to_owned()));
    let variables = spec["env"].items().iter().map(|it| (it.str_at(&["value"]), format!("variable {}", name(it))));
    arguments.chain(variables).flat_map(|(text, place)| {
        references_in(text).map(move |(reference, variable)| (reference, variable, place.clone()))
    })
}

/// Returns each `${NAME}` and `$NAME` of a text, and its name.
fn references_in(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.match_indices('$').filter_map(|(at, _)| {
        let rest = &text[at + 1..];
        let has_brace = rest.starts_with('{');
        let rest = &rest[usize::from(has_brace)..];
        let variable = rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next()?;

        // Without braces, a lower-case name is more often a program's own, as nginx's `$host`.
        let is_reference = match has_brace {
            true => rest[variable.len()..].starts_with('}') && !variable.is_empty(),
            false => variable.starts_with(|c: char| c.is_ascii_uppercase()),
        };
        is_reference.then(|| (&text[at..=at + variable.len() + 2 * usize::from(has_brace)], variable))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_references_of_a_shell() {
        let found: Vec<_> = references_in("${HOST}:$PORT/$(PATH) $host ${a:-b} ${} é$").collect();
        assert_eq!(found, [("${HOST}", "HOST"), ("$PORT", "PORT")]);
    }
}
