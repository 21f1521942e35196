//! What has been read from the cluster, and the view through which examinations read it and ask for more.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_kubectl::Discovery;
use jiff::Timestamp;

use super::Subject;
use super::exam::Fault;
use super::fields::time;
use crate::Listener;

/// The reason for what was never requested.
pub const UNREAD: &str = "it is beyond the limits of one run";

/// Something to read.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Want {
    Object(Subject),
    /// An empty namespace means all.
    List {
        resource: String,
        namespace: String,
        only_metadata: bool,
    },
    Log {
        pod: Subject,
        container: String,
        previous: bool,
    },
    /// What a node has published.
    Problems {
        node: String,
    },
    /// The image that a command has put on a node under a name.
    ImageId {
        node: String,
        image: String,
    },
    /// The verdicts of the scheduler's plugins on a pod.
    Schedule(Subject),
    Listener {
        pod: Subject,
        address: SocketAddr,
        protocol: String,
    },
    /// Whether a pod answers a TLS handshake.
    Tls {
        pod: Subject,
        port: u16,
    },
}

pub enum Answer {
    /// Sorted by namespace and name. Empty for an object that does not exist.
    Objects(Vec<Value>),
    Text(String),
    /// Why the pod is pending, and whether its volumes may be the reason.
    Schedule(Box<Fault>, bool),
    Listener(Listener),
    Tls(bool),
    Problems(Vec<coracle_problems::Problem>),
    /// It cannot be read, for this reason.
    Failed(String),
}

pub struct Facts {
    /// By the API server's clock.
    pub now: Timestamp,
    pub answers: HashMap<Want, Answer>,
}

/// A fact, or the reason why it is not known.
pub type Known<'a, T> = Result<T, &'a str>;

pub struct View<'a> {
    facts: &'a Facts,
    pub discovery: &'a Discovery,
    wants: RefCell<BTreeSet<Want>>,
    misses: Cell<usize>,
}

impl<'a> View<'a> {
    pub fn new(facts: &'a Facts, discovery: &'a Discovery) -> Self {
        Self { facts, discovery, wants: RefCell::default(), misses: Cell::new(0) }
    }

    /// Counts the lookups of what has not been read yet.
    pub fn misses(&self) -> usize {
        self.misses.get()
    }

    pub fn into_wants(self) -> BTreeSet<Want> {
        self.wants.into_inner()
    }

    pub fn now(&self) -> Timestamp {
        self.facts.now
    }

    /// Returns the seconds since the time in a field.
    pub fn age(&self, field: &Value) -> Option<i64> {
        Some(self.now().as_second() - time(field)?.as_second())
    }

    /// `resource` is anything that discovery resolves, such as `pods` or `Deployment.apps`.
    pub fn subject(&self, resource: &str, namespace: &str, name: &str) -> Subject {
        match self.discovery.find(resource) {
            Ok(resource) => Subject::new(resource, namespace, name),
            Err(_) => Subject {
                object: format!("{}/{name}", resource.trim_end_matches('.').to_lowercase()),
                namespace: namespace.to_owned(),
                resource: String::new(),
                name: name.to_owned(),
            },
        }
    }

    pub fn subject_of(&self, object: &Value) -> Subject {
        self.referent(object, object.namespace(), object.name())
    }

    /// Names an object by the `apiVersion` and `kind` of a reference.
    pub fn referent(&self, reference: &Value, namespace: &str, name: &str) -> Subject {
        let group = reference.api_version().split_once('/').map_or("", |(group, _)| group);
        self.subject(&format!("{}.{group}", reference.kind()), namespace, name)
    }

    pub fn answer(&self, want: Want) -> Known<'a, &'a Answer> {
        match self.facts.answers.get(&want) {
            Some(Answer::Failed(reason)) => Err(reason),
            Some(answer) => Ok(answer),
            None => {
                self.misses.set(self.misses.get() + 1);
                self.wants.borrow_mut().insert(want);
                Err(UNREAD)
            }
        }
    }

    /// `None` if the object does not exist.
    pub fn get(&self, subject: &Subject) -> Known<'a, Option<&'a Value>> {
        if subject.resource.is_empty() || subject.name.is_empty() {
            return Ok(None);
        }
        let listed = [&subject.namespace, ""].into_iter().find_map(|it| self.listed(&subject.resource, it));
        let Some(objects) = listed else { return Ok(self.objects(Want::Object(subject.clone()))?.first()) };
        let key = (subject.namespace.as_str(), subject.name.as_str());
        Ok(objects.binary_search_by(|it| (it.namespace(), it.name()).cmp(&key)).ok().map(|index| &objects[index]))
    }

    /// Returns the object if it exists and can be read.
    pub fn find(&self, resource: &str, namespace: &str, name: &str) -> Option<&'a Value> {
        self.get(&self.subject(resource, namespace, name)).ok().flatten()
    }

    /// `resource` is a plural with its group, as in a [`Subject`]. One that the server lacks has no objects.
    pub fn list(&self, resource: &str, namespace: &str) -> Known<'a, &'a [Value]> {
        match self.listed(resource, "") {
            Some(all) if !namespace.is_empty() => {
                let rest = &all[all.partition_point(|object| object.namespace() < namespace)..];
                Ok(&rest[..rest.partition_point(|object| object.namespace() == namespace)])
            }
            _ => self.objects(list(resource, namespace, false)),
        }
    }

    /// Returns the objects if they can be read, for a hint that a report can do without.
    pub fn peek(&self, resource: &str, namespace: &str) -> &'a [Value] {
        self.list(resource, namespace).unwrap_or_default()
    }

    /// Returns the metadata of the objects of all namespaces, or at least of `namespace`, for a hint.
    pub fn names(&self, resource: &str, namespace: &str) -> &'a [Value] {
        let all = self.objects(list(resource, "", true));
        all.or_else(|_| self.objects(list(resource, namespace, true))).unwrap_or_default()
    }

    fn objects(&self, want: Want) -> Known<'a, &'a [Value]> {
        Ok(if let Answer::Objects(objects) = self.answer(want)? { objects } else { &[] })
    }

    fn listed(&self, resource: &str, namespace: &str) -> Option<&'a [Value]> {
        match self.facts.answers.get(&list(resource, namespace, false))? {
            Answer::Objects(objects) => Some(objects),
            _ => None,
        }
    }
}

fn list(resource: &str, namespace: &str, only_metadata: bool) -> Want {
    Want::List { resource: resource.to_owned(), namespace: namespace.to_owned(), only_metadata }
}
