//! How the responses of extenders are read.

use std::time::Duration;

use coracle_fake_api::Script;

use super::*;

/// An extender of weight 2 that gives one response to either call.
fn extender(node_cache_capable: bool, response: Value) -> Extender {
    let server = Script::default();
    server.respond("POST /prefix/verb", response);
    let mut config = config::Extender::default();
    (config.filter_verb, config.prioritize_verb) = ("verb".to_owned(), "verb".to_owned());
    (config.node_cache_capable, config.weight, config.timeout) = (node_cache_capable, 2, Duration::from_secs(600));
    Extender { config, client: server.client(), path: "/prefix".to_owned() }
}

fn nodes() -> Vec<Arc<Node>> {
    let node = |name: &str| Arc::new(Node::from_value(&json!({"metadata": {"name": name}})).expect("a Node"));
    ["a", "b", "c", "d"].map(node).into()
}

#[tokio::test]
async fn a_filter_keeps_the_nodes_that_it_returns_and_a_failed_one_keeps_all() {
    let items = json!({"items": [{"metadata": {"name": "b"}}]});
    for (node_cache_capable, response, succeeds, expected) in [
        (true, json!({"NodeNames": ["c", "a"]}), true, "ac"),
        (true, json!({"nodenames": ["a"], "Error": ""}), true, "a"),
        (true, json!({"NodeNames": null, "Nodes": items}), true, "b"),
        (false, json!({"NodeNames": ["a"], "Nodes": items}), true, "b"),
        (true, json!({}), true, ""),
        (true, json!({"NodeNames": ["a", "unknown"]}), false, "abcd"),
        (true, json!({"NodeNames": ["a"], "Error": "broken"}), false, "abcd"),
    ] {
        let extender = extender(node_cache_capable, response.clone());
        let mut nodes = nodes();
        let result = extender.filter(&Pod::default(), &mut nodes, &mut ExtenderVerdict::default()).await;
        let kept: String = nodes.iter().map(|node| node.name()).collect();
        assert_eq!((result.is_ok(), kept.as_str()), (succeeds, expected), "{response}");
    }
}

#[tokio::test]
async fn preemption_may_help_only_on_the_nodes_that_the_extender_names() {
    let response = json!({"NodeNames": ["a"], "FailedNodes": {"b": "full", "c": "full"},
        "FailedAndUnresolvableNodes": {"c": "never"}});
    let mut verdict = ExtenderVerdict::default();
    extender(true, response).filter(&Pod::default(), &mut nodes(), &mut verdict).await.expect("a verdict");
    let expected = [
        ("b".to_owned(), Rejection::unschedulable(PLUGIN, "full")),
        ("c".to_owned(), Rejection::unresolvable(PLUGIN, "never")),
        ("d".to_owned(), Rejection::unresolvable(PLUGIN, "node(s) were rejected by an extender")),
    ];
    assert_eq!(verdict.rejections, expected.into());
}

#[tokio::test]
async fn scores_are_weighted_and_bounded_and_add_no_node() {
    let response = json!([{"Host": "a", "Score": 3}, {"host": "b", "score": i64::MAX}, {"Host": "c", "Score": 9}]);
    let scores = |a, b| [("a".to_owned(), a), ("b".to_owned(), b)].into();
    let mut verdict = ExtenderVerdict { scores: scores(1, 0), ..ExtenderVerdict::default() };
    extender(true, response).prioritize(&Pod::default(), &nodes(), &mut verdict).await.expect("scores");
    assert_eq!(verdict.scores, scores(61, 655_340));
}
