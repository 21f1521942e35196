//! Parses the env files of `fileKeyRef`: lines of `NAME='value'`, where a value may span lines. Source: KEP-3721,
//! kubelet `util/env`.

/// Returns the value of `key`, which is empty if it is not set, or `None` if the file is malformed.
pub(crate) fn value_of(file: &str, key: &str) -> Option<String> {
    let mut lines = file.lines();
    while let Some(line) = lines.next() {
        let line = line.trim_start_matches([' ', '\t']);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = line.split_once('=')?;
        if name.is_empty() || name.ends_with([' ', '\t']) {
            return None;
        }
        if value.starts_with([' ', '\t']) {
            // As in a shell, whitespace after `=` assigns the empty string.
            if name == key {
                return Some(String::new());
            }
            continue;
        }
        let mut text = String::new();
        let mut rest = value.strip_prefix('\'')?;
        let after = loop {
            if let Some((last, after)) = rest.split_once('\'') {
                text.push_str(last);
                break after.trim_start_matches([' ', '\t']);
            }
            text.push_str(rest);
            text.push('\n');
            rest = lines.next()?;
        };
        if !after.is_empty() && !after.starts_with('#') {
            return None;
        }
        if name == key {
            return Some(text);
        }
    }
    Some(String::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_must_be_quoted() {
        for (file, expected) in [
            ("# c\n\n  A='1' # one\nB='x'", Some("x")),
            ("A='1\n2'\nB='3\n $4'", Some("3\n $4")),
            ("B= '1'", Some("")),
            ("A='1'", Some("")),
            ("B=1", None),
            ("B ='1'", None),
            ("A='1'x\nB='1'", None),
            ("B='1", None),
            ("B", None),
        ] {
            assert_eq!(value_of(file, "B").as_deref(), expected, "{file}");
        }
    }
}
