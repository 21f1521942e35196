//! `logs`.

use std::io::{self, BufWriter, Write};
use std::os::fd::AsFd as _;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Args;
use coracle_engine::{LogRecord, LogRecords, LogSelection};
use coracle_location::ClusterLocation;
use jiff::{SignedDuration, Timestamp, civil, tz::TimeZone};

#[derive(Debug, Args)]
pub struct Logs {
    #[command(flatten)]
    location: ClusterLocation,
    /// Keeps printing until the container exits.
    #[arg(long, short)]
    follow: bool,
    /// Number of lines to print from the end.
    #[arg(long, short = 'n', value_name = "NUMBER", default_value = "all", value_parser = line_count)]
    #[arg(allow_negative_numbers = true)]
    tail: usize,
    /// Prefixes each line with its time.
    #[arg(long, short)]
    timestamps: bool,
    /// Skips lines before a time (RFC 3339 or Unix seconds) or older than a duration such as 10m.
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Skips lines after a time, given as for --since.
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<Timestamp>,
    /// Name, ID or unique ID prefix.
    container: String,
}

fn line_count(text: &str) -> Result<usize> {
    Ok(if text == "all" { usize::MAX } else { usize::try_from(text.parse::<i64>()?).unwrap_or(usize::MAX) })
}

fn time(text: &str) -> Result<Timestamp> {
    if let Ok(seconds) = text.parse::<f64>() {
        return Ok(Timestamp::from_duration(SignedDuration::try_from_secs_f64(seconds)?)?);
    }
    if let Ok(age) = text.parse::<SignedDuration>() {
        return Ok(Timestamp::now().checked_sub(age)?);
    }
    let local = || Some(text.parse::<civil::DateTime>().ok()?.to_zoned(TimeZone::system()).ok()?.timestamp());
    text.parse().ok().or_else(local).context("use a time such as 2026-01-02T13:23:37Z, or a duration such as 42m")
}

impl Logs {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let is_ordered = self.since.zip(self.until).is_none_or(|(since, until)| since <= until);
        anyhow::ensure!(is_ordered, "--since is later than --until");

        let engine = crate::open(&self.location)?;
        let container = engine.container(&self.container)?;
        let mut waiter = if self.follow { engine.waiter(&container)? } else { None };
        let tail = Some(self.tail).filter(|tail| *tail != usize::MAX);
        let selection = LogSelection { tail, follows: self.follow, since: self.since, until: self.until };
        let mut log = LogRecords::open(&container, selection)?;
        let mut stdout = BufWriter::new(io::stdout().lock());
        loop {
            while let Some(record) = log.next_record()? {
                if record.is_stderr {
                    // The flush keeps the order of both streams on a terminal.
                    stdout.flush()?;
                    self.print(record, &mut io::stderr())?;
                } else {
                    self.print(record, &mut stdout)?;
                }
            }
            stdout.flush()?;

            let Some(exit) = &waiter else { return Ok(ExitCode::SUCCESS) };
            if !log.wait(exit, stdout.get_ref().as_fd())? {
                waiter = None;
            }
        }
    }

    fn print(&self, record: &LogRecord, to: &mut dyn Write) -> io::Result<()> {
        if self.timestamps {
            to.write_all(&[record.time.as_bytes(), b" ", &record.text].concat())
        } else {
            to.write_all(&record.text)
        }
    }
}
