//! `get`.

mod sort;
mod table;

use anyhow::{Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_format::JsonPath;
use coracle_json::json;

use self::table::{Layout, Table};
use crate::errors::{Failures, usage};
use crate::listing::{CHUNK_OBJECTS, Listing};
use crate::output::{self, PrintFlags, Printer};
use crate::selection::{Needs, Reference, Selection, Source};
use crate::session::Session;

#[derive(Debug, Args)]
pub struct Options {
    /// Objects to show: `pods`, `pod NAME`, `deploy/web svc/web`, `pods,services` or `all`.
    what: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    print: PrintFlags,
    /// Shows labels as the last column.
    #[arg(long)]
    show_labels: bool,
    /// Omits the headers.
    #[arg(long)]
    no_headers: bool,
    /// Labels to show as columns, separated by commas.
    #[arg(long, short = 'L', value_name = "LABELS", value_delimiter = ',')]
    label_columns: Vec<String>,
    /// Shows the kind before each name.
    #[arg(long)]
    show_kind: bool,
    /// With `=false`, tables have only the name and the age.
    #[arg(long, default_value_t = true)]
    server_print: bool,
    /// Sorts lists by a field, such as `.metadata.creationTimestamp`.
    #[arg(long, value_name = "JSONPATH")]
    sort_by: Option<String>,
    /// Shows a subresource, such as `status` or `scale`.
    #[arg(long, value_name = "NAME")]
    subresource: Option<String>,
    /// Objects in each request for a list; 0 for all.
    #[arg(long, value_name = "COUNT", default_value_t = CHUNK_OBJECTS)]
    chunk_size: u32,
    /// Watches for changes after listing.
    #[arg(long, short)]
    watch: bool,
    /// Watches for changes without listing.
    #[arg(long)]
    watch_only: bool,
    /// Shows the type of each change.
    #[arg(long)]
    output_watch_events: bool,
    /// Does not treat a missing object as an error.
    #[arg(long)]
    ignore_not_found: bool,
    /// Raw URI to request from the server.
    #[arg(long, value_name = "URI")]
    raw: Option<String>,
}

/// An object, with its row if the server sent a table.
#[derive(Clone)]
struct Entry {
    /// Beside a row, it may have only metadata.
    object: Value,
    cells: Value,
    /// Index of its part of the selection.
    part: usize,
}

enum Output<'a> {
    Table(Table<'a>),
    Objects(Printer),
}

struct Getter<'a> {
    session: &'a Session,
    options: &'a Options,
    parts: Vec<Reference>,
    /// The server's column definitions for each part.
    columns: Vec<Value>,
    /// Of the last list.
    version: String,
    output: Output<'a>,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let Options { what, selection, print, .. } = options;
    let watches = options.watch || options.watch_only;
    if let Some(uri) = &options.raw {
        let has_others = watches || !what.is_empty() || !print.output.is_empty() || !selection.files.is_empty();
        return crate::raw::request(session, http::Method::GET, uri, selection, has_others).await;
    }
    options.validate(watches)?;

    let layout = Layout::parse(print)?;
    let needs = Needs { source: Source::Server, implies_all: true, chunk: options.chunk_size };
    let (parts, mut failures) = selection.references(session, what, needs).await?;
    let has_kinds = parts.windows(2).any(|pair| pair[0].target.resource != pair[1].target.resource);
    let output = match layout {
        Some(layout) => Output::Table(Table::new(options, layout, has_kinds || options.show_kind)),
        None => Output::Objects(print.printer()?),
    };
    ensure!(!watches || !has_kinds || !selection.files.is_empty(), "you may only specify a single resource type");
    ensure!(
        !watches || parts.len() < 2,
        "watch is only supported on individual resources and resource collections - more than 1 resource was found"
    );

    let columns = vec![Value::Null; parts.len()];
    let mut getter = Getter { session, options, parts, columns, version: String::new(), output };
    let mut entries = Vec::new();
    for part in 0..getter.parts.len() {
        entries.extend(failures.note(getter.fetch(part).await).unwrap_or_default());
    }
    if options.ignore_not_found {
        failures.ignore_not_found();
    }
    if let Some(path) = options.sort_by.as_ref().filter(|path| !path.is_empty()) {
        entries = sort::by_field(entries, &JsonPath::parse_path(path)?, path)?;
    }

    if !watches {
        return getter.print(entries, failures);
    }
    failures.finish()?;
    getter.watch(entries).await
}

impl Options {
    fn validate(&self, watches: bool) -> Result<()> {
        if self.what.is_empty() && self.selection.files.is_empty() {
            eprintln!(
                "You must specify the type of resource to get. Use \"kubectl api-resources\" for a complete list of supported resources.\n"
            );
            bail!(usage(
                "get",
                "Required resource not specified.\nUse \"kubectl explain <resource>\" for a detailed description of that resource (e.g. kubectl explain pods)."
            ));
        }
        let format = self.print.output.as_str();
        ensure!(
            !self.show_labels || matches!(format, "" | "wide"),
            "--show-labels option cannot be used with {format} printer"
        );
        ensure!(
            self.label_columns.is_empty() || !format.starts_with("custom-columns"),
            "--label-columns option cannot be used with {format} printer"
        );
        ensure!(
            watches || !self.output_watch_events,
            usage("get", "--output-watch-events option can only be used with --watch or --watch-only")
        );
        match (&self.sort_by, self.watch_only) {
            (Some(_), true) => eprintln!("warning: --watch-only requested, --sort-by will be ignored"),
            (Some(_), false) if watches => {
                eprintln!("warning: --watch requested, --sort-by will be ignored for watch events received")
            }
            _ => {}
        }
        Ok(())
    }
}

impl Getter<'_> {
    async fn fetch(&mut self, part: usize) -> Result<Vec<Entry>> {
        let Reference { target, listing } = &mut self.parts[part];
        if matches!(&self.output, Output::Table(table) if table.is_rendered_by_server()) {
            let client = table::requesting(&self.session.client, self.options.sort_by.is_some());
            target.api = target.resource.api(&client, target.object.namespace());
        }
        if let Some(listing) = listing {
            ensure!(self.options.subresource.is_none(), "subresource cannot be used when bulk resources are specified");
            let list = listing.fetch(&target.api).await?;
            self.version = list.resource_version().to_owned();
            return Ok(self.entries(part, &list));
        }

        let mut read = target.clone();
        read.subresource = self.options.subresource.clone().unwrap_or_default();
        read.refresh().await?;
        let labels = self.options.selection.labels()?;
        Ok(self.entries(part, &read.object).into_iter().filter(|entry| labels.matches(entry.object.labels())).collect())
    }

    fn entries(&mut self, part: usize, response: &Value) -> Vec<Entry> {
        let entry = |object: &Value, cells: &Value| Entry { object: object.clone(), cells: cells.clone(), part };
        if response.kind() != "Table" || !response.api_version().starts_with("meta.k8s.io/") {
            return output::members(response).iter().map(|object| entry(object, &Value::Null)).collect();
        }
        // In a watch, only the first event has them.
        if self.columns[part].is_null() {
            self.columns[part] = response["columnDefinitions"].clone();
        }
        response["rows"].items().iter().map(|row| entry(&row["object"], &row["cells"])).collect()
    }

    fn print(&mut self, entries: Vec<Entry>, mut failures: Failures) -> Result<()> {
        let Options { selection, ignore_not_found, .. } = self.options;
        let is_single = matches!(self.parts.as_slice(), [Reference { listing: None, .. }])
            && (selection.files.is_empty() || selection.files.is_single() && selection.selector.is_empty());
        match &mut self.output {
            _ if entries.is_empty() && (*ignore_not_found || is_single) => {}
            Output::Objects(printer) if is_single => printer.print(&entries[0].object)?,
            Output::Objects(printer) => {
                let objects = entries.into_iter().map(|entry| entry.object).collect();
                failures.note(printer.print(&output::list(objects, json!({"resourceVersion": ""}))));
            }
            Output::Table(table) if table.is_custom() => table.print(None, &Value::Null, &entries, None)?,
            Output::Table(_) if entries.is_empty() && failures.is_empty() => {
                let is_namespaced = self.parts.iter().all(|part| part.target.resource.namespaced);
                self.session.report_no_resources(is_namespaced && !selection.all_namespaces);
            }
            Output::Table(table) => {
                let resource = |entry: &Entry| &self.parts[entry.part].target.resource;
                for group in entries.chunk_by(|a, b| resource(a) == resource(b)) {
                    table.begin_next();
                    table.print(Some(resource(&group[0])), &self.columns[group[0].part], group, None)?;
                }
            }
        }
        failures.finish()
    }

    /// Ends without an error when the server closes the connection, as stock kubectl does.
    async fn watch(&mut self, initial: Vec<Entry>) -> Result<()> {
        let Some(Reference { target, listing }) = self.parts.first() else { return Ok(()) };
        let api = target.api.clone();
        // The watch of one object begins with its state, which may be the one that has been printed.
        let mut printed =
            initial.first().filter(|_| listing.is_none()).map(|it| it.object.resource_version().to_owned());
        let listing = listing.clone().unwrap_or_else(|| Listing::of_name(target.name()));
        if !self.options.watch_only && !initial.is_empty() {
            self.print_change("ADDED", &initial)?;
        }

        let version = self.version.clone();
        let mut show = |kind: &str, object: Value| {
            let entries = self.entries(0, &object);
            if printed.take().as_deref() != entries.first().map(|entry| entry.object.resource_version()) {
                self.print_change(kind, &entries)?;
            }
            Ok(false)
        };
        listing.watch(&api, &version, &mut show).await.map(drop)
    }

    fn print_change(&mut self, kind: &str, entries: &[Entry]) -> Result<()> {
        let kind = self.options.output_watch_events.then_some(kind);
        match &mut self.output {
            Output::Table(table) => {
                table.print(Some(&self.parts[0].target.resource), &self.columns[0], entries, kind)?
            }
            Output::Objects(printer) => {
                for Entry { object, .. } in entries {
                    match (kind, &printer.format) {
                        (Some(kind), output::Format::Json) => {
                            println!("{{\"type\":\"{kind}\",\"object\":{}}}", output::compact(object))
                        }
                        (Some(kind), _) if printer.shows_contents() => {
                            printer.print(&json!({"type": kind, "object": object}))?
                        }
                        _ => printer.print(object)?,
                    }
                }
            }
        }
        Ok(std::io::Write::flush(&mut std::io::stdout())?)
    }
}
