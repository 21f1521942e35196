//! The driver `syslog`. Source: RFC 3164, RFC 5424, RFC 5425, and the options of Docker's `daemon/logger/syslog`.

use std::path::PathBuf;

use jiff::tz::TimeZone;

use super::address::Tls;
use super::{Address, Driver, Line, Protocol, Source};
use crate::{Error, LogConfig, Result};

const SCHEMES: [&str; 5] = ["tcp", "tcp+tls", "udp", "unix", "unixgram"];
const PORT: u16 = 514;
const LOCAL_SOCKETS: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];
/// By their numbers.
const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp", "", "", "",
    "", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
];
const FACILITY_DAEMON: usize = 3;
const SEVERITY_ERROR: usize = 3;
const SEVERITY_INFO: usize = 6;

#[derive(Clone, Copy)]
enum Format {
    /// Like RFC 3164, without the host's name.
    Local,
    Rfc3164,
    /// With the pattern of its time.
    Rfc5424(&'static str),
}

struct Syslog {
    facility: usize,
    format: Format,
    /// Whether each message follows its length.
    counts_octets: bool,
    zone: TimeZone,
}

pub(super) fn driver(config: &LogConfig) -> Result<Driver> {
    let address = config.parsed("syslog-address", |url| Address::parse(url, &SCHEMES, PORT))?;
    let mut address = address.unwrap_or_else(|| Address::Unix(LOCAL_SOCKETS.map(PathBuf::from).into()));
    if let Address::Tls(_, _, settings) = &mut address {
        *settings = tls(config)?;
    }

    let facility = config.parsed("syslog-facility", |text| {
        let number = text.parse().ok().filter(|number| *number < FACILITIES.len());
        number.or_else(|| FACILITIES.iter().position(|name| *name == text))
    })?;
    let format = config.parsed("syslog-format", |text| match text {
        "rfc3164" => Some(Format::Rfc3164),
        "rfc5424" => Some(Format::Rfc5424("%FT%T%:z")),
        "rfc5424micro" => Some(Format::Rfc5424("%FT%T%.6f%:z")),
        _ => None,
    })?;
    let syslog = Syslog {
        facility: facility.unwrap_or(FACILITY_DAEMON),
        format: format.unwrap_or(Format::Local),
        counts_octets: matches!((&address, format), (Address::Tls(..), Some(Format::Rfc5424(_)))),
        zone: TimeZone::system(),
    };
    Ok(Driver::new(Box::new(syslog), address))
}

impl Protocol for Syslog {
    fn options(&self) -> &'static [&'static str] {
        &[
            "syslog-address",
            "syslog-facility",
            "syslog-format",
            "syslog-tls-ca-cert",
            "syslog-tls-cert",
            "syslog-tls-key",
            "syslog-tls-skip-verify",
        ]
    }

    fn encode(&self, source: &Source, line: &Line<'_>, to: &mut Vec<u8>) -> Option<String> {
        if line.text.is_empty() {
            return None;
        }

        let Source { hostname, pid, .. } = source;
        // A tag may come from an image's label, and must not begin another message.
        let tag = source.tag.replace('\n', " ");
        let priority = self.facility * 8 + if line.is_stderr { SEVERITY_ERROR } else { SEVERITY_INFO };
        let time = line.time.to_zoned(self.zone.clone());
        let header = match self.format {
            Format::Local => format!("<{priority}>{} {tag}[{pid}]: ", time.strftime("%b %e %T")),
            Format::Rfc3164 => format!("<{priority}>{} {hostname} {tag}[{pid}]: ", time.strftime("%b %e %T")),
            Format::Rfc5424(pattern) => {
                let time = time.strftime(pattern).to_string().replace("+00:00", "Z");
                format!("<{priority}>1 {time} {hostname} {tag} {pid} {tag} - ")
            }
        };

        if self.counts_octets {
            to.extend_from_slice(format!("{} ", header.len() + line.text.len() + 1).as_bytes());
        }
        to.extend_from_slice(header.as_bytes());
        to.extend_from_slice(line.text);
        to.push(b'\n');
        None
    }
}

fn tls(config: &LogConfig) -> Result<Tls> {
    let path = |key| config.parsed(key, |text| text.starts_with('/').then(|| PathBuf::from(text)));
    let certificate = path("syslog-tls-cert")?;
    let key = path("syslog-tls-key")?;
    if certificate.is_some() != key.is_some() {
        return Err(Error::Invalid("the log options syslog-tls-cert and syslog-tls-key need each other".to_owned()));
    }

    let skips_verification = config.flag("syslog-tls-skip-verify")?;
    Ok(Tls { ca_file: path("syslog-tls-ca-cert")?, identity: certificate.zip(key), skips_verification })
}
