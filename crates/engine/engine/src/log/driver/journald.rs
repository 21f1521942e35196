//! The driver `journald`. Source: systemd's "Native Journal Protocol", and the fields of Docker's `daemon/logger/journald`.

use super::{Address, Driver, Line, Protocol, Source};
use crate::names::short_id;

const SOCKET: &str = "/run/systemd/journal/socket";

struct Journald;

pub(super) fn driver() -> Driver {
    Driver::new(Box::new(Journald), Address::Unix(vec![SOCKET.into()]))
}

impl Protocol for Journald {
    fn options(&self) -> &'static [&'static str] {
        &[]
    }

    fn encode(&self, source: &Source, line: &Line<'_>, to: &mut Vec<u8>) -> Option<String> {
        write_field("MESSAGE", line.text, to);
        let mut field = |name: &str, value: &str| write_field(name, value.as_bytes(), to);
        field("PRIORITY", if line.is_stderr { "3" } else { "6" });
        field("SYSLOG_IDENTIFIER", &source.tag);
        field("SYSLOG_TIMESTAMP", &line.time.to_string());
        field("CONTAINER_ID", short_id(&source.id));
        field("CONTAINER_ID_FULL", &source.id);
        field("CONTAINER_NAME", &source.name);
        field("CONTAINER_TAG", &source.tag);
        field("CONTAINER_LOG_EPOCH", &source.run_id);
        field("CONTAINER_LOG_ORDINAL", &line.number.to_string());
        field("IMAGE_NAME", &source.image);

        if let Some(part) = line.part {
            field("CONTAINER_PARTIAL_ID", &source.message_id(part.first));
            field("CONTAINER_PARTIAL_ORDINAL", &part.ordinal.to_string());
            field("CONTAINER_PARTIAL_LAST", &part.is_last.to_string());
            if !part.is_last {
                field("CONTAINER_PARTIAL_MESSAGE", "true");
            }
        }

        for (name, value) in &source.attributes {
            let name = name.to_ascii_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            // Names with a leading underscore are journald's own, and an empty name would end the entry.
            let name = name.trim_start_matches('_');
            if !name.is_empty() {
                field(name, value);
            }
        }
        None
    }
}

fn write_field(name: &str, value: &[u8], to: &mut Vec<u8>) {
    to.extend_from_slice(name.as_bytes());
    if value.contains(&b'\n') {
        to.push(b'\n');
        to.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        to.push(b'=');
    }
    to.extend_from_slice(value);
    to.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_cannot_add_fields() {
        let attributes = [("_a.b", "1\nC=2"), ("é", "\n")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let source = Source { attributes: attributes.into(), ..Source::default() };
        let line = Line { text: b"", time: jiff::Timestamp::UNIX_EPOCH, is_stderr: false, number: 1, part: None };
        let mut message = Vec::new();
        Journald.encode(&source, &line, &mut message);
        assert!(message.ends_with(b"IMAGE_NAME=\nA_B\n\x05\0\0\0\0\0\0\x001\nC=2\n"));
    }
}
