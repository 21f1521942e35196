//! Encodes the records of a log, and gives each its time.

use coracle_api_meta::calendar::civil;

const SECOND_NANOS: i64 = 1_000_000_000;

/// A line of output, or a part of one.
pub(super) struct Record<'a> {
    pub stream: &'static str,
    /// Without the newline.
    pub text: &'a [u8],
    pub ends_line: bool,
}

impl Record<'_> {
    /// Appends `<time> <stream> <F|P> <text>`. Source: KEP-1977 and kubelet `pkg/kubelet/kuberuntime/logs`.
    pub fn write_cri(&self, time: &[u8], to: &mut Vec<u8>) {
        to.extend_from_slice(time);
        to.push(b' ');
        to.extend_from_slice(self.stream.as_bytes());
        to.extend_from_slice(if self.ends_line { b" F " } else { b" P " });
        to.extend_from_slice(self.text);
        to.push(b'\n');
    }

    /// Appends a line of JSON. `attributes` is an object, or empty. Source: Docker's `jsonlog`.
    pub fn write_json(&self, time: &[u8], attributes: &[u8], to: &mut Vec<u8>) {
        to.extend_from_slice(br#"{"log":""#);
        for chunk in self.text.utf8_chunks() {
            escape(chunk.valid().as_bytes(), to);
            for _ in chunk.invalid() {
                to.extend_from_slice(br"\ufffd");
            }
        }
        to.extend_from_slice(if self.ends_line { br#"\n","stream":""# } else { br#"","stream":""# });
        to.extend_from_slice(self.stream.as_bytes());
        to.push(b'"');

        if !attributes.is_empty() {
            to.extend_from_slice(br#","attrs":"#);
            to.extend_from_slice(attributes);
        }
        to.extend_from_slice(br#","time":""#);
        to.extend_from_slice(time);
        to.extend_from_slice(b"\"}\n");
    }
}

/// Gives out increasing times, because collectors drop a line that is not newer than the line before it.
#[derive(Default)]
pub(super) struct Times {
    last: i64,
    /// `last` as RFC 3339 with nanoseconds, in UTC.
    text: Vec<u8>,
}

impl Times {
    /// Returns the time of a record that was read at `now`. A clock that was set back by more than a second is followed.
    pub fn advance(&mut self, now: i64) -> &[u8] {
        if self.text.is_empty() || now > self.last || now < self.last - SECOND_NANOS {
            self.last = now;
            self.text = timestamp(now).into_bytes();
            return &self.text;
        }

        // Most lines take this path, and counting up the digits is much cheaper than formatting.
        self.last += 1;
        let mut digits = self.text.as_mut_slice();
        while let [rest @ .., digit] = digits {
            match *digit {
                b'Z' => {}
                b'9' => *digit = b'0',
                b'.' => break,
                _ => {
                    *digit += 1;
                    break;
                }
            }
            digits = rest;
        }
        if self.last % SECOND_NANOS == 0 {
            self.text = timestamp(self.last).into_bytes();
        }
        &self.text
    }
}

fn escape(mut text: &[u8], to: &mut Vec<u8>) {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    loop {
        let (plain, rest) = text.split_at(coracle_json::plain_len(text));
        to.extend_from_slice(plain);
        let [byte, rest @ ..] = rest else { return };
        match byte {
            b'"' | b'\\' => to.extend_from_slice(&[b'\\', *byte]),
            b'\r' => to.extend_from_slice(br"\r"),
            _ => to.extend_from_slice(&[
                b'\\',
                b'u',
                b'0',
                b'0',
                HEX[usize::from(byte >> 4)],
                HEX[usize::from(byte & 15)],
            ]),
        }
        text = rest;
    }
}

/// Formats a time as RFC 3339 with nanoseconds, in UTC.
fn timestamp(nanos: i64) -> String {
    let seconds = nanos.div_euclid(SECOND_NANOS);
    let fraction = nanos.rem_euclid(SECOND_NANOS);
    let days = seconds.div_euclid(86_400);
    let second = seconds.rem_euclid(86_400);
    let (year, month, day) = civil(days);
    let hour = second / 3600;
    let minute = second / 60 % 60;
    let second = second % 60;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{fraction:09}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_timestamps() {
        let check = |nanos, expected| assert_eq!(timestamp(nanos), expected);
        check(0, "1970-01-01T00:00:00.000000000Z");
        check(1_709_164_800_000_000_001, "2024-02-29T00:00:00.000000001Z");
        check(1_767_225_599_999_999_999, "2025-12-31T23:59:59.999999999Z");
    }

    #[test]
    fn times_increase_unless_the_clock_is_set_back() {
        let mut times = Times::default();
        let start = 60 * SECOND_NANOS - 150;
        for count in 0..300 {
            assert_eq!(times.advance(start), timestamp(start + count).as_bytes());
        }
        assert_eq!(times.advance(start + 1), timestamp(start + 300).as_bytes());
        assert_eq!(times.advance(7), timestamp(7).as_bytes());
    }

    #[test]
    fn any_bytes_become_valid_json() {
        let mut line = Vec::new();
        let record = Record { stream: "stderr", text: b"\"\\\x1b\xff\xc3\xa9\r", ends_line: true };
        record.write_json(b"T", br#"{"a":"b"}"#, &mut line);
        let expected = r#"{"log":"\"\\\u001b\ufffdé\r\n","stream":"stderr","attrs":{"a":"b"},"time":"T"}"#;
        assert_eq!(String::from_utf8(line).unwrap(), format!("{expected}\n"));
    }
}
