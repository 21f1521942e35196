//! The tables of `get`: the server's, and those of `-o custom-columns`.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::{Body, Client, Transport, TransportError};
use coracle_format::{JsonPath, go_text};
use http::{HeaderValue, Request, Response, header};

use super::{Entry, Options};
use crate::describe::{age, formatted_labels};
use crate::discovery::Resource;
use crate::output::{Columns, PrintFlags, escape_control};

const ACCEPT: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

pub enum Layout {
    Narrow,
    Wide,
    Custom(Vec<(String, JsonPath)>),
}

impl Layout {
    /// Returns `None` if the format is not a table.
    pub fn parse(flags: &PrintFlags) -> Result<Option<Self>> {
        let (name, text) = flags.split()?;
        let pairs: Vec<(&str, &str)> = match name {
            "" => return Ok(Some(Self::Narrow)),
            "wide" => return Ok(Some(Self::Wide)),
            "custom-columns" => {
                let invalid =
                    |spec| format!("unexpected custom-columns spec: {spec}, expected <header>:<json-path-expr>");
                text.split_terminator(',')
                    .map(|spec| spec.split_once(':').with_context(|| invalid(spec)))
                    .collect::<Result<_>>()?
            }
            "custom-columns-file" => {
                let [titles, paths] = [0, 1]
                    .map(|line| text.lines().nth(line).unwrap_or_default().split_whitespace().collect::<Vec<_>>());
                ensure!(
                    titles.len() == paths.len(),
                    "number of headers ({}) and field specifications ({}) don't match",
                    titles.len(),
                    paths.len()
                );
                titles.into_iter().zip(paths).collect()
            }
            _ => return Ok(None),
        };
        ensure!(!pairs.is_empty(), "custom-columns format specified but no custom columns given");
        let columns = pairs.into_iter().map(|(title, path)| Ok((title.to_owned(), JsonPath::parse_path(path)?)));
        Ok(Some(Self::Custom(columns.collect::<Result<_>>()?)))
    }
}

pub(super) struct Table<'a> {
    options: &'a Options,
    layout: Layout,
    shows_kind: bool,
    columns: Columns,
    has_heading: bool,
}

impl<'a> Table<'a> {
    pub fn new(options: &'a Options, layout: Layout, shows_kind: bool) -> Self {
        Self { options, layout, shows_kind, columns: Columns::default(), has_heading: false }
    }

    pub fn is_custom(&self) -> bool {
        matches!(self.layout, Layout::Custom(_))
    }

    pub fn is_rendered_by_server(&self) -> bool {
        self.options.server_print && !self.is_custom()
    }

    /// Starts the table of another resource.
    pub fn begin_next(&mut self) {
        if std::mem::take(&mut self.has_heading) {
            println!();
        }
        self.columns = Columns::default();
    }

    pub fn print(
        &mut self,
        resource: Option<&Resource>,
        definitions: &Value,
        entries: &[Entry],
        event: Option<&str>,
    ) -> Result<()> {
        let row = |entry: &Entry| match &self.layout {
            Layout::Custom(columns) => {
                columns.iter().map(|(title, path)| Ok((title.clone(), custom_cell(path, &entry.object)?))).collect()
            }
            _ => Ok::<Vec<_>, anyhow::Error>(self.row(resource, definitions, entry, event)),
        };

        let mut rows = Vec::new();
        if !self.options.no_headers && !self.has_heading {
            let blank = Entry { object: Value::Null, cells: Value::Null, part: 0 };
            rows.push(row(&blank)?.into_iter().map(|(title, _)| title).collect());
        }
        for entry in entries {
            rows.push(row(entry)?.into_iter().map(|(_, text)| text).collect());
        }
        self.has_heading = !self.options.no_headers;
        print!("{}", self.columns.render(&rows));
        Ok(())
    }

    /// Returns the title and the text of each cell.
    fn row(
        &self,
        resource: Option<&Resource>,
        definitions: &Value,
        entry: &Entry,
        event: Option<&str>,
    ) -> Vec<(String, String)> {
        let Entry { object, cells, .. } = entry;
        let name =
            |name: String| resource.filter(|_| self.shows_kind).map(|it| it.qualified_name(&name)).unwrap_or(name);

        let mut row = Vec::from_iter(event.map(|event| ("event", format!("{event:<8}"))));
        if self.options.selection.all_namespaces && resource.is_some_and(|resource| resource.namespaced) {
            row.push(("namespace", object.namespace().to_owned()));
        }
        if definitions.is_null() {
            row.push(("name", name(escape_control(object.name()))));
            row.push(("age", age(object.meta_str("creationTimestamp"), jiff::Timestamp::now())));
        }
        for (index, column) in definitions.items().iter().enumerate() {
            if matches!(self.layout, Layout::Wide) || column["priority"].as_i64().unwrap_or(0) == 0 {
                let text = cell(&cells[index]);
                row.push((column.str_at(&["name"]), if column["format"] == "name" { name(text) } else { text }));
            }
        }
        for label in &self.options.label_columns {
            row.push((
                label.rsplit('/').next().unwrap_or_default(),
                object.str_at(&["metadata", "labels", label]).to_owned(),
            ));
        }
        row.extend(self.options.show_labels.then(|| ("labels", formatted_labels(object.at(&["metadata", "labels"])))));
        row.into_iter().map(|(title, text)| (escape_control(&title.to_uppercase()), text)).collect()
    }
}

fn custom_cell(path: &JsonPath, object: &Value) -> Result<String> {
    let texts: Vec<String> = path.find(object, true)?.concat().into_iter().map(go_text).collect();
    Ok(if texts.is_empty() { "<none>".to_owned() } else { escape_control(&texts.join(",")) })
}

fn cell(value: &Value) -> String {
    let text = if value.is_null() { String::new() } else { go_text(value) };
    match text.split_once(['\u{c}', '\n', '\r']) {
        Some((line, _)) => format!("{}...", escape_control(line)),
        None => escape_control(&text),
    }
}

/// Returns a client whose gets, lists and watches ask for tables, with whole objects in the rows or only their metadata.
pub fn requesting(client: &Client, with_objects: bool) -> Client {
    Client::new(Arc::new(Tables { inner: client.transport().clone(), with_objects }), crate::connection::USER_AGENT)
}

struct Tables {
    inner: Arc<dyn Transport>,
    with_objects: bool,
}

#[async_trait::async_trait]
impl Transport for Tables {
    async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static(ACCEPT));
        if self.with_objects {
            let uri = format!(
                "{}{}includeObject=Object",
                request.uri(),
                if request.uri().query().is_some() { '&' } else { '?' }
            );
            *request.uri_mut() = uri.parse::<http::Uri>().map_err(|error| TransportError::new("the path", error))?;
        }
        self.inner.send(request).await
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn cells_are_single_line_and_escape_control_characters() -> Result<()> {
        let values = json!(["\u{1b}]0;title", "first\rsecond", "first\nsecond", 7, null]);
        assert_eq!(
            values.items().iter().map(cell).collect::<Vec<_>>(),
            ["^[]0;title", "first...", "first...", "7", ""]
        );
        assert_eq!(custom_cell(&JsonPath::parse_path("[:2]")?, &values)?, "^[]0;title,first\\rsecond");
        Ok(())
    }
}
