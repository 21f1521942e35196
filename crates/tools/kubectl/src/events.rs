//! `events`.

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;
use jiff::Timestamp;

use crate::describe::event_age;
use crate::listing::{CHUNK_OBJECTS, Listing};
use crate::output::{Columns, PrintFlags, escape_control};
use crate::session::Session;

#[derive(Debug, Args)]
pub struct Options {
    /// Only the Events of this object.
    #[arg(long = "for", value_name = "TYPE/NAME")]
    object: Option<String>,
    /// Only `Normal` or `Warning` Events.
    #[arg(long, value_delimiter = ',')]
    types: Vec<String>,
    /// All namespaces.
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Watches for more after listing.
    #[arg(long, short)]
    watch: bool,
    /// Omits the headers.
    #[arg(long)]
    no_headers: bool,
    /// Events in each request; 0 for all.
    #[arg(long, value_name = "COUNT", default_value_t = CHUNK_OBJECTS)]
    chunk_size: u32,
    #[command(flatten)]
    print: PrintFlags,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let printer = options.print.printer()?;
    let types: Vec<String> = options.types.iter().map(|name| name.to_lowercase()).collect();
    ensure!(types.iter().all(|name| name == "normal" || name == "warning"), "valid --types are Normal or Warning");
    let is_wanted = |event: &Value| types.is_empty() || types.contains(&event.str_at(&["type"]).to_lowercase());

    let api = session.core("events", if options.all_namespaces { "" } else { &session.namespace });
    let listing = Listing { chunk: options.chunk_size, ..Listing::new("", &options.fields(session).await?) };
    let mut columns = Columns::default();
    let mut heading = (!options.no_headers)
        .then_some(["NAMESPACE", "LAST SEEN", "TYPE", "REASON", "OBJECT", "MESSAGE"].map(String::from));
    let mut print_rows = |events: &[Value]| {
        let rows = heading.take().into_iter().chain(events.iter().map(row));
        print!(
            "{}",
            columns.render(&rows.map(|row| row[usize::from(!options.all_namespaces)..].to_vec()).collect::<Vec<_>>())
        );
    };

    if options.watch {
        let mut show = |kind: &str, event: Value| {
            match printer.is_default() {
                _ if kind == "DELETED" || !is_wanted(&event) => {}
                true => print_rows(&[event]),
                false => printer.print(&event)?,
            }
            Ok(false)
        };
        return listing.watch(&api, "", &mut show).await.map(drop);
    }

    let mut events = listing.objects(&api).await?;
    events.retain(is_wanted);
    events.sort_by_key(last_seen);
    match events.is_empty() {
        true if options.all_namespaces => eprintln!("No events found."),
        true => eprintln!("No events found in {} namespace.", session.namespace),
        false if printer.is_default() => print_rows(&events),
        false => printer.print(&json!({"apiVersion": "v1", "kind": "EventList", "metadata": {}, "items": events}))?,
    }
    Ok(())
}

impl Options {
    async fn fields(&self, session: &Session) -> Result<String> {
        let Some(object) = &self.object else { return Ok(String::new()) };
        let (kind, name) = object.split_once('/').context("--for must be in resource/name form")?;
        let resource = session.discovery().await?.find(kind)?;
        Ok(format!(
            "involvedObject.kind={},involvedObject.apiVersion={},involvedObject.name={name}",
            resource.kind,
            resource.api_version()
        ))
    }
}

pub fn last_seen(event: &Value) -> Option<Timestamp> {
    [&event["series"]["lastObservedTime"], &event["lastTimestamp"], &event["eventTime"]]
        .iter()
        .find_map(|time| time.as_str()?.parse().ok())
}

fn row(event: &Value) -> [String; 6] {
    let object = ["kind", "name"].map(|field| event.str_at(&["involvedObject", field])).join("/");
    let [kind, reason, message] = ["type", "reason", "message"].map(|field| event.str_at(&[field]).trim());
    [event.namespace(), &event_age(event, Timestamp::now()), kind, reason, &object, message].map(escape_control)
}
