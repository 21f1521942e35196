//! `auth reconcile`, which adds to roles and bindings what their manifests have.
//! Source: `kubectl/pkg/cmd/auth/reconcile.go`, `component-helpers/auth/rbac/reconciliation`.

use anyhow::{Result, ensure};
use clap::Args;
use coracle_api_access::{PolicyRule, covers, rules_of};
use coracle_api_meta::{Gvr, ObjectExt as _, Value};
use coracle_client::{DeleteParams, DynamicApi, WriteParams};

use crate::errors::{is_not_found, status};
use crate::fields::{named, remove, set_or_remove};
use crate::manifest::Files;
use crate::output::{PrintFlags, escape_control};
use crate::selection::{Selection, Source};
use crate::session::Session;
use crate::target::Target;
use crate::write::{DryRun, DryRunFlag};

const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
const ATTEMPTS_MAX: usize = 3;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    files: Files,
    /// Also removes the rules that a role's manifest lacks.
    #[arg(long)]
    remove_extra_permissions: bool,
    /// Also removes the subjects that a binding's manifest lacks.
    #[arg(long)]
    remove_extra_subjects: bool,
    #[command(flatten)]
    dry_run: DryRunFlag,
    #[command(flatten)]
    print: PrintFlags,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Create,
    Update,
    /// A binding cannot change its role.
    Recreate,
}

struct Plan {
    operation: Option<Operation>,
    object: Value,
    /// The rules or subjects that are added, and those that are removed, as kubectl prints them.
    changes: [Vec<String>; 2],
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    options.files.require()?;
    let dry_run = options.dry_run.mode;
    ensure!(dry_run != DryRun::Server, "--dry-run=server for command reconcile is not supported yet");
    let printer = options.print.printer()?;

    let mut found = Selection::of(&options.files, "").load(session, &[], Source::Manifest.into()).await?;
    found.targets.retain(|target| target.resource.gvr.group == "rbac.authorization.k8s.io");
    let reconcile_and_report = async |target: Target| {
        let mut result = reconcile(&target, options).await;
        for _ in 1..ATTEMPTS_MAX {
            // Another client has written the object meanwhile.
            if result.as_ref().is_err_and(|error| status(error).is_some_and(|it| matches!(it.code, 404 | 409))) {
                result = reconcile(&target, options).await;
            }
        }

        let (plan, is_protected) = result?;
        printer.report(&plan.object, &format!("reconciled{}", dry_run.suffix()))?;
        report(&plan, is_protected);
        Ok(())
    };
    found.each(reconcile_and_report).await
}

/// Also returns whether the object has opted out, and so was not written.
async fn reconcile(wanted: &Target, options: &Options) -> Result<(Plan, bool)> {
    let mut target = wanted.clone();
    let live = match target.refresh().await {
        Err(error) if is_not_found(&error) => None,
        result => Some(result.map(|()| target.object.clone())?),
    };
    let mut plan = plan(live.as_ref(), &wanted.object, options);
    let is_protected = live.as_ref().is_some_and(|it| it.str_at(&["metadata", "annotations", AUTOUPDATE]) == "false");
    if is_protected || options.dry_run.mode == DryRun::Client {
        return Ok((plan, is_protected));
    }

    let params = WriteParams { field_manager: "kubectl".to_owned(), ..WriteParams::default() };
    if plan.operation == Some(Operation::Recreate) {
        target.api.delete(target.name(), &DeleteParams::uid(target.object.uid())).await?;
    }
    target.object = plan.object;
    match plan.operation {
        Some(Operation::Create | Operation::Recreate) => create(&mut target, &params).await?,
        Some(Operation::Update) => target.update(&params).await?,
        None => {}
    }
    plan.object = target.object;
    Ok((plan, false))
}

/// Creates the object, and its namespace if that is missing.
async fn create(target: &mut Target, params: &WriteParams) -> Result<()> {
    match target.create(params).await {
        Err(error) if is_not_found(&error) && target.resource.namespaced => {
            let namespaces = DynamicApi::all(target.api.client(), &Gvr::new("", "v1", "namespaces"));
            namespaces
                .create(named("v1", "Namespace", target.object.namespace()).to_string().into_bytes(), params)
                .await?;
            target.create(params).await
        }
        result => result,
    }
}

fn plan(live: Option<&Value>, wanted: &Value, options: &Options) -> Plan {
    let is_binding = wanted.kind().ends_with("Binding");
    let role_of =
        |binding: &Value| ["apiGroup", "kind", "name"].map(|key| binding.str_at(&["roleRef", key]).to_owned());
    if live.is_some_and(|live| role_of(live) != role_of(wanted)) {
        return Plan { operation: Some(Operation::Recreate), object: wanted.clone(), changes: Default::default() };
    }

    let mut object = live.cloned().unwrap_or_default();
    let changes = if is_binding {
        let merged = merge(&mut object, wanted, "subjects", options.remove_extra_subjects, subjects_not_in);
        merged.map(|subjects| subjects.iter().map(subject_text).collect())
    } else {
        merge_role(&mut object, wanted, options.remove_extra_permissions)
            .map(|rules| rules.iter().map(rule_text).collect())
    };
    let Some(live) = live else {
        let (field, text): (_, fn(&Value) -> String) =
            if is_binding { ("subjects", subject_text) } else { ("rules", rule_text) };
        let changes = [wanted[field].items().iter().map(text).collect(), Vec::new()];
        return Plan { operation: Some(Operation::Create), object: wanted.clone(), changes };
    };

    for field in ["labels", "annotations"] {
        for (key, value) in wanted["metadata"][field].as_object().into_iter().flatten() {
            if live["metadata"][field].get(key).is_none() {
                object["metadata"][field][key.as_str()] = value.clone();
            }
        }
    }
    Plan { operation: (object != *live).then_some(Operation::Update), object, changes }
}

fn merge_role(role: &mut Value, wanted: &Value, removes_extra: bool) -> [Vec<Value>; 2] {
    const AGGREGATION: &str = "aggregationRule";
    // A controller has written the rules of an aggregated role, so none of them is extra.
    let is_aggregated = role[AGGREGATION].is_object() && wanted[AGGREGATION].is_object();
    let changes = merge(role, wanted, "rules", removes_extra && !is_aggregated, rules_not_in);

    if wanted[AGGREGATION].is_object() {
        let mut aggregation = role[AGGREGATION].clone();
        merge(&mut aggregation, &wanted[AGGREGATION], "clusterRoleSelectors", removes_extra, selectors_not_in);
        set_or_remove(role, AGGREGATION, aggregation);
    } else {
        remove(role, AGGREGATION);
    }
    changes
}

/// Merges the list in `field`, and returns the items that were added and those that were removed.
/// `not_in` returns the items that its first object has and its second lacks.
fn merge(
    object: &mut Value,
    wanted: &Value,
    field: &str,
    removes_extra: bool,
    not_in: fn(&Value, &Value) -> Vec<Value>,
) -> [Vec<Value>; 2] {
    let missing = not_in(wanted, object);
    let extra = if removes_extra { not_in(object, wanted) } else { Vec::new() };
    if !missing.is_empty() || !extra.is_empty() {
        let items =
            if removes_extra { wanted[field].items().to_vec() } else { [object[field].items(), &missing].concat() };
        set_or_remove(object, field, items.into());
    }
    [missing, extra]
}

fn rules_not_in(role: &Value, other: &Value) -> Vec<Value> {
    covers(&rules_of(other), &rules_of(role)).iter().map(PolicyRule::to_value).collect()
}

fn selectors_not_in(aggregation: &Value, other: &Value) -> Vec<Value> {
    let [own, known] = [aggregation, other].map(|it| it["clusterRoleSelectors"].items());
    own.iter().filter(|selector| !known.contains(selector)).cloned().collect()
}

fn subjects_not_in(binding: &Value, other: &Value) -> Vec<Value> {
    let mut known = std::collections::BTreeSet::from_iter(other["subjects"].items().iter().map(subject_text));
    binding["subjects"].items().iter().filter(|subject| known.insert(subject_text(subject))).cloned().collect()
}

fn subject_text(subject: &Value) -> String {
    let [kind, group, name, namespace] = ["kind", "apiGroup", "name", "namespace"].map(|key| subject.str_at(&[key]));
    format!("{{Kind:{kind} APIGroup:{group} Name:{name} Namespace:{namespace}}}")
}

fn rule_text(rule: &Value) -> String {
    let fields = ["verbs", "apiGroups", "resources", "resourceNames", "nonResourceURLs"];
    let [verbs, groups, resources, names, urls] = fields.map(|field| crate::fields::strings(&rule[field]).join(" "));
    format!(
        "{{Verbs:[{verbs}] APIGroups:[{groups}] Resources:[{resources}] ResourceNames:[{names}] NonResourceURLs:[{urls}]}}"
    )
}

fn report(plan: &Plan, is_protected: bool) {
    let Some(operation) = plan.operation else { return };
    let caveat = if is_protected { format!(", but object opted out ({AUTOUPDATE}: false)") } else { String::new() };
    eprintln!("\treconciliation required {}{caveat}", format!("{operation:?}").to_lowercase());

    let noun = if plan.object.kind().ends_with("Binding") { "subjects" } else { "rules" };
    for (title, items) in [format!("missing {noun} added"), format!("extra {noun} removed")].iter().zip(&plan.changes) {
        if !items.is_empty() {
            eprintln!("\t{title}:");
            items.iter().for_each(|item| eprintln!("\t\t{}", escape_control(item)));
        }
    }
}
