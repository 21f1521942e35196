//! Lists: a header, the stored bytes of each item, commas.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_api_meta::{ObjectExt, Status, Value};
use coracle_json::json;
use coracle_store::{Entry, Range, Revision, StoreError};
use serde::{Deserialize, Serialize};

use super::list_options::ListOptions;
use super::selection::Selection;
use super::stream::{Item, Layout};
use super::{Target, conversion, forms, objects, storage, stream};
use crate::http::negotiate::{Accept, Encoding, Form, JSON};
use crate::http::{Ctx, Reply, reply};

const EXPIRED_CONTINUE: &str = "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.";

/// Where a list goes on.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Continue {
    v: String,
    /// -1: at the latest revision, whatever the pages before showed.
    rv: i64,
    /// The last name that was shown.
    start: String,
}

impl Continue {
    fn encode(rv: i64, start: &str) -> String {
        let token = Self { v: "meta.k8s.io/v1".to_owned(), rv, start: start.to_owned() };
        URL_SAFE_NO_PAD.encode(coracle_json::to_vec(&token).unwrap_or_default())
    }

    fn decode(text: &str) -> Result<Self, Status> {
        let bad = |why: &dyn std::fmt::Display| {
            Status::bad_request(format!("invalid continue token: continue key is not valid: {why}"))
        };
        let bytes = URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).map_err(|error| bad(&misread(&error)))?;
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

/// As Go says it.
fn misread(error: &base64::DecodeError) -> String {
    use base64::DecodeError::{InvalidByte, InvalidLastSymbol, InvalidLength, InvalidPadding};
    let at = match error {
        InvalidByte(at, _) | InvalidLastSymbol(at, _) => *at,
        InvalidLength(length) => length.saturating_sub(1),
        InvalidPadding => 0,
    };
    format!("illegal base64 data at input byte {at}")
}

/// A page of a collection.
pub(crate) struct Listed {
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
    if let Some(wanted) = options.revision {
        storage::reached(&ctx.server, wanted).await?;
    }
    // Who wants pages without a word on how to match gets what was there then. Source: `storage.ValidateListOptions`.
    let exact = options.matching == "Exact" || (options.matching.is_empty() && limit > 0);
    let at = options.revision.filter(|wanted| exact && wanted.0 > 0);
    // Informers that ask for what is there anyhow take a page for a sign that they must always ask for pages.
    // Source: `computeListLimit` of the watch cache.
    let limit = if options.revision == Some(Revision(0)) { 0 } else { limit };
    Ok(Plan { at, after: None, limit })
}

/// The page that a request asks for.
async fn page(ctx: &Ctx, target: &Target, selection: &Selection) -> Result<Listed, Status> {
    let plan = plan(ctx).await?;
    let everything = selection.is_everything();
    let range = Range {
        after: plan.after.clone(),
        limit: if everything { plan.limit } else { 0 },
        at: plan.at,
        ..selection.range(&target.resource)
    };
    let page = match ctx.server.store.range(range).await {
        Ok(page) => page,
        Err(StoreError::Compacted { .. }) if plan.after.is_some() => return Err(expired_token(&plan)),
        Err(error) => return Err(storage::failed(&error)),
    };
    let mut remaining = page.remaining;
    let mut entries = page.entries;
    conversion::warm(&ctx.server, &target.resource, &entries).await?;
    if !everything {
        entries.retain(|entry| selection.holds(&target.resource, entry));
        if plan.limit > 0 && entries.len() > plan.limit {
            remaining = entries.len() - plan.limit;
            entries.truncate(plan.limit);
        }
    }
    let more = if remaining > 0 { entries.last() } else { None };
    let rv = i64::try_from(page.revision.0).unwrap_or(i64::MAX);
    Ok(Listed {
        continue_token: more.map(|last| Continue::encode(rv, last.name())).unwrap_or_default(),
        remaining: (remaining > 0 && everything).then_some(remaining),
        revision: page.revision,
        entries,
    })
}

fn expired_token(plan: &Plan) -> Status {
    let mut status = Status::expired(EXPIRED_CONTINUE);
    status.metadata.continue_ = Continue::encode(-1, plan.after.as_deref().unwrap_or_default());
    status
}

fn list_meta(listed: &Listed) -> Value {
    let mut meta = json!({"resourceVersion": listed.revision.to_string()});
    if !listed.continue_token.is_empty() {
        meta["continue"] = listed.continue_token.as_str().into();
    }
    if let Some(remaining) = listed.remaining {
        meta["remainingItemCount"] = remaining.into();
    }
    meta
}

/// Tables show flow schemas in the order in which they are tried. Source: `printFlowSchemaList`.
fn sort_by_precedence(schemas: &mut [Arc<Entry>]) {
    schemas.sort_by_cached_key(|entry| {
        let schema: Value = coracle_json::from_slice(&entry.value).unwrap_or_default();
        (schema.at(&["spec", "matchingPrecedence"]).and_then(Value::as_i64), entry.name().to_owned())
    });
}

pub(crate) async fn list(ctx: &Ctx, target: &Target) -> Result<Reply, Status> {
    let accept = ctx.accept_of(&target.resource)?;
    let selection = Selection::read(target, &ctx.query, &ctx.info.name)?;
    let listed = page(ctx, target, &selection).await?;
    answer(ctx, target, &accept, listed).await
}

/// A page in the form that the client wants.
pub(crate) async fn answer(ctx: &Ctx, target: &Target, accept: &Accept, mut listed: Listed) -> Result<Reply, Status> {
    let resource = &target.resource;
    if accept.form == Form::Table && resource.is("flowcontrol.apiserver.k8s.io", "flowschemas") {
        sort_by_precedence(&mut listed.entries);
    }
    forms::check_metadata(accept, resource, true)?;
    if ctx.trail.shows_responses() {
        ctx.trail.response(&document(ctx, target, accept, &listed)?);
    }
    if let Some(streamed) = streamed(ctx, target, accept, &listed).await? {
        return Ok(streamed);
    }
    let body = document(ctx, target, accept, &listed)?;
    if accept.encoding == Encoding::Json && !accept.pretty {
        return Ok(reply::compress(&ctx.headers, JSON, body));
    }
    reply::encoded(http::StatusCode::OK, accept, body.into())
}

/// The list as one piece of JSON, in the form that the client wants.
fn document(ctx: &Ctx, target: &Target, accept: &Accept, listed: &Listed) -> Result<Vec<u8>, Status> {
    let resource = &target.resource;
    let items = || listed.entries.iter().map(|entry| storage::object(resource, entry)).collect::<Result<Vec<_>, _>>();
    Ok(match accept.form {
        Form::Whole => whole(target, listed)?,
        Form::Table => {
            let include = forms::Include::read(ctx)?;
            forms::table(resource, &items()?, list_meta(listed), accept, include, true).to_string().into_bytes()
        }
        Form::PartialMetadata => forms::partial_list(&items()?, &list_meta(listed), accept).to_string().into_bytes(),
    })
}

/// The list piece by piece, in the forms that clients ask for often.
async fn streamed(ctx: &Ctx, target: &Target, accept: &Accept, listed: &Listed) -> Result<Option<Reply>, Status> {
    let resource = Arc::clone(&target.resource);
    let entries = listed.entries.clone();
    if accept.encoding == Encoding::Protobuf
        && accept.form == Form::Whole
        && objects::has_protobuf(&resource, accept.form)
    {
        return stream::protobuf(ctx, resource, &list_meta(listed), entries).await.map(Some);
    }
    let layout = match (accept.encoding, accept.pretty) {
        _ if accept.form == Form::PartialMetadata && entries.is_empty() => return Ok(None),
        (Encoding::Protobuf, _) => return Ok(None),
        (Encoding::Yaml, _) => Layout::Yaml,
        (Encoding::Json, true) => Layout::Pretty,
        (Encoding::Json, false) => Layout::Plain,
    };
    let (start, item) = match accept.form {
        Form::Whole => (header(target, listed), Item::Whole),
        Form::Table => {
            let include = forms::Include::read(ctx)?;
            (forms::table_start(&resource, &list_meta(listed), accept), Item::Row(accept.clone(), include))
        }
        Form::PartialMetadata => {
            let empty = forms::partial_list(&[], &list_meta(listed), accept).to_string();
            let start = empty.strip_suffix("null}").unwrap_or(&empty);
            (format!("{start}["), Item::Partial(accept.clone()))
        }
    };
    stream::text(ctx, resource, start, item, entries, layout).map(Some)
}

/// Everything before the first item.
fn header(target: &Target, listed: &Listed) -> String {
    format!(
        "{{\"kind\":{:?},\"apiVersion\":{:?},\"metadata\":{},\"items\":[",
        target.resource.list_kind,
        target.resource.gvk().api_version(),
        list_meta(listed)
    )
}

fn whole(target: &Target, listed: &Listed) -> Result<Vec<u8>, Status> {
    let mut body = header(target, listed).into_bytes();
    for (index, entry) in listed.entries.iter().enumerate() {
        if index > 0 {
            body.push(b',');
        }
        body.extend_from_slice(&storage::served_bytes(&target.resource, entry)?);
    }
    body.extend_from_slice(b"]}");
    Ok(body)
}

/// What a request selects, for `deletecollection`.
pub(crate) async fn selected(ctx: &Ctx, target: &Target) -> Result<Listed, Status> {
    page(ctx, target, &Selection::read(target, &ctx.query, "")?).await
}
