//! What the verbs that write objects share: dry runs, field managers, validation and the report.

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::{Patch, WriteParams};
use coracle_json::json;

use crate::apply::last_applied;
use crate::discovery::Resource;
use crate::output::{PrintFlags, Printer};
use crate::selection::{Needs, Source};
use crate::session::Session;
use crate::target::{Target, difference, patched};

/// The annotation that `rollout history` shows.
pub const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum DryRun {
    #[default]
    #[value(alias = "false")]
    None,
    #[value(alias = "true")]
    Client,
    Server,
}

impl DryRun {
    pub fn suffix(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Client => " (dry run)",
            Self::Server => " (server dry run)",
        }
    }
}

#[derive(Debug, Default, Args)]
pub struct DryRunFlag {
    /// With `client`, only prints the result. With `server`, submits the request without persisting anything.
    #[arg(id = "dry_run", long = "dry-run", value_name = "HOW", default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    pub mode: DryRun,
}

#[derive(Debug, Default, Args)]
pub struct WriteFlags {
    #[command(flatten)]
    pub dry_run: DryRunFlag,
    /// Name under which the server records who owns the fields.
    #[arg(long, value_name = "NAME")]
    pub field_manager: Option<String>,
    #[command(flatten)]
    pub print: PrintFlags,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Validation {
    #[default]
    #[value(alias = "true")]
    Strict,
    Warn,
    #[value(alias = "false")]
    Ignore,
}

#[derive(Debug, Args)]
pub struct ValidateFlag {
    /// What the server does about unknown fields.
    #[arg(long, value_name = "HOW", default_value = "strict", ignore_case = true, num_args = 0..=1, require_equals = true, default_missing_value = "strict")]
    pub validate: Validation,
}

#[derive(Debug, Args)]
pub struct SaveFlag {
    /// Stores the object in an annotation, as `apply` does.
    #[arg(long)]
    pub save_config: bool,
}

#[derive(Debug, Default, Args)]
pub struct RecordFlag {
    /// Stores this command line in the annotation that `rollout history` shows.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    record: Option<bool>,
}

/// The flags of the verbs that change a part of existing objects.
#[derive(Debug, Args)]
pub struct ChangeFlags {
    /// Changes the objects of the files, and asks no server.
    #[arg(long)]
    pub local: bool,
    #[command(flatten)]
    record: RecordFlag,
    #[command(flatten)]
    pub write: WriteFlags,
}

impl ChangeFlags {
    pub fn needs(&self) -> Needs {
        if self.local { Source::Local } else { Source::Server }.into()
    }

    pub fn writer(&self, manager: &str) -> Result<Writer> {
        ensure!(
            !self.local || self.write.dry_run.mode != DryRun::Server,
            "cannot specify --local and --dry-run=server - did you mean --dry-run=client?"
        );
        let writer = self.write.writer(manager)?.recording(&self.record);
        Ok(Writer { is_offline: writer.is_offline || self.local, ..writer })
    }
}

impl WriteFlags {
    /// Fails if the output format is invalid, before anything is written.
    pub fn writer(&self, default_manager: &str) -> Result<Writer> {
        let dry_run = self.dry_run.mode;
        let field_manager = self.field_manager.as_deref().unwrap_or(default_manager).to_owned();
        Ok(Writer {
            dry_run,
            is_offline: dry_run == DryRun::Client,
            params: WriteParams { dry_run: dry_run == DryRun::Server, field_manager, ..WriteParams::default() },
            printer: self.print.printer()?,
            records: Some(false),
            saves_config: false,
        })
    }
}

pub struct Writer {
    pub dry_run: DryRun,
    /// Whether changes are only made to the copy that is printed.
    pub is_offline: bool,
    pub params: WriteParams,
    pub printer: Printer,
    /// `None` updates a change cause that exists.
    records: Option<bool>,
    saves_config: bool,
}

impl Writer {
    pub fn validating(mut self, flag: &ValidateFlag) -> Self {
        self.params.field_validation = format!("{:?}", flag.validate);
        self
    }

    pub fn saving(self, flag: &SaveFlag) -> Self {
        Self { saves_config: flag.save_config, ..self }
    }

    pub fn recording(self, flag: &RecordFlag) -> Self {
        if flag.record.is_some() {
            eprintln!("Flag --record has been deprecated, --record will be removed in the future");
        }
        Self { records: flag.record, ..self }
    }

    /// Returns the annotation that `--record` gives the object, as a merge patch.
    pub fn change_cause(&self, object: &Value) -> Option<Patch> {
        // A change cause that `--record` did not write is kept.
        let was_recorded = || object.str_at(&["metadata", "annotations", CHANGE_CAUSE]).contains("--record");
        self.records
            .unwrap_or_else(was_recorded)
            .then(|| Patch::Merge(json!({"metadata": {"annotations": {CHANGE_CAUSE: command_line()}}})))
    }

    /// Adds the annotations that the flags ask for.
    pub fn annotate(&self, object: &mut Value) -> Result<()> {
        if let Some(patch) = self.change_cause(object) {
            *object = patched(object, &patch)?;
        }
        if self.saves_config {
            last_applied::store(object);
        }
        Ok(())
    }

    /// Prints the object in the requested format, or else a line such as `pod/web created`.
    pub fn report(&self, object: &Value, outcome: &str) -> Result<()> {
        self.printer.report(object, &format!("{outcome}{}", self.dry_run.suffix()))
    }

    pub async fn create(&self, target: &mut Target) -> Result<()> {
        if self.is_offline { Ok(()) } else { target.create(&self.params).await }
    }

    /// Creates a built-in object that a verb has made from its flags, and returns it.
    pub async fn create_generated(&self, session: &Session, mut object: Value) -> Result<Target> {
        let resource = Resource::assume(&object.gvk().context("the object has no kind")?);
        if resource.namespaced && session.explicit_namespace && object.namespace().is_empty() {
            object.set_meta("namespace", session.namespace.as_str());
        }
        self.annotate(&mut object)?;

        let namespace = if object.namespace().is_empty() { &session.namespace } else { object.namespace() };
        let mut target =
            Target { api: resource.api(&session.client, namespace), ..Target::new(session, &resource, object) };
        self.create(&mut target).await?;
        Ok(target)
    }

    /// Like [`Self::create_generated`], in the namespace of `other`.
    pub async fn create_beside(&self, session: &Session, other: &Target, mut object: Value) -> Result<Target> {
        if other.object.namespace() != session.namespace {
            object.set_meta("namespace", other.object.namespace());
        }
        self.create_generated(session, object).await
    }

    pub async fn patch(&self, target: &mut Target, patch: &Patch) -> Result<()> {
        if !self.is_offline {
            return target.patch(patch, &self.params, false).await;
        }
        target.object = patched(&target.object, patch)?;
        Ok(())
    }

    /// Sends only what differs in `changed`, so that what others changed meanwhile stays.
    pub async fn change(&self, target: &mut Target, mut changed: Value) -> Result<()> {
        self.annotate(&mut changed)?;
        if !self.is_offline {
            return target.patch(&difference(&target.object, &changed)?, &self.params, false).await;
        }
        target.object = changed;
        Ok(())
    }
}

/// Returns this process's command line without the global flags, which may hold credentials.
fn command_line() -> String {
    let words = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    let words: Vec<String> = words.skip_while(|word| word == "kubectl").collect();
    let line = crate::line::Line::split(&crate::command(), &words);
    format!("kubectl {} {}", line.path.join(" "), line.own.join(" "))
}
