//! Decides which objects a verb acts on: by files, names, selectors, `--all` and `-A`.
//! Source: `Builder` of `cli-runtime/pkg/resource`.

use anyhow::{Result, anyhow, ensure};
use clap::Args;
use coracle_api_meta::{LabelSelector, ObjectExt as _};

use crate::arguments::select;
use crate::discovery::Resource;
use crate::errors::Failures;
use crate::listing::{CHUNK_OBJECTS, Listing};
use crate::manifest::{Document, Files};
use crate::session::Session;
use crate::target::Target;

const EXAMPLES: &str = "Example resource specifications include:\n   '-f rsrc.yaml'\n   '--filename=rsrc.json'";

/// The flags that select objects, together with arguments such as `deployment web`.
#[derive(Debug, Clone, Default, Args)]
pub struct Selection {
    #[command(flatten)]
    pub files: Files,
    /// Label selector.
    #[arg(long, short = 'l', default_value = "", hide_default_value = true)]
    pub selector: String,
    /// Field selector, such as `status.phase=Running`.
    #[arg(long, value_name = "SELECTOR", default_value = "", hide_default_value = true)]
    pub field_selector: String,
    /// All objects of the type.
    #[arg(long)]
    pub all: bool,
    /// Selects in all namespaces.
    #[arg(long, short = 'A')]
    pub all_namespaces: bool,
}

/// Where the contents of an object come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Server,
    /// Its manifest, if it has one.
    Manifest,
    /// The same, but of a named object the name is enough.
    Name,
    /// Its manifest, and no server is asked.
    Local,
}

/// What a verb needs of a selection.
#[derive(Debug, Clone, Copy)]
pub struct Needs {
    pub source: Source,
    /// Whether a type without names means all its objects.
    pub implies_all: bool,
    pub chunk: u32,
}

impl From<Source> for Needs {
    fn from(source: Source) -> Self {
        Self { source, implies_all: false, chunk: CHUNK_OBJECTS }
    }
}

/// One part of a selection, which has not been read from the server yet.
pub struct Reference {
    /// For a list, it has no name.
    pub target: Target,
    pub listing: Option<Listing>,
}

/// The selected objects, and what kept others from being selected.
#[derive(Default)]
pub struct Found {
    pub targets: Vec<Target>,
    pub failures: Failures,
}

impl Selection {
    pub fn of(files: &Files, selector: &str) -> Self {
        Self { files: files.clone(), selector: selector.to_owned(), ..Self::default() }
    }

    /// Returns whether the flags stand in for names. A blank selector does not, since it would match everything.
    pub fn is_bulk(&self) -> bool {
        self.all || !self.selector.trim().is_empty() || !self.field_selector.trim().is_empty()
    }

    pub fn labels(&self) -> Result<LabelSelector> {
        let selector = &self.selector;
        LabelSelector::parse(selector)
            .map_err(|error| anyhow!("the provided selector {selector:?} is not valid: {error}"))
    }

    /// Reads the selected objects.
    pub async fn load(&self, session: &Session, what: &[String], needs: Needs) -> Result<Found> {
        let (references, failures) = self.references(session, what, needs).await?;
        let mut found = Found { targets: Vec::new(), failures };
        for Reference { mut target, listing } in references {
            if let Some(listing) = listing {
                let objects = found.failures.note(listing.objects(&target.api).await).unwrap_or_default();
                found.targets.extend(objects.into_iter().map(|object| Target::new(session, &target.resource, object)));
                continue;
            }

            let is_read =
                needs.source == Source::Server || needs.source == Source::Manifest && target.origin.is_empty();
            if is_read && found.failures.note(target.refresh().await).is_none() {
                continue;
            }
            found.targets.extend(self.labels()?.matches(target.object.labels()).then_some(target));
        }
        Ok(found)
    }

    /// Resolves the types and namespaces. The objects of files are not filtered by their labels yet.
    pub async fn references(
        &self,
        session: &Session,
        what: &[String],
        needs: Needs,
    ) -> Result<(Vec<Reference>, Failures)> {
        ensure!(!self.all || self.selector.is_empty(), "setting 'all' parameter but found a non empty selector. ");
        ensure!(!self.all || self.field_selector.is_empty(), "cannot set --all and --field-selector at the same time");
        if !self.files.is_empty() {
            ensure!(
                what.is_empty(),
                "when paths, URLs, or stdin is provided as input, you may not specify resource arguments as well"
            );
            ensure!(self.field_selector.is_empty(), "--field-selector cannot be used with -f or -k");
            return self.in_files(session, needs.source).await;
        }

        ensure!(
            needs.source != Source::Local,
            "you must specify resources by --filename when --local is set.\n{EXAMPLES}"
        );
        ensure!(!what.is_empty() || !self.is_bulk(), "at least one resource must be specified to use a selector");
        ensure!(
            !what.is_empty(),
            "You must provide one or more resources by argument or filename.\n{EXAMPLES}\n   '<resource> <name>'\n   '<resource>'"
        );

        let namespace = if self.all_namespaces { "" } else { &session.namespace };
        let mut references = Vec::new();
        for selected in select(session.discovery().await?, what, self.is_bulk())? {
            let target = |name: &str| Target::named(session, selected.resource, namespace, name);
            if selected.names.is_empty() {
                ensure!(self.is_bulk() || needs.implies_all, "resource(s) were provided, but no name was specified");
                let listing = Listing { chunk: needs.chunk, ..Listing::new(&self.selector, &self.field_selector) };
                references.push(Reference { target: target(""), listing: Some(listing) });
                continue;
            }
            ensure!(
                !self.all_namespaces || !selected.resource.namespaced,
                "a resource cannot be retrieved by name across all namespaces"
            );
            references.extend(selected.names.iter().map(|name| Reference { target: target(name), listing: None }));
        }
        Ok((references, Failures::default()))
    }

    async fn in_files(&self, session: &Session, source: Source) -> Result<(Vec<Reference>, Failures)> {
        let documents = self.files.read().await?;
        let discovery = if source == Source::Local { None } else { Some(session.discovery().await?) };
        let resolve = |mut document: Document| {
            let resource = match discovery {
                None => Resource::assume(&document.gvk()?),
                Some(discovery) => {
                    let (resource, namespace) = document.resolve(discovery, session)?;
                    match resource.namespaced {
                        true => document.object.set_meta("namespace", namespace),
                        false => document.object.remove_meta("namespace"),
                    }
                    resource.clone()
                }
            };
            let target = Target { origin: document.origin, ..Target::new(session, &resource, document.object) };
            Ok(Reference { target, listing: None })
        };

        let mut failures = Failures::default();
        let references =
            documents.into_iter().filter_map(|document| failures.note(document.and_then(resolve))).collect();
        Ok((references, failures))
    }
}

impl Found {
    pub fn is_empty(&self) -> bool {
        self.targets.is_empty() && self.failures.is_empty()
    }

    /// Fails if there is nothing for `verb` to do.
    pub fn require(self, verb: &str) -> Result<Self> {
        ensure!(!self.is_empty(), "no objects passed to {verb}");
        Ok(self)
    }

    /// Acts on each object, also after a failure, and then returns all errors.
    pub async fn each(mut self, mut act: impl AsyncFnMut(Target) -> Result<()>) -> Result<()> {
        for target in self.targets {
            self.failures.note(act(target).await);
        }
        self.failures.finish()
    }

    /// Returns the objects, or fails if one could not be selected.
    pub fn all(self) -> Result<Vec<Target>> {
        self.failures.finish().map(|()| self.targets)
    }
}

/// Puts `kind` before the names that have no type. Without names, a selector applies to that type.
pub fn with_type(kind: &str, names: &[String], selection: &Selection) -> Vec<String> {
    if names.is_empty() && selection.files.is_empty() {
        return vec![kind.to_owned()];
    }
    names.iter().map(|name| if name.contains('/') { name.clone() } else { format!("{kind}/{name}") }).collect()
}

/// Reads the object that `TYPE/NAME` names.
pub async fn one(session: &Session, argument: &str) -> Result<Target> {
    let found = Selection::default().load(session, &[argument.to_owned()], Source::Server.into()).await?;
    found.all()?.pop().ok_or_else(|| anyhow!("{argument:?} names no object"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blank_selector_does_not_stand_in_for_names() {
        for (text, expected) in [("", false), (" ", false), ("\t\n", false), (" a=b ", true)] {
            let by_label = Selection { selector: text.to_owned(), ..Selection::default() };
            let by_field = Selection { field_selector: text.to_owned(), ..Selection::default() };
            assert_eq!([by_label.is_bulk(), by_field.is_bulk()], [expected; 2], "{text:?}");
        }
    }
}
