//! The server's clock, in the forms of the wire.

use jiff::Timestamp;
use jiff::tz::Offset;

pub(crate) fn now() -> Timestamp {
    Timestamp::now()
}

/// RFC 3339, seconds: `metav1.Time`.
pub(crate) fn rfc3339(time: Timestamp) -> String {
    written(time, 6)
}

/// RFC 3339, microseconds: `metav1.MicroTime`.
pub(crate) fn rfc3339_micro(time: Timestamp) -> String {
    written(time, 7)
}

/// The first `parts` of a time of our era, from the year down to microseconds. Each request writes several times.
fn written(time: Timestamp, parts: usize) -> String {
    let time = Offset::UTC.to_datetime(time);
    let small = |part: i8| u32::from(part.unsigned_abs());
    // With the place of the last digit.
    let all = [
        (u32::from(time.year().unsigned_abs()), 3),
        (small(time.month()), 6),
        (small(time.day()), 9),
        (small(time.hour()), 12),
        (small(time.minute()), 15),
        (small(time.second()), 18),
        (time.subsec_nanosecond().unsigned_abs() / 1000, 25),
    ];
    let mut text = *b"0000-00-00T00:00:00.000000";
    let mut end = 0;
    for (mut number, last) in all.into_iter().take(parts) {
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
    // The generator of this thread: each UUID by itself would ask the kernel.
    uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string()
}

/// Letters of generated names. Source: `k8s.io/apimachinery/pkg/util/rand`.
const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

pub(crate) fn random_suffix(len: usize) -> String {
    (0..len).map(|_| char::from(ALPHABET[rand::random_range(0..ALPHABET.len())])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_written_as_elsewhere() {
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
