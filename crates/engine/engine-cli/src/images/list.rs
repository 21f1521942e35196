//! `images`, `history` and `image inspect`.

use std::process::ExitCode;

use anyhow::Result;
use clap::{ArgAction, Args};
use coracle_engine::images::{ImageFilter, created_time, image_history, inspect_image};
use coracle_format::{human_duration, human_size};
use coracle_image::{Digest, ImageRecord, ImageStore};
use coracle_json::{Value, json};
use coracle_location::ClusterLocation;
use jiff::Timestamp;

use super::store::Store;
use super::{familiar, for_each, short_id};

const NONE: &str = "<none>";
const CREATED_BY_CHARS_MAX: usize = 45;
const HEADERS: [(&str, &str); 9] = [
    ("Repository", "REPOSITORY"),
    ("Tag", "TAG"),
    ("Digest", "DIGEST"),
    ("ID", "IMAGE ID"),
    ("CreatedSince", "CREATED"),
    ("CreatedAt", "CREATED AT"),
    ("CreatedBy", "CREATED BY"),
    ("Size", "SIZE"),
    ("Comment", "COMMENT"),
];

#[derive(Debug, Args)]
pub struct TableOptions {
    #[command(flatten)]
    pub(super) location: ClusterLocation,
    /// `table`, `json`, a Go template, or `table` and a Go template.
    #[arg(long, value_name = "TEMPLATE", default_value = "table")]
    pub(super) format: String,
    /// Does not truncate the output.
    #[arg(long)]
    pub(super) no_trunc: bool,
    /// Prints only image IDs.
    #[arg(long, short)]
    pub(super) quiet: bool,
}

#[derive(Debug, Args)]
pub struct ListOptions {
    #[command(flatten)]
    pub(super) table: TableOptions,
    /// Accepted for compatibility: builds leave no intermediate images.
    #[arg(long, short)]
    all: bool,
    /// Shows digests.
    #[arg(long)]
    digests: bool,
    /// dangling=BOOL, label=KEY[=VALUE], reference=PATTERN, before=IMAGE, since=IMAGE or until=TIME. May be repeated.
    #[arg(long, short)]
    filter: Vec<String>,
    /// Lists only these images. `*` is a wildcard.
    #[arg(value_name = "REPOSITORY[:TAG]")]
    pattern: Option<String>,
}

/// The flags of `history` for an image.
#[derive(Debug, Args)]
pub struct HistoryOptions {
    #[command(flatten)]
    table: TableOptions,
    /// Prints sizes and times for people; `--human=false` prints bytes and dates.
    #[arg(long, short = 'H', default_value_t = true, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    human: bool,
    /// Name or ID of an image.
    pub image: String,
}

impl HistoryOptions {
    /// Returns the flags that select the cluster.
    pub fn location(&self) -> &ClusterLocation {
        &self.table.location
    }

    /// Returns whether the image is on this machine, without creating a store.
    pub fn is_stored(&self) -> bool {
        let has_dir =
            self.location().engine_dir(rustix::process::geteuid().is_root()).is_ok_and(|dir| dir.node().exists());
        has_dir && Store::open(self.location()).is_ok_and(|store| store.images.resolve(&self.image).is_ok())
    }

    /// Returns whether a flag was given that only applies to images.
    pub fn has_table_flags(&self) -> bool {
        !self.human || self.table.no_trunc || self.table.quiet || self.table.format != "table"
    }
}

#[derive(Debug, Args)]
pub struct InspectOptions {
    #[command(flatten)]
    location: ClusterLocation,
    /// `json` or a Go template.
    #[arg(long, short, value_name = "TEMPLATE")]
    format: Option<String>,
    /// Names or IDs.
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

impl TableOptions {
    fn print(&self, columns: &[&str], id_title: &str, rows: &[Value]) -> Result<()> {
        let format = match (self.format.as_str(), self.quiet) {
            ("table", true) => "{{.ID}}".to_owned(),
            ("table", false) => format!("table {{{{.{}}}}}", columns.join("}}\t{{.")),
            (format, _) => format.to_owned(),
        };
        let headers = HEADERS.map(|(field, title)| (field, if field == "ID" { id_title } else { title }));
        output!("{}", coracle_format::list(&format, &headers, rows)?);
        Ok(())
    }

    pub(super) fn id<'a>(&self, id: &'a Digest) -> &'a str {
        if self.no_trunc { id.as_str() } else { short_id(id) }
    }
}

/// One name of an image, or an image without names.
pub(super) struct Row {
    pub image: ImageRecord,
    /// The full name with its tag, or empty.
    pub name: String,
    /// Repository, tag and digest as Docker prints them.
    columns: [String; 3],
    created: Timestamp,
}

/// Returns the rows that pass the filters and the pattern, in the order of the store.
pub(super) fn select(store: &ImageStore, options: &ListOptions) -> Result<Vec<Row>> {
    let filters = options.filter.iter().map(|text| ImageFilter::parse(text, store));
    let mut filters = filters.collect::<Result<Vec<_>, _>>()?;
    let pattern =
        options.pattern.as_deref().map(|it| it.trim_start_matches("docker.io/").trim_start_matches("library/"));
    filters.extend(pattern.map(|pattern| ImageFilter::Reference(pattern.to_owned())));
    let mut rows = Vec::new();
    for image in store.list() {
        // An image whose configuration is damaged must still be listed, so that it can be removed.
        let config = store.image_config(&image.id).unwrap_or_default();
        let mut full_names = image.tags.iter();
        for columns in names(&image) {
            let name = full_names.next().cloned().unwrap_or_default();
            let [repository, tag, digest] = &columns;
            let shown = [format!("{repository}:{tag}"), format!("{repository}@{digest}")];
            if shown.iter().any(|name| ImageFilter::select(&filters, &image, &config, name)) {
                rows.push(Row { image: image.clone(), name, columns, created: created_time(&config.created) });
            }
        }
    }
    Ok(rows)
}

pub(super) fn list(options: &ListOptions) -> Result<()> {
    let Store { images: store, .. } = Store::open(&options.table.location)?;
    let mut rows = select(&store, options)?;
    rows.sort_by_key(|row| std::cmp::Reverse(row.created));
    let fields = |Row { image, columns: [repository, tag, digest], created, .. }: Row| {
        let size = if options.table.quiet { 0 } else { store.layer_sizes(&image).iter().sum() };
        json!({
            "Repository": repository, "Tag": tag, "Digest": digest, "ID": options.table.id(&image.id),
            "CreatedSince": ago(created), "CreatedAt": date(created), "Size": human_size(size),
        })
    };
    let columns = ["Repository", "Tag", "Digest", "ID", "CreatedSince", "Size"];
    let columns: Vec<_> = columns.into_iter().filter(|column| options.digests || *column != "Digest").collect();
    options.table.print(&columns, "IMAGE ID", &rows.into_iter().map(fields).collect::<Vec<_>>())
}

/// Returns the repository, tag and digest of each row of an image.
fn names(image: &ImageRecord) -> Vec<[String; 3]> {
    let split = |name: &String, separator| {
        familiar(name).rsplit_once(separator).map(|(repository, rest)| (repository.to_owned(), rest.to_owned()))
    };
    let digests: Vec<_> = image.digests.iter().filter_map(|name| split(name, '@')).collect();
    let with_digest = |(repository, tag): (String, String)| {
        let digest = digests.iter().find(|(name, _)| *name == repository).map_or(NONE, |(_, digest)| digest);
        [repository, tag, digest.to_owned()]
    };
    let mut rows: Vec<_> = image.tags.iter().filter_map(|name| split(name, ':')).map(with_digest).collect();
    if rows.is_empty() {
        let repository = digests.first().map_or(NONE, |(repository, _)| repository);
        rows.push(with_digest((repository.to_owned(), NONE.to_owned())));
    }
    rows
}

/// Prints the steps that made an image.
pub fn history(options: &HistoryOptions) -> Result<()> {
    let Store { images: store, .. } = Store::open(&options.table.location)?;
    let image = store.resolve(&options.image)?;
    let entries = image_history(&store, &image)?;
    let mut rows = Vec::new();
    for ((entry, size), number) in entries.iter().zip(1..) {
        let time = created_time(&entry.created);
        let mut created_by = entry.created_by.replace(['\t', '\n'], " ");
        if !options.table.no_trunc && created_by.chars().count() > CREATED_BY_CHARS_MAX {
            created_by = created_by.chars().take(CREATED_BY_CHARS_MAX - 1).chain(['…']).collect();
        }
        let (since, size) =
            if options.human { (ago(time), human_size(*size)) } else { (format!("{time:.0}"), size.to_string()) };
        rows.push(json!({
            "ID": if number == entries.len() { options.table.id(&image.id) } else { "<missing>" },
            "CreatedSince": since, "CreatedAt": format!("{time:.0}"), "CreatedBy": created_by, "Size": size,
            "Comment": entry.comment,
        }));
    }
    rows.reverse();
    options.table.print(&["ID", "CreatedSince", "CreatedBy", "Size", "Comment"], "IMAGE", &rows)
}

pub(super) fn inspect_command(options: &InspectOptions) -> Result<ExitCode> {
    let store = Store::open(&options.location)?;
    let mut objects = Vec::new();
    let code =
        for_each(&options.images, |name| Ok(inspect_image(&store.images, name).map(|object| objects.push(object))?));
    output!("{}", coracle_format::inspect(options.format.as_deref(), &objects)?);
    Ok(code)
}

fn ago(time: Timestamp) -> String {
    if time <= Timestamp::UNIX_EPOCH {
        return "N/A".to_owned();
    }
    format!("{} ago", human_duration(Timestamp::now().duration_since(time).try_into().unwrap_or_default()))
}

fn date(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d %H:%M:%S +0000 UTC").to_string()
}
