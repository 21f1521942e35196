//! Reads the filters of a rule.

use std::sync::Arc;

use coracle_api_meta::{ObjectExt as _, Value};

use crate::header;
use crate::objects::{port, text};
use crate::route::{Cors, HeaderChanges, PathRewrite, Redirect, Route};

/// Applies any filter but a mirror, or says what is wrong with it.
pub(super) fn apply(route: &mut Route, filter: &Value) -> Result<(), String> {
    match text(&filter["type"]) {
        "RequestHeaderModifier" => route.request_headers = headers(&filter["requestHeaderModifier"])?,
        "ResponseHeaderModifier" => route.response_headers = headers(&filter["responseHeaderModifier"])?,
        "RequestRedirect" => route.redirects = vec![redirect(&filter["requestRedirect"])?],
        "URLRewrite" => {
            (route.host, route.rewrite) = (host(&filter["urlRewrite"])?, path(&filter["urlRewrite"]["path"])?)
        }
        "CORS" => route.cors = Some(Arc::new(cors(&filter["cors"])?)),
        other => return Err(format!("the filter {other} is not supported")),
    }
    Ok(())
}

pub(super) fn headers(filter: &Value) -> Result<HeaderChanges, String> {
    let name = |name: &Value| {
        header::changeable_name(text(name)).ok_or_else(|| format!("the header {name} cannot be changed"))
    };
    let pair = |entry: &Value| {
        let name = name(&entry["name"])?;
        let value = header::value(text(&entry["value"]))
            .ok_or_else(|| format!("the value of {name} has a control character"))?;
        Ok::<_, String>((name, value))
    };
    let pairs = |field: &str| filter[field].items().iter().map(pair).collect::<Result<Vec<_>, _>>();
    Ok(HeaderChanges {
        remove: filter["remove"].items().iter().map(name).collect::<Result<_, _>>()?,
        set: pairs("set")?,
        add: pairs("add")?,
    })
}

pub(super) fn per_million(mirror: &Value) -> u32 {
    let (numerator, denominator) = match (mirror["percent"].as_u64(), &mirror["fraction"]) {
        (Some(percent), _) => (percent, 100),
        (None, fraction) => {
            (fraction["numerator"].as_u64().unwrap_or(100), fraction["denominator"].as_u64().unwrap_or(100))
        }
    };
    (numerator.saturating_mul(1_000_000) / denominator.max(1)).min(1_000_000) as u32
}

fn redirect(filter: &Value) -> Result<Redirect, String> {
    let status = port(&filter["statusCode"]).unwrap_or(302);
    let scheme = filter["scheme"].as_str();
    if !matches!((status, scheme), (301..=303 | 307 | 308, None | Some("http" | "https"))) {
        return Err("the redirect's status or scheme is not supported".to_owned());
    }
    let scheme = scheme.map(str::to_owned);
    let host = host(filter)?;
    let path = path(&filter["path"])?;
    Ok(Redirect { status, scheme, host, port: port(&filter["port"]), path, ..Redirect::default() })
}

fn host(filter: &Value) -> Result<Option<String>, String> {
    filter["hostname"]
        .as_str()
        .map(|host| header::authority(host).ok_or_else(|| format!("{host:?} is not a host name")))
        .transpose()
}

fn path(change: &Value) -> Result<Option<PathRewrite>, String> {
    let checked = |field: &str| {
        let path = header::url_text(text(&change[field])).filter(|path| !path.contains(['?', '#']));
        path.ok_or_else(|| format!("{} is not a path", change[field]))
    };
    match text(&change["type"]) {
        "" => Ok(None),
        "ReplaceFullPath" => Ok(Some(PathRewrite::Full(checked("replaceFullPath")?))),
        "ReplacePrefixMatch" => Ok(Some(PathRewrite::Prefix(checked("replacePrefixMatch")?))),
        other => Err(format!("{other} is not supported")),
    }
}

fn cors(filter: &Value) -> Result<Cors, String> {
    let joined = |field: &str| {
        let joined = Vec::from_iter(filter[field].items().iter().map(text)).join(", ");
        header::value(&joined).ok_or_else(|| format!("{field} is too long or has a control character"))
    };
    Ok(Cors {
        origins: filter["allowOrigins"].items().iter().map(|origin| text(origin).to_ascii_lowercase()).collect(),
        methods: joined("allowMethods")?,
        headers: joined("allowHeaders")?,
        expose: joined("exposeHeaders")?,
        credentials: filter["allowCredentials"].as_bool() == Some(true),
        max_age_seconds: filter["maxAge"].as_u64().and_then(|seconds| seconds.try_into().ok()).unwrap_or(5),
        echo_origin: true,
        one_label: false,
    })
}
