//! The `list` verb: pagination, selection and response encoding.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_api_meta::{ObjectExt, Status, Value};
use coracle_json::json;
use coracle_store::{Entry, Range, Revision, StoreError};
use serde::{Deserialize, Serialize};

use super::list_options::ListOptions;
use super::stream::{self, Item, Layout};
use super::{Ctx, transform};
use crate::request::negotiate::{Accept, Encoding, Form, JSON};
use crate::request::{Reply, reply};
use crate::storage::resources::Target;
use crate::storage::selection::Selection;
use crate::storage::{self, conversion, objects};

const EXPIRED_CONTINUE: &str = "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.";

/// Entries read beyond the limit at first, for a page of a list with a selector.
const SCAN_ENTRIES_MIN: usize = 2048;

/// A decoded continue token.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Continue {
    v: String,
    /// The revision to list at, or -1 for the latest, which gives an inconsistent list.
    rv: i64,
    /// The key of the last object returned.
    start: String,
}

impl Continue {
    fn encode(rv: i64, start: &str) -> String {
        let token = Self { v: "meta.k8s.io/v1".to_owned(), rv, start: start.to_owned() };
        URL_SAFE_NO_PAD.encode(coracle_json::to_vec(&token).unwrap_or_default())
    }

    fn decode(text: &str) -> Result<Self, Status> {
        let bad = |message: &dyn std::fmt::Display| {
            Status::bad_request(format!("invalid continue token: continue key is not valid: {message}"))
        };
        let bytes = URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).map_err(|error| bad(&base64_error(&error)))?;
        let token: Self = coracle_json::from_slice(&bytes).map_err(|error| bad(&error))?;
        if token.v != "meta.k8s.io/v1" {
            return Err(bad(&format!("server does not recognize this encoded version {}", token.v)));
        }
        if token.rv == 0 {
            return Err(bad(&"incorrect encoded start resourceVersion (version meta.k8s.io/v1)"));
        }
        if token.start.is_empty() {
            return Err(bad(&"encoded start key empty (version meta.k8s.io/v1)"));
        }
        if token.start.split('/').any(|part| part == "..") {
            return Err(bad(&token.start));
        }
        Ok(token)
    }
}

/// Formats a base64 error as Go does.
fn base64_error(error: &base64::DecodeError) -> String {
    use base64::DecodeError::{InvalidByte, InvalidLastSymbol, InvalidLength, InvalidPadding};
    let index = match error {
        InvalidByte(index, _) | InvalidLastSymbol(index, _) => *index,
        InvalidLength(length) => length.saturating_sub(1),
        InvalidPadding => 0,
    };
    format!("illegal base64 data at input byte {index}")
}

/// A page of a collection.
pub(crate) struct ListPage {
    pub entries: Vec<Arc<Entry>>,
    pub revision: Revision,
    continue_token: String,
    remaining: Option<usize>,
}

struct Plan {
    at: Option<Revision>,
    after: Option<String>,
    limit: usize,
}

async fn plan(ctx: &Ctx) -> Result<Plan, Status> {
    let options = ListOptions::read(&ctx.query, false)?;
    let limit = options.limit;
    if !options.token.is_empty() {
        let token = Continue::decode(&options.token)?;
        if !matches!(ctx.query.get("resourceVersion"), "" | "0") {
            return Err(Status::bad_request("specifying resource version is not allowed when using continue"));
        }
        let at = u64::try_from(token.rv).ok().map(Revision);
        return Ok(Plan { at, after: Some(token.start), limit });
    }
    if let Some(requested) = options.revision {
        storage::wait_for_revision(&ctx.registry.storage, requested).await?;
    }
    // A paginated list without `resourceVersionMatch` means `Exact`. Source: `storage.ValidateListOptions`.
    let exact = options.matching == "Exact" || (options.matching.is_empty() && limit > 0);
    let at = options.revision.filter(|requested| exact && requested.0 > 0);
    // Ignore the limit at resource version 0: informers take a paginated response as a sign that they must always
    // paginate.
    // Source: `computeListLimit` of the watch cache.
    let limit = if options.revision == Some(Revision(0)) { 0 } else { limit };
    Ok(Plan { at, after: None, limit })
}

/// Reads the requested page.
async fn page(ctx: &Ctx, target: &Target, selection: &Selection) -> Result<ListPage, Status> {
    let plan = plan(ctx).await?;
    let everything = selection.is_everything();
    let mut range = Range {
        after: plan.after.clone(),
        limit: if everything || plan.limit == 0 { plan.limit } else { plan.limit.saturating_add(SCAN_ENTRIES_MIN) },
        at: plan.at,
        ..selection.range(&target.resource)
    };
    let mut entries = Vec::new();
    let mut fetched = 0;
    // With a selector, read ever larger parts until the page is full and one more match shows that another follows.
    let (revision, remaining) = loop {
        let mut page = match ctx.registry.store.local_page(&range) {
            Ok(page) => page,
            Err(StoreError::Compacted { .. }) if plan.after.is_some() => return Err(expired_token(&plan)),
            Err(error) => return Err(storage::error_status(&error)),
        };
        fetched += page.entries.len();
        conversion::warm(&ctx.registry.storage, &target.resource, &page.entries).await?;
        if everything {
            entries = page.entries;
            break (page.revision, page.remaining);
        }
        range.after = page.entries.last().map(|last| last.name().to_owned());
        (range.at, range.limit) = (Some(page.revision), range.limit.saturating_mul(4));
        page.entries.retain(|entry| selection.matches(&target.resource, entry));
        entries.append(&mut page.entries);
        if plan.limit > 0 && entries.len() > plan.limit {
            break (page.revision, entries.drain(plan.limit..).count());
        }
        if page.remaining == 0 {
            break (page.revision, 0);
        }
    };
    let evaluated = if everything { 0 } else { fetched };
    ctx.registry.metrics.list_counts.record(&target.resource.collection, fetched, evaluated, entries.len());

    let more = if remaining > 0 { entries.last() } else { None };
    let rv = i64::try_from(revision.0).unwrap_or(i64::MAX);
    Ok(ListPage {
        continue_token: more.map(|last| Continue::encode(rv, last.name())).unwrap_or_default(),
        remaining: (remaining > 0 && everything).then_some(remaining),
        revision,
        entries,
    })
}

fn expired_token(plan: &Plan) -> Status {
    let mut status = Status::expired(EXPIRED_CONTINUE);
    status.metadata.continue_ = Continue::encode(-1, plan.after.as_deref().unwrap_or_default());
    status
}

fn list_meta(list_page: &ListPage) -> Value {
    let mut meta = json!({"resourceVersion": list_page.revision.to_string()});
    if !list_page.continue_token.is_empty() {
        meta["continue"] = list_page.continue_token.as_str().into();
    }
    if let Some(remaining) = list_page.remaining {
        meta["remainingItemCount"] = remaining.into();
    }
    meta
}

/// Sorts FlowSchemas into matching order, as tables show them. Source: `printFlowSchemaList`.
fn sort_by_precedence(schemas: &mut [Arc<Entry>]) {
    schemas.sort_by_cached_key(|entry| {
        let schema: Value = coracle_json::from_slice(&entry.value).unwrap_or_default();
        (schema.at(&["spec", "matchingPrecedence"]).and_then(Value::as_i64), entry.name().to_owned())
    });
}

pub(crate) async fn list(ctx: &Ctx, target: &Target) -> Result<Reply, Status> {
    let accept = ctx.accept_of(&target.resource)?;
    let selection = Selection::read(target, &ctx.query, &ctx.info.name)?;
    let list_page = page(ctx, target, &selection).await?;
    respond(ctx, target, &accept, list_page).await
}

/// Responds with a page in the negotiated representation.
pub(crate) async fn respond(
    ctx: &Ctx,
    target: &Target,
    accept: &Accept,
    mut list_page: ListPage,
) -> Result<Reply, Status> {
    let resource = &target.resource;
    if accept.form == Form::Table && resource.is("flowcontrol.apiserver.k8s.io", "flowschemas") {
        sort_by_precedence(&mut list_page.entries);
    }
    transform::check_partial_metadata(accept, resource, true)?;
    if ctx.audit.logs_responses() {
        ctx.audit.response(&document(ctx, target, accept, &list_page)?);
    }
    if let Some(streamed) = streamed(ctx, target, accept, &list_page).await? {
        return Ok(streamed);
    }
    let body = document(ctx, target, accept, &list_page)?;
    if accept.encoding == Encoding::Json && !accept.pretty {
        return Ok(reply::compress(&ctx.headers, JSON, body));
    }
    reply::encoded(http::StatusCode::OK, accept, body.into())
}

/// Encodes the whole list as one JSON document in the negotiated representation.
fn document(ctx: &Ctx, target: &Target, accept: &Accept, list_page: &ListPage) -> Result<Vec<u8>, Status> {
    let resource = &target.resource;
    let items =
        || list_page.entries.iter().map(|entry| storage::object(resource, entry)).collect::<Result<Vec<_>, _>>();
    Ok(match accept.form {
        Form::Whole => whole(target, list_page)?,
        Form::Table => {
            let include = transform::Include::read(ctx)?;
            transform::table(resource, &items()?, list_meta(list_page), accept, include, true).to_string().into_bytes()
        }
        Form::PartialMetadata => {
            transform::partial_list(&items()?, &list_meta(list_page), accept).to_string().into_bytes()
        }
    })
}

/// Returns a streamed response, or `None` if the representation is not one of the common ones that support it.
async fn streamed(ctx: &Ctx, target: &Target, accept: &Accept, list_page: &ListPage) -> Result<Option<Reply>, Status> {
    let resource = Arc::clone(&target.resource);
    let entries = list_page.entries.clone();
    if accept.encoding == Encoding::Protobuf
        && accept.form == Form::Whole
        && objects::has_protobuf(&resource, accept.form)
    {
        return stream::protobuf(ctx, resource, &list_meta(list_page), entries).await.map(Some);
    }
    let layout = match (accept.encoding, accept.pretty) {
        _ if accept.form == Form::PartialMetadata && entries.is_empty() => return Ok(None),
        (Encoding::Protobuf, _) => return Ok(None),
        (Encoding::Yaml, _) => Layout::Yaml,
        (Encoding::Json, true) => Layout::Pretty,
        (Encoding::Json, false) => Layout::Plain,
    };
    let (start, item) = match accept.form {
        Form::Whole => (header(target, list_page), Item::Whole),
        Form::Table => {
            let include = transform::Include::read(ctx)?;
            (transform::table_start(&resource, &list_meta(list_page), accept), Item::Row(accept.clone(), include))
        }
        Form::PartialMetadata => {
            let empty = transform::partial_list(&[], &list_meta(list_page), accept).to_string();
            let start = empty.strip_suffix("null}").unwrap_or(&empty);
            (format!("{start}["), Item::Partial(accept.clone()))
        }
    };
    stream::text(ctx, resource, start, item, entries, layout).map(Some)
}

/// Returns the JSON of a list up to its first item.
fn header(target: &Target, list_page: &ListPage) -> String {
    format!(
        "{{\"kind\":{:?},\"apiVersion\":{:?},\"metadata\":{},\"items\":[",
        target.resource.list_kind,
        target.resource.gvk().api_version(),
        list_meta(list_page)
    )
}

fn whole(target: &Target, list_page: &ListPage) -> Result<Vec<u8>, Status> {
    let mut body = header(target, list_page).into_bytes();
    for (index, entry) in list_page.entries.iter().enumerate() {
        if index > 0 {
            body.push(b',');
        }
        body.extend_from_slice(&storage::served_bytes(&target.resource, entry)?);
    }
    body.extend_from_slice(b"]}");
    Ok(body)
}

/// Returns the objects that a `deletecollection` request selects.
pub(crate) async fn selected(ctx: &Ctx, target: &Target) -> Result<ListPage, Status> {
    page(ctx, target, &Selection::read(target, &ctx.query, "")?).await
}
