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
        "/dialog.js" => (SCRIPT, include_str!("../web/dialog.js")),
        "/dom.js" => (SCRIPT, include_str!("../web/dom.js")),
        "/editor.js" => (SCRIPT, include_str!("../web/editor.js")),
        "/history.js" => (SCRIPT, include_str!("../web/history.js")),
        "/kind-network.js" => (SCRIPT, include_str!("../web/kind-network.js")),
        "/kind-nodes.js" => (SCRIPT, include_str!("../web/kind-nodes.js")),
        "/kind-pods.js" => (SCRIPT, include_str!("../web/kind-pods.js")),
        "/kind-storage.js" => (SCRIPT, include_str!("../web/kind-storage.js")),
        "/lists.js" => (SCRIPT, include_str!("../web/lists.js")),
        "/load.js" => (SCRIPT, include_str!("../web/load.js")),
        "/logs.js" => (SCRIPT, include_str!("../web/logs.js")),
        "/model.js" => (SCRIPT, include_str!("../web/model.js")),
        "/nav.js" => (SCRIPT, include_str!("../web/nav.js")),
        "/overview.js" => (SCRIPT, include_str!("../web/overview.js")),
        "/picture.js" => (SCRIPT, include_str!("../web/picture.js")),
        "/search.js" => (SCRIPT, include_str!("../web/search.js")),
        "/store.js" => (SCRIPT, include_str!("../web/store.js")),
        "/terminal.js" => (SCRIPT, include_str!("../web/terminal.js")),
        "/why.js" => (SCRIPT, include_str!("../web/why.js")),
        _ => return None,
    })
}
