//! Joins the faults of objects into chains, each from an object to a root cause.

use std::collections::{HashMap, HashSet};

use super::Subject;
use super::exam::{Fault, Reach};
use super::fetch::Examined;

const CHAINS_MAX: usize = 32;
const DEPTH_MAX: usize = 16;

/// The cause is last.
pub type Chain<'a> = Vec<(&'a Subject, &'a Fault)>;

/// What tells root causes apart.
pub type CauseKey<'a> = (&'a str, &'a str, String);

impl Examined {
    /// Returns one chain for each root cause of an object's trouble.
    pub fn chains<'a>(&'a self, subject: &'a Subject) -> Vec<Chain<'a>> {
        self.follow(subject, Reach::Object, 0, &mut HashMap::new())
    }

    /// Pods of one controller that fail alike count as one cause.
    pub fn cause_key<'a>(&'a self, chain: &Chain<'a>) -> Option<CauseKey<'a>> {
        let (subject, fault) = *chain.last()?;
        Some(match self.all.get(subject)?.owner.as_deref() {
            Some(owner) => (&subject.namespace, owner, fault.summary.replace(|c: char| c.is_ascii_digit(), "")),
            None => (&subject.namespace, &subject.object, fault.summary.clone()),
        })
    }

    /// Returns an object and all that it depends on, nearest first.
    pub fn reachable<'a>(&'a self, from: &'a [Subject]) -> Vec<&'a Subject> {
        let mut seen = HashSet::new();
        let mut found: Vec<&Subject> = from.iter().filter(|it| seen.insert(*it)).collect();
        let mut next = 0;
        while let Some(subject) = found.get(next).copied() {
            let dependencies = self.all.get(subject).into_iter().flat_map(|it| it.dependencies());
            found.extend(dependencies.filter(|dependency| seen.insert(*dependency)));
            next += 1;
        }
        found
    }

    fn follow<'a>(
        &'a self,
        subject: &'a Subject,
        interest: Reach,
        depth: usize,
        known: &mut HashMap<(&'a Subject, Reach), Vec<Chain<'a>>>,
    ) -> Vec<Chain<'a>> {
        if let Some(chains) = known.get(&(subject, interest)) {
            return chains.clone();
        }
        let Some(examination) = self.all.get(subject).filter(|_| depth < DEPTH_MAX) else { return Vec::new() };
        // An object that leads back to itself finds this, which ends the cycle.
        known.insert((subject, interest), Vec::new());
        let mut chains = Vec::new();
        let mut causes = HashSet::new();
        for fault in examination.faults.iter().filter(|fault| interest.includes(fault.reach)) {
            let mut below = match &fault.cause {
                Some((cause, interest)) => self.follow(cause, *interest, depth + 1, known),
                None => Vec::new(),
            };
            below.retain(|chain| chain.iter().all(|(other, _)| *other != subject));
            if below.is_empty() && !fault.is_conditional {
                below.push(Vec::new());
            }
            for mut chain in below {
                chain.insert(0, (subject, fault));
                if chains.len() < CHAINS_MAX && causes.insert(self.cause_key(&chain)) {
                    chains.push(chain);
                }
            }
        }
        known.insert((subject, interest), chains.clone());
        chains
    }
}
