//! Manages slices through systemd's private D-Bus socket, which needs no bus daemon.
//! Source: org.freedesktop.systemd1(5); D-Bus specification, "Message Protocol".

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use coracle_host::cgroup::Limits;
use coracle_host::{Error, Result};

const SOCKET: &str = "/run/systemd/private";
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(30);
const MESSAGE_BYTES_MAX: usize = 1 << 20;
const MICROS_PER_SECOND: u64 = 1_000_000;
/// Types of messages.
const METHOD_CALL: u8 = 1;
const METHOD_RETURN: u8 = 2;
const ERROR: u8 = 3;
/// The code of the header field that names an error.
const ERROR_NAME: u8 = 4;

/// An error response.
#[derive(Debug, thiserror::Error)]
#[error("{name}: {message}")]
struct BusError {
    name: String,
    message: String,
}

/// Starts the slice unless it exists, and sets its properties.
pub(super) fn set_slice(name: &str, properties: &[(&str, u64)]) -> Result<()> {
    let mut start = Writer::default();
    start.string(name).string("replace").properties(properties).array(|_| {});
    let result = match call("StartTransientUnit", "ssa(sv)a(sa(sv))", &start.0) {
        Err(error) if is_named(&error, "org.freedesktop.systemd1.UnitExists") => {
            let mut set = Writer::default();
            // True: until the next boot.
            set.string(name).number(1).properties(properties);
            call("SetUnitProperties", "sba(sv)", &set.0)
        }
        result => result,
    };
    result.map_err(|error| failed("set up", name, &error))
}

pub(super) fn stop_slice(name: &str) -> Result<()> {
    match call("StopUnit", "ss", &Writer::default().string(name).string("replace").0) {
        Err(error) if !is_named(&error, "org.freedesktop.systemd1.NoSuchUnit") => Err(failed("stop", name, &error)),
        _ => Ok(()),
    }
}

fn is_named(error: &io::Error, name: &str) -> bool {
    error.get_ref().and_then(|inner| inner.downcast_ref::<BusError>()).is_some_and(|error| error.name == name)
}

fn failed(verb: &str, name: &str, error: &io::Error) -> Error {
    let errno = error.raw_os_error().unwrap_or(rustix::io::Errno::IO.raw_os_error());
    Error::new(format!("{verb} {name} through {SOCKET} ({error})"), errno)
}

/// Converts the limits that are not zero. `weight` is what the shares are on cgroup v2.
pub(super) fn properties(limits: &Limits, is_v2: bool, weight: Option<u64>) -> Vec<(&'static str, u64)> {
    let or_infinity = |limit: i64| (limit != 0).then(|| u64::try_from(limit).unwrap_or(u64::MAX));
    // systemd keeps whole percents when it reloads, so round up as runc does.
    let per_second = |quota: u64| {
        quota.checked_mul(MICROS_PER_SECOND)?.checked_div(limits.cpu_period)?.checked_next_multiple_of(10_000)
    };
    let quota = or_infinity(limits.cpu_quota).map(|quota| per_second(quota).unwrap_or(u64::MAX));
    let shares = (limits.cpu_shares != 0).then_some(limits.cpu_shares);
    let all = [
        if is_v2 { ("CPUWeight", shares.and(weight)) } else { ("CPUShares", shares) },
        ("CPUQuotaPerSecUSec", quota),
        (if is_v2 { "MemoryMax" } else { "MemoryLimit" }, or_infinity(limits.memory)),
        ("TasksMax", or_infinity(limits.pids)),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

/// Calls a method of the manager on a new connection.
fn call(method: &str, signature: &str, body: &[u8]) -> io::Result<()> {
    let mut stream = UnixStream::connect(SOCKET)?;
    stream.set_read_timeout(Some(RESPONSE_WAIT_MAX))?;
    // The identity is UID 0, in hexadecimal. systemd may overlook a message that it reads together with BEGIN.
    stream.write_all(b"\0AUTH EXTERNAL 30\r\nBEGIN\r\n")?;
    let mut line = [0; 256];
    let length = stream.read(&mut line)?;
    if !line.starts_with(b"OK ") || !line.get(..length).is_some_and(|line| line.ends_with(b"\r\n")) {
        return Err(io::Error::other("authentication failed"));
    }
    stream.write_all(&message(method, signature, body))?;
    // Signals may come first.
    loop {
        match receive(&mut stream)? {
            (METHOD_RETURN, ..) => return Ok(()),
            (ERROR, fields, body) => return Err(parse_error(&fields, &body)),
            _ => {}
        }
    }
}

fn message(method: &str, signature: &str, body: &[u8]) -> Vec<u8> {
    // Little-endian, no flags, version 1. The serial number follows the length.
    let mut writer = Writer(vec![b'l', METHOD_CALL, 0, 1]);
    writer.number(body.len()).number(1).array(|writer| {
        let manager = "org.freedesktop.systemd1.Manager";
        let fields = [
            (1, "o", "/org/freedesktop/systemd1"),
            (2, "s", manager),
            (3, "s", method),
            (6, "s", "org.freedesktop.systemd1"),
        ];
        for (code, kind, value) in fields {
            writer.align(8).0.push(code);
            writer.signature(kind).string(value);
        }
        writer.align(8).0.push(8);
        writer.signature("g").signature(signature);
    });
    [&writer.align(8).0, body].concat()
}

/// Returns the type of the next message, its header fields and its body.
fn receive(stream: &mut UnixStream) -> io::Result<(u8, Vec<u8>, Vec<u8>)> {
    let mut header = [0; 16];
    stream.read_exact(&mut header)?;
    let [_, kind, _, _, b0, b1, b2, b3, _, _, _, _, f0, f1, f2, f3] = header;
    let [body, fields] = [[b0, b1, b2, b3], [f0, f1, f2, f3]].map(|bytes| u32::from_ne_bytes(bytes) as usize);
    if body.max(fields) > MESSAGE_BYTES_MAX {
        return Err(io::Error::other("the response is too long"));
    }
    let mut content = vec![0; fields.next_multiple_of(8) + body];
    stream.read_exact(&mut content)?;
    let body = content.split_off(content.len() - body);
    Ok((kind, content, body))
}

fn parse_error(fields: &[u8], body: &[u8]) -> io::Error {
    let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
    io::Error::other(BusError { name: text(error_name(fields)), message: text(leading_string(body)) })
}

/// Each header field is aligned to 8 bytes, and has a code, a signature of one type, and a value.
fn error_name(mut fields: &[u8]) -> Option<&[u8]> {
    loop {
        let (&[code, _, kind, _], value) = fields.split_first_chunk::<4>()?;
        let value_bytes = match kind {
            b's' if code == ERROR_NAME => return leading_string(value),
            b's' | b'o' => 4 + leading_string(value)?.len() + 1,
            b'g' => 1 + usize::from(*value.first()?) + 1,
            b'u' => 4,
            _ => return None,
        };
        fields = fields.get((4 + value_bytes).next_multiple_of(8)..)?;
    }
}

fn leading_string(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    rest.get(..u32::from_ne_bytes(*length) as usize)
}

#[derive(Default)]
struct Writer(Vec<u8>);

impl Writer {
    fn align(&mut self, bytes: usize) -> &mut Self {
        self.0.resize(self.0.len().next_multiple_of(bytes), 0);
        self
    }

    fn number(&mut self, number: usize) -> &mut Self {
        self.align(4).0.extend(u32::try_from(number).unwrap_or(u32::MAX).to_le_bytes());
        self
    }

    fn string(&mut self, text: &str) -> &mut Self {
        self.number(text.len()).0.extend(text.bytes().chain([0]));
        self
    }

    fn signature(&mut self, text: &str) -> &mut Self {
        self.0.push(u8::try_from(text.len()).unwrap_or(u8::MAX));
        self.0.extend(text.bytes().chain([0]));
        self
    }

    /// Writes an array of structures.
    fn array(&mut self, write_items: impl FnOnce(&mut Self)) -> &mut Self {
        let length_end = self.number(0).0.len();
        let start = self.align(8).0.len();
        write_items(self);
        let length = u32::try_from(self.0.len() - start).unwrap_or(u32::MAX);
        self.0[length_end - 4..length_end].copy_from_slice(&length.to_le_bytes());
        self
    }

    fn properties(&mut self, numbers: &[(&str, u64)]) -> &mut Self {
        self.array(|writer| {
            // Accounting keeps the controllers enabled where there is no limit.
            for name in ["CPUAccounting", "MemoryAccounting", "TasksAccounting"] {
                writer.align(8).string(name).signature("b").number(1);
            }
            for (name, value) in numbers {
                writer.align(8).string(name).signature("t").align(8).0.extend(value.to_le_bytes());
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_limits_to_properties() {
        let limits =
            Limits { cpu_shares: 1024, cpu_quota: 12_300, cpu_period: 100_000, memory: -1, ..Limits::default() };
        let expected = [("CPUWeight", 100), ("CPUQuotaPerSecUSec", 130_000), ("MemoryMax", u64::MAX)];
        assert_eq!(properties(&limits, true, Some(100)), expected);
        let limits = Limits { cpu_shares: 2, cpu_quota: -1, pids: 9, ..Limits::default() };
        assert_eq!(
            properties(&limits, false, None),
            [("CPUShares", 2), ("CPUQuotaPerSecUSec", u64::MAX), ("TasksMax", 9)]
        );
    }

    #[test]
    fn array_lengths_exclude_the_leading_padding() {
        let mut writer = Writer::default();
        writer.array(|writer| _ = writer.string("a"));
        assert_eq!(writer.0, b"\x06\0\0\0\0\0\0\0\x01\0\0\0a\0");
    }

    #[test]
    fn an_error_is_known_by_its_name_and_not_by_its_message() {
        let fields = b"\x05\x01u\0\x01\0\0\0\x08\x01g\0\x01s\0\0\x07\x01s\0\x02\0\0\0:1\0\0\0\0\0\0\x04\x01s\0\x06\0\0\0Denied\0";
        let error = parse_error(fields, &Writer::default().string("UnitExists").0);
        assert_eq!(error.to_string(), "Denied: UnitExists");
        assert!(is_named(&error, "Denied") && !is_named(&error, "UnitExists"));
        assert_eq!(error_name(&fields[..42]), None);
    }
}
