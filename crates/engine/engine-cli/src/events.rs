//! `events`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use coracle_engine::{Event, parse};
use coracle_format::Template;
use coracle_host::info::now_nanos;
use coracle_json::json;
use coracle_location::ClusterLocation;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::flags::values;
use crate::{open, print, timestamp};

#[derive(Debug, Args)]
pub struct Events {
    #[command(flatten)]
    location: ClusterLocation,
    /// Starts with past events from a time on: a duration such as 10m, seconds since 1970, or 2026-01-02T13:23:37Z.
    #[arg(long, value_name = "TIME", value_parser = parse::time)]
    since: Option<i64>,
    /// Exits at a time, given as for --since. Alone, it also prints all past events that are kept.
    #[arg(long, value_name = "TIME", value_parser = parse::time)]
    until: Option<i64>,
    /// Selects by type, event, container, image, network, volume or label.
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = values::key_value)]
    filter: Vec<(String, String)>,
    /// `json`, or a Go template such as '{{.Action}} {{.Actor.Attributes.name}}'.
    #[arg(long, value_name = "TEMPLATE")]
    format: Option<String>,
}

impl Events {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        Event::check_filters(&self.filter)?;
        let template = self.format.as_deref().filter(|format| *format != "json").map(Template::parse).transpose()?;
        let mut reader = open(&self.location)?.events(self.since.or(self.until.map(|_| 0)))?;
        loop {
            let left = self.until.map(|until| until.saturating_sub(now_nanos()));
            while let Some(event) = reader.next_event()? {
                if event.matches(&self.filter) && self.until.is_none_or(|until| event.time <= until) {
                    print(&(self.render(&event, template.as_ref())? + "\n"))?;
                }
            }
            let timeout = match left {
                Some(..=0) => return Ok(ExitCode::SUCCESS),
                left => left.and_then(|nanos| Timespec::try_from(Duration::from_nanos(nanos.unsigned_abs())).ok()),
            };
            rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&reader, PollFlags::IN)], timeout.as_ref()))?;
        }
    }

    fn render(&self, event: &Event, template: Option<&Template>) -> Result<String> {
        let mut value = event.to_value();
        if let Some(template) = template {
            // Templates name the fields of Docker's Go type.
            for (field, key) in [("Status", "status"), ("ID", "id"), ("From", "from"), ("Scope", "scope")] {
                value[field] = json!(value[key].as_str().unwrap_or_default());
            }
            (value["Time"], value["TimeNano"]) = (value["time"].clone(), json!(event.time));
            return Ok(template.render(&value)?);
        }
        if self.format.is_some() {
            return Ok(value.to_string());
        }
        let time = timestamp(event.time).to_zoned(jiff::tz::TimeZone::system());
        let attributes: Vec<_> = event.attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let Event { kind, action, id, .. } = event;
        Ok(format!("{} {kind} {action} {id} ({})", time.strftime("%FT%T%.9f%:z"), attributes.join(", ")))
    }
}
