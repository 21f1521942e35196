//! `GET /images/...`: passes the requests of other nodes to [`SharedImages`].

use async_trait::async_trait;
use coracle_client::Body;
use coracle_json::Value;
use http::{Response, StatusCode, Uri};

use super::text;
use crate::context::Ctx;

/// Exchanges the images that were built or loaded with the other nodes of the cluster.
#[async_trait]
pub trait SharedImages: std::fmt::Debug + Send + Sync {
    /// Gives this node the image that the cluster has under a name, and returns its ID; every pod may use it. `pod` is
    /// `NAMESPACE/NAME`. Before a transfer, `on_copy` gets the node that it is from.
    async fn update(
        &self,
        image: &str,
        pod: &str,
        on_copy: &(dyn for<'a> Fn(&'a str) + Sync),
    ) -> coracle_cri::Result<Option<String>>;

    /// Gives this node what the machine has under a name that it is about to pull. That saves layers, and lets the runtime
    /// explain why the pull of a built image fails.
    async fn preload(&self, image: &str);

    /// Responds to the authenticated `node`, which it must authorize, or with `None` to a user of the whole API.
    /// `is_public` takes the name and the ID of an image, and says whether pods need no pull secret for it.
    async fn respond(
        &self,
        node: Option<&str>,
        uri: &Uri,
        is_public: &(dyn for<'a, 'b> Fn(&'a str, &'b str) -> bool + Sync),
    ) -> Response<Body>;
}

/// Returns the name of the node that the user of a certificate is, if it is one.
pub(super) fn node_of(user: &Value) -> Option<&str> {
    let is_node = user.get("groups")?.as_array()?.iter().any(|group| group.as_str() == Some("system:nodes"));
    user.get("username")?.as_str()?.strip_prefix("system:node:").filter(|_| is_node)
}

pub(super) async fn serve(ctx: &Ctx, node: Option<&str>, uri: &Uri) -> Response<Body> {
    let is_public = |image: &str, id: &str| ctx.images.access(image, id).is_open_to(&[]);
    match &ctx.config.shared_images {
        Some(shared) => shared.respond(node, uri, &is_public).await,
        None => text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_node_has_both_the_name_and_the_group() {
        let node = |name: &str, group: &str| node_of(&json!({"username": name, "groups": [group]})).map(str::to_owned);
        assert_eq!(node("system:node:a", "system:nodes").as_deref(), Some("a"));
        assert_eq!([node("system:node:a", "other"), node("a", "system:nodes")], [None, None]);
    }
}
