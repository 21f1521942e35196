//! Tests of the errors for invalid queries. The messages are upstream's, as observed with kube-apiserver 1.36.2.

use coracle_api_meta::UserInfo;
use coracle_json::Value;
use expect_test::{Expect, expect};

use crate::common::Cluster;
use crate::serving::{MAPS, get};

#[allow(clippy::needless_pass_by_value)]
async fn check(cluster: &Cluster, path: &str, expected: Expect) {
    let admin = cluster.server.in_process(UserInfo::authenticated("admin", &["system:masters"]));
    let (code, body) = get(&admin, path).await;
    let body: Value = coracle_json::from_str(&body).unwrap_or_default();
    expected.assert_eq(&format!("{code} {}", body["message"].as_str().unwrap_or_default()));
}

#[tokio::test]
async fn invalid_query_errors_match_upstream() {
    let cluster = Cluster::start().await;
    let maps = async |query: &str, expected| check(&cluster, &format!("{MAPS}?{query}"), expected).await;
    maps("limit=x", expect![[r#"400 strconv.ParseInt: parsing "x": invalid syntax"#]]).await;
    maps("watch=1&timeoutSeconds=", expect![[r#"400 strconv.ParseInt: parsing "": invalid syntax"#]]).await;
    maps("limit=-1", expect!["200 "]).await;
    maps("labelSelector=%28", expect!["400 found '(', expected: !, identifier, or 'end of string'"]).await;
    maps("labelSelector=a%20in%20(b", expect!["400 unable to parse requirement: found '', expected: ',' or ')'"]).await;
    maps("fieldSelector=%3D", expect!["200 "]).await;
    maps(
        "fieldSelector=metadata.name",
        expect!["400 invalid selector: 'metadata.name'; can't understand 'metadata.name'"],
    )
    .await;
    maps(
        "continue=x",
        expect!["400 invalid continue token: continue key is not valid: illegal base64 data at input byte 0"],
    )
    .await;
    maps(
        "continue=e30",
        expect![
            "400 invalid continue token: continue key is not valid: server does not recognize this encoded version "
        ],
    )
    .await;
    maps(
        "continue=x&resourceVersion=5",
        expect!["400 invalid continue token: continue key is not valid: illegal base64 data at input byte 0"],
    )
    .await;
    // The continue token is valid.
    maps(
        "continue=eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6LTEsInN0YXJ0IjoiYSJ9&resourceVersion=x",
        expect!["400 specifying resource version is not allowed when using continue"],
    )
    .await;
    check(&cluster, "/api/v1/pods?fieldSelector=spec.x%3Dy", expect!["400 field label not supported: spec.x"]).await;
    check(
        &cluster,
        "/apis/batch/v1/jobs?fieldSelector=spec.x%3Dy",
        expect![[r#"400 field label "spec.x" not supported for Job"#]],
    )
    .await;
}
