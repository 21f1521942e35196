//! Parses the records that the shim writes.

/// A piece of a container's output.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogRecord {
    /// RFC 3339 with nanoseconds.
    pub time: String,
    /// Whether it went to standard error.
    pub is_stderr: bool,
    /// With its newline, if it had one.
    pub text: Vec<u8>,
}

impl LogRecord {
    /// Replaces this record by a line of a log, which ends with a newline. Returns `None` for a line that a full disk has
    /// cut short.
    pub(crate) fn parse(&mut self, line: &[u8]) -> Option<()> {
        self.text.clear();
        let time = match line.strip_prefix(br#"{"log":""#) {
            Some(rest) => self.parse_json(rest)?,
            None => self.parse_cri(line)?,
        };
        self.time.clear();
        self.time.push_str(std::str::from_utf8(time).ok()?);
        Some(())
    }

    /// Parses `<time> <stream> <F|P> <text>`, where `P` marks text without a newline. Returns the time.
    fn parse_cri<'a>(&mut self, line: &'a [u8]) -> Option<&'a [u8]> {
        let mut fields = line.splitn(4, |byte| *byte == b' ');
        let time = fields.next()?;
        self.is_stderr = fields.next()? == b"stderr";
        let tag = fields.next()?;
        let text = fields.next()?;
        self.text.extend_from_slice(if tag == b"P" { text.strip_suffix(b"\n")? } else { text });
        Some(time)
    }

    /// Parses `<text>","stream":"<stream>",...,"time":"<time>"}`. Returns the time.
    fn parse_json<'a>(&mut self, line: &'a [u8]) -> Option<&'a [u8]> {
        let rest = unescape(line, &mut self.text)?;
        self.is_stderr = rest.starts_with(br#","stream":"stderr""#);

        let rest = rest.strip_suffix(b"\"}\n")?;
        let (before, time) = rest.split_at_checked(rest.len().checked_sub(TIME_BYTES)?)?;
        before.ends_with(br#","time":""#).then_some(time)
    }
}

/// The shim writes all nine digits of the nanoseconds.
pub(super) const TIME_BYTES: usize = "2006-01-02T15:04:05.000000000Z".len();

/// Decodes a JSON string with the shim's escapes, and returns what follows its closing quote.
fn unescape<'a>(mut text: &'a [u8], to: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        let (plain, rest) = text.split_at(coracle_json::plain_len(text));
        to.extend_from_slice(plain);
        text = match rest {
            [b'"', rest @ ..] => return Some(rest),
            [b'\\', b'u', rest @ ..] => {
                let (digits, rest) = rest.split_at_checked(4)?;
                let code = u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
                to.extend_from_slice(char::from_u32(code)?.encode_utf8(&mut [0; 4]).as_bytes());
                rest
            }
            [b'\\', escaped, rest @ ..] => {
                to.push(match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    other => *other,
                });
                rest
            }
            _ => return None,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_json_record_and_no_part_of_it() {
        let time = "2026-01-02T03:04:05.000000006Z";
        let line = format!(r#"{{"log":"\"\\\u001b\ufffd\r\n","stream":"stderr","attrs":{{"a":"b"}},"time":"{time}"}}"#);
        let mut record = LogRecord::default();
        for length in 0..=line.len() {
            let parsed = record.parse(format!("{}\n", &line[..length]).as_bytes());
            assert_eq!(parsed.is_some(), length == line.len(), "{length}");
        }
        assert_eq!(record, LogRecord { time: time.into(), is_stderr: true, text: "\"\\\x1b\u{fffd}\r\n".into() });
    }
}
