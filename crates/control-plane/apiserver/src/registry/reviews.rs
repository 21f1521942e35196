//! Resources that are never stored: token and access reviews, bindings and component statuses.

use bytes::Bytes;
use coracle_api_access::{Attributes, PolicyRule, Requirement, Selectors};
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldSelector, Gvk, Gvr, LabelSelector, Status, UserInfo, Value};
use coracle_api_rules::subresource::{ReviewKind, validate_access_review};
use coracle_client::Body;
use coracle_json::json;
use http::{Request, StatusCode};

use super::{Ctx, admit, create, subresources, transform};
use crate::admission::{Attempt, Operation};
use crate::authz::Verdict;
use crate::request::negotiate::{Form, content_type};
use crate::request::options::WriteOptions;
use crate::request::{Reply, attributes, body, reply};
use crate::storage::objects;
use crate::storage::resources::Target;

pub(crate) async fn handle(ctx: &Ctx, target: &Target, request: Request<Body>) -> Result<Reply, Status> {
    let plural = target.resource.plural.as_str();
    if plural == "componentstatuses" {
        return Box::pin(component_statuses(ctx, target)).await;
    }
    let accept = ctx.accept_without_table()?;
    let body = body::read_whole(request.into_body()).await?;
    if plural == "bindings" {
        return subresources::bind(ctx, target, body).await;
    }
    let options = WriteOptions::read(ctx)?;
    let mut review = objects::decode(
        ctx,
        ctx.registry.storage.version(),
        content_type(&ctx.headers),
        &body,
        target.resource.gvk(),
        None,
        options.validation,
    )?;
    create::check_namespace(target, &mut review)?;
    let operation = Operation::Create;
    let name = review.name().to_owned();
    let attempt = Attempt {
        ctx,
        chain: &ctx.registry.admission,
        target,
        operation,
        subresource: "",
        name: &name,
        generate_name: "",
        old: None,
        dry_run: options.dry_run,
    };
    admit::mutate(ctx, &attempt, &mut review).await?;
    validate_review(target, &review)?;
    admit::validate(&attempt, &review).await?;
    match plural {
        "tokenreviews" => review_token(ctx, &mut review).await,
        "selfsubjectreviews" => {
            review["metadata"] = json!({"creationTimestamp": crate::time::now_text()});
            review["status"] = json!({"userInfo": ctx.user});
        }
        "selfsubjectrulesreviews" => review_rules(ctx, &mut review)?,
        "selfsubjectaccessreviews" => review_access(ctx, &mut review, &ctx.user.clone()).await,
        "subjectaccessreviews" | "localsubjectaccessreviews" => {
            let user = subject(&review);
            review_access(ctx, &mut review, &user).await;
        }
        _ => return Err(Status::no_such_path()),
    }
    let encoded = Bytes::from(review.to_string());
    ctx.audit.response(&encoded);
    reply::encoded(StatusCode::CREATED, &accept, encoded)
}

/// Validates a review. Runs after mutating admission, which may fill in fields.
fn validate_review(target: &Target, review: &Value) -> Result<(), Status> {
    let lacks = |field: &str| review.str_at(&["spec", field]).is_empty();
    let scope = match target.resource.plural.as_str() {
        "tokenreviews" if lacks("token") => {
            return Err(Status::bad_request("token is required for TokenReview in authentication"));
        }
        "selfsubjectrulesreviews" if lacks("namespace") => {
            return Err(Status::bad_request("no namespace on request"));
        }
        "selfsubjectaccessreviews" => ReviewKind::SelfSubject,
        "subjectaccessreviews" => ReviewKind::Subject,
        "localsubjectaccessreviews" => ReviewKind::LocalSubject(&target.namespace),
        _ => return Ok(()),
    };
    let errors = validate_access_review(review, scope);
    if errors.is_empty() {
        return Ok(());
    }
    // Upstream does not name the kind.
    let group = Gvk { kind: String::new(), ..target.resource.gvk().clone() };
    Err(Status::invalid(&group, "", &errors))
}

fn texts(value: Option<&Value>) -> Vec<String> {
    let list = value.and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

fn subject(review: &Value) -> UserInfo {
    let extra = review.at(&["spec", "extra"]).and_then(Value::as_object);
    UserInfo {
        username: review.str_at(&["spec", "user"]).to_owned(),
        uid: review.str_at(&["spec", "uid"]).to_owned(),
        groups: texts(review.at(&["spec", "groups"])),
        extra: extra.into_iter().flatten().map(|(key, values)| (key.clone(), texts(Some(values)))).collect(),
    }
}

async fn review_access(ctx: &Ctx, review: &mut Value, user: &UserInfo) {
    let empty = Value::Null;
    let resource = review.at(&["spec", "resourceAttributes"]).filter(|value| value.is_object());
    let non_resource = review.at(&["spec", "nonResourceAttributes"]).unwrap_or(&empty);
    let (selectors, parse_errors) = resource.map(parse_selectors).unwrap_or_default();
    let attributes = match resource {
        Some(requested) => Attributes {
            subresource: requested.str_at(&["subresource"]),
            namespace: requested.str_at(&["namespace"]),
            name: requested.str_at(&["name"]),
            version: Some(requested.str_at(&["version"])).filter(|version| !version.is_empty()).unwrap_or("*"),
            selectors: selectors.as_ref(),
            ..Attributes::resource(
                user,
                requested.str_at(&["verb"]),
                requested.str_at(&["group"]),
                requested.str_at(&["resource"]),
            )
        },
        None => Attributes {
            path: Some(non_resource.str_at(&["path"])),
            ..Attributes::resource(user, non_resource.str_at(&["verb"]), "", "")
        },
    };
    let verdict = ctx.registry.authorizer.decide(&*ctx.registry.store, &attributes).await;
    let mut status = json!({"allowed": verdict.is_allowed()});
    if matches!(verdict, Verdict::Deny { .. }) {
        status["denied"] = true.into();
    }
    let (reason, error) = match verdict {
        Verdict::Allow(reason) => (reason, None),
        Verdict::Deny { reason, error } | Verdict::NoOpinion { reason, error } => (reason, error),
    };
    if !reason.is_empty() {
        status["reason"] = reason.into();
    }
    let errors: Vec<String> = error.into_iter().chain(parse_errors).collect();
    if !errors.is_empty() {
        status["evaluationError"] = errors.join("; ").into();
    }
    review["status"] = status;
}

/// Returns the selectors of an access review and their parse errors.
/// Source: `pkg/registry/authorization/util/helpers.go`.
fn parse_selectors(attributes: &Value) -> (Option<Selectors>, Vec<String>) {
    let mut errors = Vec::new();
    let mut report = |name: &str, terms: &[Requirement], complete: bool| {
        if !complete {
            let part = if terms.is_empty() { "" } else { "partially " };
            errors.push(format!("spec.resourceAttributes.{name} {part}ignored due to parse error"));
        }
    };
    let mut selectors = Selectors::default();
    let given = |name: &str| attributes.get(name).filter(|value| value.is_object());
    let field = given("fieldSelector");
    let label = given("labelSelector");
    if let Some(field) = field {
        let raw = FieldSelector::parse(field.str_at(&["rawSelector"]));
        // Multiple values are reserved for later versions.
        let (terms, complete) = parse_requirements(field, &["In", "NotIn"], |values| values.len() == 1);
        report("fieldSelector", &terms, complete && raw.is_ok());
        selectors.field = raw.map(|raw| attributes::field_terms(&raw)).unwrap_or_default();
        selectors.field.extend(terms);
    }
    if let Some(label) = label {
        let raw = LabelSelector::parse(label.str_at(&["rawSelector"]));
        let (terms, complete) = parse_requirements(label, &["In", "NotIn", "Exists", "DoesNotExist"], |_| true);
        report("labelSelector", &terms, complete && raw.is_ok());
        selectors.label = raw.map(|raw| attributes::label_terms(&raw)).unwrap_or_default();
        selectors.label.extend(terms);
    }
    ((field.is_some() || label.is_some()).then_some(selectors), errors)
}

/// Returns the supported requirements and whether none was skipped.
fn parse_requirements(
    selector: &Value,
    operators: &[&'static str],
    fits: impl Fn(&[String]) -> bool,
) -> (Vec<Requirement>, bool) {
    let requirements = selector.get("requirements").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let read = |term: &Value| {
        let operator = *operators.iter().find(|supported| **supported == term.str_at(&["operator"]))?;
        let values = texts(term.get("values"));
        fits(&values).then(|| Requirement { key: term.str_at(&["key"]).to_owned(), operator, values })
    };
    let terms: Vec<Requirement> = requirements.iter().filter_map(read).collect();
    let complete = terms.len() == requirements.len();
    (terms, complete)
}

async fn review_token(ctx: &Ctx, review: &mut Value) {
    let token = review.str_at(&["spec", "token"]).to_owned();
    let config = &ctx.registry.config;
    let attributes = texts(review.at(&["spec", "audiences"]));
    let audiences: Vec<&str> =
        if attributes.is_empty() { config.audiences() } else { attributes.iter().map(String::as_str).collect() };
    review["status"] = match ctx.registry.authenticator.token(&ctx.registry.storage, &token, &audiences).await {
        Ok(identity) => {
            if let Some(notices) = &identity.notices {
                notices.apply(ctx);
            }
            json!({"authenticated": true, "user": identity.user, "audiences": identity.audiences})
        }
        Err(error) => json!({"user": {}, "error": error}),
    };
}

fn review_rules(ctx: &Ctx, review: &mut Value) -> Result<(), Status> {
    let namespace = review.str_at(&["spec", "namespace"]).to_owned();
    // The response does not echo the spec.
    review["spec"] = json!({});
    let rules = || ctx.registry.authorizer.rbac(&*ctx.registry.store).rules_for(&ctx.user, &namespace);
    let mut all = crate::storage::objects::within_budget(rules)?;
    all.extend(ctx.registry.authorizer.abac_rules(&ctx.user, &namespace));
    if ctx.user.in_group("system:masters") {
        let star = || vec!["*".to_owned()];
        all.push(PolicyRule { verbs: star(), api_groups: star(), resources: star(), ..PolicyRule::default() });
        all.push(PolicyRule { verbs: star(), non_resource_urls: star(), ..PolicyRule::default() });
    }
    let (other, resource): (Vec<PolicyRule>, Vec<PolicyRule>) =
        all.into_iter().partition(|rule| !rule.non_resource_urls.is_empty());
    let values = |rules: Vec<PolicyRule>| rules.iter().map(PolicyRule::to_value).collect::<Vec<_>>();
    // Only RBAC and ABAC rules can be listed. Other authorizers make the result incomplete.
    let attributes = Attributes::resource(&ctx.user, "", "", "");
    let mut errors = ctx.registry.authorizer.unresolvable_rules(&attributes);
    let incomplete = !errors.is_empty();
    errors.extend(ctx.registry.authorizer.rbac(&*ctx.registry.store).missing_roles_for(&ctx.user, &namespace));
    review["status"] =
        json!({"resourceRules": values(resource), "nonResourceRules": values(other), "incomplete": incomplete});
    if !errors.is_empty() {
        review["status"]["evaluationError"] = errors.join(", ").into();
    }
    Ok(())
}

async fn component_statuses(ctx: &Ctx, target: &Target) -> Result<Reply, Status> {
    let mut all = super::components::statuses(&ctx.registry).await;
    let value = if target.name.is_empty() {
        all.retain(super::computed::selection(ctx)?);
        json!({"kind": "ComponentStatusList", "apiVersion": "v1", "metadata": {}, "items": all})
    } else {
        let found = all.iter().find(|component| component.name() == target.name).cloned();
        // Upstream uses the singular here.
        found.ok_or_else(|| Status::not_found(&Gvr::new("", "v1", "componentstatus"), &target.name))?
    };
    let accept = ctx.accept()?;
    if target.name.is_empty() {
        transform::check_partial_metadata(&accept, &target.resource, true)?;
        let list = match accept.form {
            Form::Whole => value,
            Form::PartialMetadata => transform::partial_list(&all, &json!({}), &accept),
            Form::Table => {
                transform::table(&target.resource, &all, json!({}), &accept, transform::Include::read(ctx)?, true)
            }
        };
        return reply::encoded(StatusCode::OK, &accept, list.to_string().into());
    }
    transform::object_response(ctx, &target.resource, StatusCode::OK, value.to_string().into())
}
