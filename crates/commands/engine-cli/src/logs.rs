//! `logs`. A log has one record per line: `<time> <stream> <F|P> <text>`, where `P` marks text without a newline.

use std::io::{self, BufRead as _, BufReader, BufWriter, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_engine::LogReader;
use coracle_location::ClusterLocation;
use coracle_tasks::spawn_thread;
use jiff::{SignedDuration, Timestamp, civil, tz::TimeZone};

const FOLLOW_INTERVAL: Duration = Duration::from_millis(50);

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

struct Record<'a> {
    time: &'a str,
    is_stderr: bool,
    /// With its newline, if it had one.
    text: &'a [u8],
}

impl<'a> Record<'a> {
    /// Returns `None` for a line that a full disk has cut short.
    fn parse(line: &'a [u8]) -> Option<Self> {
        let mut fields = line.splitn(4, |byte| *byte == b' ');
        let (time, stream, tag, text) = (fields.next()?, fields.next()?, fields.next()?, fields.next()?);
        let text = if tag == b"P" { text.strip_suffix(b"\n")? } else { text };
        Some(Self { time: std::str::from_utf8(time).ok()?, is_stderr: stream == b"stderr", text })
    }
}

impl Logs {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let engine = crate::open(&self.location)?;
        let container = engine.container(&self.container)?;
        let waiter = if self.follow { engine.waiter(&container)? } else { None };
        let mut log = match LogReader::open(&container.log_path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(ExitCode::SUCCESS),
            other => BufReader::new(other.context("open the container's log")?),
        };
        if self.tail != usize::MAX {
            let count = (&mut log).split(b'\n').try_fold(0_usize, |count, line| line.map(|_| count + 1))?;
            log = BufReader::new(LogReader::open(&container.log_path())?);
            (self.tail..count).try_for_each(|_| log.skip_until(b'\n').map(drop))?;
        }
        let exit = waiter.map(|waiter| spawn_thread("wait", || waiter.wait())).transpose()?;
        let (mut line, mut stdout) = (Vec::new(), BufWriter::new(io::stdout().lock()));
        loop {
            // Checked first, so that the last pass reads everything.
            let is_last = exit.as_ref().is_none_or(std::thread::JoinHandle::is_finished)
                || self.until.is_some_and(|until| until < Timestamp::now());
            while log.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
                self.print(&line, &mut stdout, &mut io::stderr())?;
                line.clear();
            }
            stdout.flush()?;
            if is_last {
                return Ok(ExitCode::SUCCESS);
            }
            std::thread::sleep(FOLLOW_INTERVAL);
        }
    }

    fn print(&self, line: &[u8], stdout: &mut dyn Write, stderr: &mut dyn Write) -> Result<()> {
        let Some(record) = Record::parse(line) else { return Ok(()) };
        if self.since.is_some() || self.until.is_some() {
            let range = self.since.unwrap_or(Timestamp::MIN)..=self.until.unwrap_or(Timestamp::MAX);
            ensure!(!range.is_empty(), "--since is later than --until");
            if !record.time.parse::<Timestamp>().is_ok_and(|time| range.contains(&time)) {
                return Ok(());
            }
        }
        let prefix = if self.timestamps { format!("{} ", record.time) } else { String::new() };
        let text = [prefix.as_bytes(), record.text].concat();
        // The flush keeps the order of both streams on a terminal.
        Ok(if record.is_stderr {
            stdout.flush().and_then(|()| stderr.write_all(&text))
        } else {
            stdout.write_all(&text)
        }?)
    }
}
