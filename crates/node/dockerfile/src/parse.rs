//! Splits a Dockerfile into instructions: directives, comments, continuations, flags and heredocs.

use crate::Result;
use crate::error::invalid;
use crate::expand::{split_words, unquote};

/// The instructions and their flags.
const INSTRUCTIONS: [(&str, &[&str]); 18] = [
    ("ADD", &["chown", "chmod", "link", "exclude", "checksum", "keep-git-dir", "unpack"]),
    ("ARG", &[]),
    ("CMD", &[]),
    ("COPY", &["from", "chown", "chmod", "link", "exclude", "parents"]),
    ("ENTRYPOINT", &[]),
    ("ENV", &[]),
    ("EXPOSE", &[]),
    ("FROM", &["platform"]),
    ("HEALTHCHECK", &["interval", "timeout", "start-period", "start-interval", "retries"]),
    ("LABEL", &[]),
    ("MAINTAINER", &[]),
    ("ONBUILD", &[]),
    ("RUN", &["mount", "network", "security", "device"]),
    ("SHELL", &[]),
    ("STOPSIGNAL", &[]),
    ("USER", &[]),
    ("VOLUME", &[]),
    ("WORKDIR", &[]),
];
/// The flags that need no value.
const BOOLEAN_FLAGS: [&str; 4] = ["link", "parents", "keep-git-dir", "unpack"];
const REPEATABLE_FLAGS: [&str; 3] = ["mount", "exclude", "device"];

/// One instruction, before variables are expanded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Instruction {
    /// The number of its first line.
    pub line: usize,
    /// In upper case.
    pub keyword: &'static str,
    /// Names without dashes, and values.
    pub flags: Vec<(String, String)>,
    /// What follows the flags.
    pub arguments: String,
    pub heredocs: Vec<Heredoc>,
    /// The keyword, flags and arguments on one line.
    pub text: String,
    pub escape: char,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Heredoc {
    /// The word that introduces it, such as `<<-"EOF"`.
    pub marker: String,
    pub name: String,
    /// Without the tabs that `<<-` strips.
    pub content: String,
    /// Whether the name is unquoted, so that variables are expanded.
    pub expands: bool,
}

impl Instruction {
    pub fn flag(&self, name: &str) -> Option<&str> {
        self.flag_values(name).next()
    }

    pub fn flag_values<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        self.flags.iter().filter(move |(flag, _)| flag == name).map(|(_, value)| value.as_str())
    }

    /// Appends the heredocs to `line` as they were written.
    pub fn with_heredocs(&self, line: &str) -> String {
        self.heredocs.iter().fold(line.to_owned(), |text, it| format!("{text}\n{}{}", it.content, it.name))
    }
}

/// Decodes a text file as editors save it: UTF-8 or UTF-16, with or without a byte order mark, with any line ending.
pub(crate) fn decode(bytes: &[u8]) -> String {
    let text = coracle_api_meta::text::decode_lossy(bytes);
    if text.contains('\n') { text.replace("\r\n", "\n") } else { text.replace('\r', "\n") }
}

/// Parses all instructions. `file` names the text in errors.
pub(crate) fn parse(file: &str, text: &str) -> Result<Vec<Instruction>> {
    let escape = parse_directives(file, text)?;
    let mut lines = text.lines().zip(1..);
    let mut instructions = Vec::new();
    while let Some((first, number)) = lines.next() {
        if is_blank_or_comment(first) {
            continue;
        }
        let mut rest = lines.by_ref().map(|(line, _)| line);
        let line = join_continuations(first.trim_start(), &mut rest, escape);
        if !line.trim().is_empty() {
            let instruction = parse_instruction(&line, number, escape, &mut rest);
            instructions.push(instruction.map_err(|error| error.at(file, number))?);
        }
    }
    Ok(instructions)
}

/// Checks the parser directives and returns the escape character.
fn parse_directives(file: &str, text: &str) -> Result<char> {
    let mut escape = '\\';
    for (line, number) in text.lines().zip(1..) {
        let Some((name, value)) = line.trim().strip_prefix('#').and_then(|rest| rest.split_once('=')) else { break };
        let problem = match (name.trim().to_ascii_lowercase().as_str(), value.trim()) {
            (_, "") => break,
            ("escape", "`") => {
                escape = '`';
                continue;
            }
            // `check` configures lint warnings, and this builder has none.
            ("escape", "\\") | ("check", _) => continue,
            ("escape", value) => invalid!("invalid escape character {value:?}: must be ` or \\"),
            ("syntax", _) if is_standard_frontend(value) => continue,
            ("syntax", value) => invalid!("the frontend {value} is not supported: only docker/dockerfile is"),
            _ => break,
        };
        return Err(problem.at(file, number));
    }
    Ok(escape)
}

/// Whether a `syntax` directive names Docker's frontend, in any registry or mirror.
#[must_use]
pub fn is_standard_frontend(value: &str) -> bool {
    let image = value.split_whitespace().next().unwrap_or_default().split('@').next().unwrap_or_default();
    let name = image.rsplit('/').next().unwrap_or_default().split(':').next().unwrap_or_default();
    ["dockerfile", "dockerfile-upstream", "dockerfile.v0"].contains(&name)
}

fn is_blank_or_comment(line: &str) -> bool {
    line.trim().is_empty() || line.trim_start().starts_with('#')
}

fn join_continuations<'a>(mut line: &'a str, rest: &mut impl Iterator<Item = &'a str>, escape: char) -> String {
    let mut joined = String::new();
    // An escaped escape character continues nothing.
    while let Some(start) = line.trim_end().strip_suffix(escape).filter(|start| !start.ends_with(escape)) {
        joined.push_str(start);
        line = rest.find(|line| !is_blank_or_comment(line)).unwrap_or_default();
    }
    joined + line
}

fn parse_instruction(
    line: &str,
    number: usize,
    escape: char,
    rest: &mut dyn Iterator<Item = &str>,
) -> Result<Instruction> {
    let (word, mut arguments) = split_first_word(line);
    let known = INSTRUCTIONS.iter().find(|(keyword, _)| keyword.eq_ignore_ascii_case(word));
    let &(keyword, known_flags) = known.ok_or_else(|| invalid!("unknown instruction: {}", word.escape_debug()))?;
    let text = format!("{keyword} {arguments}");
    let mut flags: Vec<(String, String)> = Vec::new();
    while let Some(word) = split_words(arguments, escape).into_iter().next().filter(|word| word.starts_with("--")) {
        arguments = arguments[word.len()..].trim_start();
        if word == "--" {
            break;
        }
        let (name, value) = match word[2..].split_once('=') {
            Some((name, value)) => (name, value),
            None if BOOLEAN_FLAGS.contains(&&word[2..]) => (&word[2..], "true"),
            None => (&word[2..], ""),
        };
        if !known_flags.contains(&name) {
            return Err(invalid!("{keyword} --{name} is not supported"));
        } else if !word.contains('=') && value.is_empty() {
            return Err(invalid!("{keyword} --{name} needs a value, as in --{name}=VALUE"));
        } else if !REPEATABLE_FLAGS.contains(&name) && flags.iter().any(|(other, _)| other == name) {
            return Err(invalid!("{keyword} --{name} is given twice"));
        }
        flags.push((name.to_owned(), value.to_owned()));
    }
    if arguments.is_empty() && !["RUN", "CMD", "ENTRYPOINT"].contains(&keyword) {
        return Err(invalid!("{keyword} requires at least one argument"));
    }
    let heredocs = match keyword {
        "RUN" | "COPY" | "ADD" if json_array(arguments).is_none() => read_heredocs(arguments, escape, rest)?,
        "ONBUILD" => {
            let trigger = split_first_word(arguments).0.to_ascii_uppercase();
            if ["ONBUILD", "FROM", "MAINTAINER"].contains(&trigger.as_str()) {
                return Err(invalid!("{trigger} is not allowed as an ONBUILD trigger"));
            }
            parse_instruction(arguments, number, escape, rest)?.heredocs
        }
        _ => Vec::new(),
    };
    let instruction =
        Instruction { line: number, keyword, flags, arguments: arguments.to_owned(), heredocs, text, escape };
    // A name in another encoding does no harm.
    let is_descriptive = ["LABEL", "MAINTAINER"].contains(&keyword);
    let is_invalid = |character| character == '\0' || (character == char::REPLACEMENT_CHARACTER && !is_descriptive);
    if instruction.with_heredocs(line).contains(is_invalid) {
        return Err(invalid!("this instruction is not valid UTF-8 text: save the file as UTF-8"));
    }
    Ok(instruction)
}

pub(crate) fn split_first_word(text: &str) -> (&str, &str) {
    let text = text.trim();
    text.split_once(char::is_whitespace).map_or((text, ""), |(word, rest)| (word, rest.trim_start()))
}

/// Parses a boolean as Go does.
pub(crate) fn boolean(text: &str) -> Result<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => Err(invalid!("{text:?} is neither true nor false")),
    }
}

/// Returns the elements of the exec form, or `None` for the shell form.
pub(crate) fn json_array(arguments: &str) -> Option<Vec<String>> {
    arguments.starts_with('[').then(|| coracle_json::from_str(arguments).ok()).flatten()
}

fn read_heredocs(arguments: &str, escape: char, lines: &mut dyn Iterator<Item = &str>) -> Result<Vec<Heredoc>> {
    let mut heredocs = Vec::new();
    let mut words = split_words(arguments, escape).into_iter();
    let mut in_arithmetic = false;
    while let Some(marker) = words.next() {
        // In `$(( 1 << n ))` the operator is a shift.
        in_arithmetic = (in_arithmetic || marker.contains("((")) && !marker.contains("))");
        let operand = marker.trim_start_matches(|digit: char| digit.is_ascii_digit()).strip_prefix("<<");
        let Some(operand) = operand.filter(|operand| !in_arithmetic && !operand.contains(['<', ')'])) else { continue };
        let strips_tabs = operand.starts_with('-');
        let quoted = match &operand[usize::from(strips_tabs)..] {
            "" => words.next().unwrap_or_default(),
            quoted => quoted,
        };
        let name = unquote(quoted.split([';', '>', '|', '&']).next().unwrap_or_default(), escape)?;
        if name.is_empty() {
            continue;
        }
        let mut content = String::new();
        loop {
            let line = lines
                .next()
                .ok_or_else(|| invalid!("unterminated heredoc: no line is just {name}, without spaces around it"))?;
            let line = if strips_tabs { line.trim_start_matches('\t') } else { line };
            if line == name {
                break;
            }
            content.extend([line, "\n"]);
        }
        let expands = !quoted.contains(['"', '\'', escape]);
        heredocs.push(Heredoc { marker: marker.to_owned(), name, content, expands });
    }
    Ok(heredocs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(bytes: &[u8]) -> Vec<String> {
        let instructions = parse("Dockerfile", &decode(bytes)).unwrap();
        instructions.iter().map(|it| format!("{} {}", it.line, it.with_heredocs(&it.text))).collect()
    }

    #[test]
    fn accepts_files_as_editors_save_them() {
        let text = "# syntax=docker/dockerfile:1\nfrom base\n\n  Run a \\ \n  # comment\n\n  && b\nRUN <<EOF\nc\nEOF\nCMD d \\";
        let expected = ["2 FROM base", "4 RUN a   && b", "8 RUN <<EOF\nc\nEOF", "11 CMD d"];
        let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(texts(&utf16), expected);
        for ending in ["\n", "\r\n", "\r"] {
            assert_eq!(texts(format!("\u{feff}{}", text.replace('\n', ending)).as_bytes()), expected);
        }
        assert_eq!(texts(b"# escape=`\n# caf\xe9\nRUN a\\`\nb"), ["3 RUN a\\b"]);
    }

    #[test]
    fn finds_heredocs_anywhere_in_a_command() {
        let text = "RUN cat <<A >a && cat <<-'B' \"<<C\" <<<d $(( 1 << 2 ))\n# one\nA\n\ttwo\n\tB\nRUN cat << D\nD\n";
        let instructions = parse("Dockerfile", text).unwrap();
        let heredocs = instructions.iter().flat_map(|it| &it.heredocs);
        let heredocs: Vec<_> = heredocs.map(|it| (it.name.as_str(), it.content.as_str(), it.expands)).collect();
        assert_eq!(heredocs, [("A", "# one\n", true), ("B", "two\n", false), ("D", "", true)]);
    }

    #[test]
    fn accepts_the_standard_frontend_from_any_registry() {
        for image in ["mirror.example:5000/docker/dockerfile:1.7-labs", "docker/dockerfile@sha256:00 # pinned", ""] {
            assert!(parse("f", &format!("# syntax={image}\nFROM a")).is_ok(), "{image}");
        }
        assert_eq!(texts(b"MAINTAINER Andr\xe9\nCMD").len(), 2);
    }

    #[test]
    fn rejects_with_file_and_line() {
        for (text, expected) in [
            ("FROM a\n\nCOPYY a b", "f:3: unknown instruction: COPYY"),
            ("FROM a\nRUN --chown=a a", "f:2: RUN --chown is not supported"),
            ("COPY --from a b c", "f:1: COPY --from needs a value, as in --from=VALUE"),
            ("COPY --from=a --from=b c d", "f:1: COPY --from is given twice"),
            ("WORKDIR", "f:1: WORKDIR requires at least one argument"),
            ("RUN <<EOF\na\n EOF", "f:1: unterminated heredoc: no line is just EOF, without spaces around it"),
            ("ONBUILD from a", "f:1: FROM is not allowed as an ONBUILD trigger"),
            ("# syntax=other/frontend", "f:1: the frontend other/frontend is not supported: only docker/dockerfile is"),
            ("ENV a=\u{fffd}", "f:1: this instruction is not valid UTF-8 text: save the file as UTF-8"),
        ] {
            assert_eq!(parse("f", text).unwrap_err().to_string(), expected);
        }
    }
}
