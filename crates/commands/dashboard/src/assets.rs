//! The files of the page, which are part of the binary.

/// Returns the content type and the text of a file.
pub(crate) fn find(path: &str) -> Option<(&'static str, &'static str)> {
    const SCRIPT: &str = "text/javascript; charset=utf-8";
    Some(match path {
        "/" => ("text/html; charset=utf-8", include_str!("../web/index.html")),
        "/style.css" => ("text/css; charset=utf-8", include_str!("../web/style.css")),
        "/icon.svg" => ("image/svg+xml", include_str!("../web/icon.svg")),
        "/actions.js" => (SCRIPT, include_str!("../web/actions.js")),
        "/api.js" => (SCRIPT, include_str!("../web/api.js")),
        "/app.js" => (SCRIPT, include_str!("../web/app.js")),
        "/charts.js" => (SCRIPT, include_str!("../web/charts.js")),
        "/detail.js" => (SCRIPT, include_str!("../web/detail.js")),
        "/dom.js" => (SCRIPT, include_str!("../web/dom.js")),
        "/lists.js" => (SCRIPT, include_str!("../web/lists.js")),
        "/model.js" => (SCRIPT, include_str!("../web/model.js")),
        "/overview.js" => (SCRIPT, include_str!("../web/overview.js")),
        "/store.js" => (SCRIPT, include_str!("../web/store.js")),
        _ => return None,
    })
}
