//! Timestamps in API formats, UIDs and random name suffixes.

use jiff::Timestamp;
use jiff::tz::Offset;

pub(crate) fn now() -> Timestamp {
    Timestamp::now()
}

/// Formats a `metav1.Time`: RFC 3339 with seconds.
pub(crate) fn rfc3339(time: Timestamp) -> String {
    format_time(time, 6)
}

/// Formats a `metav1.MicroTime`: RFC 3339 with microseconds.
pub(crate) fn rfc3339_micro(time: Timestamp) -> String {
    format_time(time, 7)
}

/// Formats the first `parts` fields, from year to microseconds, of a time in the Common Era. Avoids `fmt`, because
/// every request formats several timestamps.
fn format_time(time: Timestamp, parts: usize) -> String {
    let time = Offset::UTC.to_datetime(time);
    let unsigned = |part: i8| u32::from(part.unsigned_abs());
    // Each value with the offset of its last digit.
    let fields = [
        (u32::from(time.year().unsigned_abs()), 3),
        (unsigned(time.month()), 6),
        (unsigned(time.day()), 9),
        (unsigned(time.hour()), 12),
        (unsigned(time.minute()), 15),
        (unsigned(time.second()), 18),
        (time.subsec_nanosecond().unsigned_abs() / 1000, 25),
    ];
    let mut text = *b"0000-00-00T00:00:00.000000";
    let mut end = 0;
    for (mut number, last) in fields.into_iter().take(parts) {
        end = last + 1;
        for digit in text[..end].iter_mut().rev() {
            if number == 0 {
                break;
            }
            *digit += (number % 10) as u8;
            number /= 10;
        }
    }
    let mut out = String::with_capacity(end + 1);
    out.push_str(std::str::from_utf8(&text[..end]).unwrap_or_default());
    out.push('Z');
    out
}

pub(crate) fn now_text() -> String {
    rfc3339(now())
}

pub(crate) fn uid() -> String {
    // Use the thread-local generator, to avoid a system call per UUID.
    uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string()
}

/// Characters used in generated names. Source: `k8s.io/apimachinery/pkg/util/rand`.
const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

pub(crate) fn random_suffix(len: usize) -> String {
    (0..len).map(|_| char::from(ALPHABET[rand::random_range(0..ALPHABET.len())])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_match_jiff() {
        for text in [
            "1969-12-31T23:59:59.123456789Z",
            "1970-01-01T00:00:00Z",
            "2026-02-09T03:04:05.000999Z",
            "9999-12-30T00:00:00.5Z",
        ] {
            let time: Timestamp = text.parse().expect("a time");
            assert_eq!(rfc3339(time), format!("{:.0}", time));
            assert_eq!(rfc3339_micro(time), format!("{:.6}", time));
        }
    }
}
