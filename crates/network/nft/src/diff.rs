//! Computes the changes between two states of a table.

use crate::model::{Chain, ChainHook, Data, Elements, Key, Parts, Rule, Set};

/// One step of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Empties the table, creating it if it is missing.
    ReplaceTable,
    /// Deletes the table if it exists.
    DeleteTable,
    /// Declares an empty set or map.
    AddSet {
        /// Its name within the table.
        name: String,
        /// Its types and flags.
        set: Set,
    },
    /// Declares an empty chain.
    AddChain {
        /// Its name within the table.
        name: String,
        /// `None` for a regular chain.
        hook: Option<ChainHook>,
    },
    /// Removes all rules of the named chain.
    FlushChain(String),
    /// Appends a rule.
    AddRule {
        /// The chain to append to.
        chain: String,
        /// The rule, whose sets and target chains must exist by now.
        rule: Rule,
    },
    /// Removes elements from a set or map.
    DeleteElements {
        /// The name of the set or map.
        set: String,
        /// The keys of the elements.
        keys: Vec<Key>,
    },
    /// Adds elements to a set or map.
    AddElements {
        /// The name of the set or map.
        set: String,
        /// The keys, each with its data if this is a map.
        elements: Vec<(Key, Option<Data>)>,
    },
    /// Deletes the named chain, to which nothing may refer any more.
    DeleteChain(String),
    /// Deletes the named set, to which no rule may refer any more.
    DeleteSet(String),
}

/// The names of what a table in the kernel has, whoever has filled it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TableNames {
    /// All chains.
    pub chains: Vec<String>,
    /// The sets and maps, without those that are part of a rule.
    pub sets: Vec<String>,
}

impl Parts {
    /// The changes that replace the contents of an existing table with these parts. A dynamic set that the table has
    /// already is kept, because only the kernel knows its elements.
    pub fn changes_over(&self, existing: &TableNames) -> Vec<Change> {
        let mut changes = Vec::from_iter(existing.chains.iter().cloned().map(Change::FlushChain));
        let mut kept = Parts::default();
        for name in &existing.sets {
            match self.sets.get(name) {
                Some(set) if set.timeout_seconds.is_some() => kept.set(name, set.clone()),
                _ => changes.push(Change::DeleteSet(name.clone())),
            }
        }

        // After the sets, whose verdicts refer to chains.
        changes.extend(existing.chains.iter().cloned().map(Change::DeleteChain));
        changes.extend(kept.changes_to(self));
        changes
    }

    /// The changes that create these parts in an empty table.
    pub fn changes_from_empty(&self) -> Vec<Change> {
        Parts::default().changes_to(self)
    }

    /// The changes from this state to `new`, ordered for a single transaction: an object is created before its
    /// referrers and deleted after them.
    pub fn changes_to(&self, new: &Parts) -> Vec<Change> {
        let mut changes = Vec::new();
        add_sets(self, new, &mut changes);
        add_chains(self, new, &mut changes);
        refill_chains(self, new, &mut changes);
        change_elements(&self.elements, &new.elements, &mut changes);
        delete_chains(self, new, &mut changes);
        delete_sets(self, new, &mut changes);
        changes
    }
}

/// The kernel cannot change a chain's hook, so a chain with another hook is recreated.
fn same_chain(old: Option<&Chain>, new: &Chain) -> bool {
    old.is_some_and(|old| old.hook == new.hook)
}

fn add_sets(old: &Parts, new: &Parts, changes: &mut Vec<Change>) {
    for (name, set) in &new.sets {
        if !old.sets.contains_key(name) {
            changes.push(Change::AddSet { name: name.clone(), set: set.clone() });
        }
    }
}

fn add_chains(old: &Parts, new: &Parts, changes: &mut Vec<Change>) {
    for (name, chain) in &new.chains {
        if same_chain(old.chains.get(name), chain) {
            continue;
        }
        if old.chains.contains_key(name) {
            changes.push(Change::FlushChain(name.clone()));
            changes.push(Change::DeleteChain(name.clone()));
        }
        changes.push(Change::AddChain { name: name.clone(), hook: chain.hook });
    }
}

fn refill_chains(old: &Parts, new: &Parts, changes: &mut Vec<Change>) {
    for (name, chain) in &new.chains {
        let before = old.chains.get(name).filter(|before| before.hook == chain.hook);
        if before.is_some_and(|before| before.rules == chain.rules) {
            continue;
        }
        if before.is_some_and(|before| !before.rules.is_empty()) {
            changes.push(Change::FlushChain(name.clone()));
        }
        for rule in &chain.rules {
            changes.push(Change::AddRule { chain: name.clone(), rule: rule.clone() });
        }
    }
}

fn change_elements(old: &Elements, new: &Elements, changes: &mut Vec<Change>) {
    let mut removed: Vec<(&String, Key)> = Vec::new();
    for ((set, key), data) in old {
        if new.get(&(set.clone(), key.clone())) != Some(data) {
            removed.push((set, key.clone()));
        }
    }
    for (set, keys) in by_set(removed) {
        changes.push(Change::DeleteElements { set, keys });
    }
    let mut added: Vec<(&String, (Key, Option<Data>))> = Vec::new();
    for ((set, key), data) in new {
        if old.get(&(set.clone(), key.clone())) != Some(data) {
            added.push((set, (key.clone(), data.clone())));
        }
    }
    for (set, elements) in by_set(added) {
        changes.push(Change::AddElements { set, elements });
    }
}

/// Groups consecutive items of the same set. The input is sorted by set.
fn by_set<T>(items: Vec<(&String, T)>) -> Vec<(String, Vec<T>)> {
    let mut groups: Vec<(String, Vec<T>)> = Vec::new();
    for (set, item) in items {
        match groups.last_mut() {
            Some((last, group)) if last == set => group.push(item),
            _ => groups.push((set.clone(), vec![item])),
        }
    }
    groups
}

/// Flushes all chains before deleting any, because they may refer to each other.
fn delete_chains(old: &Parts, new: &Parts, changes: &mut Vec<Change>) {
    let removed: Vec<&String> = old.chains.keys().filter(|name| !new.chains.contains_key(*name)).collect();
    for name in &removed {
        changes.push(Change::FlushChain((*name).clone()));
    }
    for name in removed {
        changes.push(Change::DeleteChain(name.clone()));
    }
}

fn delete_sets(old: &Parts, new: &Parts, changes: &mut Vec<Change>) {
    for name in old.sets.keys().filter(|name| !new.sets.contains_key(*name)) {
        changes.push(Change::DeleteSet(name.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Expr, Type, Value, Verdict};
    use expect_test::{Expect, expect};

    fn check(old: &Parts, new: &Parts, expect: Expect) {
        let lines: Vec<String> = old.changes_to(new).iter().map(line).collect();
        expect.assert_eq(&lines.join("\n"));
    }

    fn line(change: &Change) -> String {
        match change {
            Change::AddRule { chain, .. } => format!("add rule {chain}"),
            Change::AddChain { name, .. } => format!("add chain {name}"),
            Change::AddSet { name, .. } => format!("add set {name}"),
            Change::AddElements { set, elements } => format!("add {} elements {set}", elements.len()),
            Change::DeleteElements { set, keys } => format!("delete {} elements {set}", keys.len()),
            other => format!("{other:?}"),
        }
    }

    fn service(endpoints: &[&str]) -> Parts {
        let mut parts = Parts::default();
        parts.set("ports", Set::verdicts(vec![Type::Port]));
        parts
            .chain("service", vec![Rule::new(vec![Expr::GotoRandom(endpoints.iter().map(|e| (*e).into()).collect())])]);
        for endpoint in endpoints {
            parts.chain(*endpoint, vec![Rule::new(vec![Expr::accept()])]);
        }
        let data = Data::Verdict(Verdict::Goto("service".into()));
        parts.element("ports", vec![Value::Port(80)], Some(data));
        parts
    }

    #[test]
    fn adding_an_endpoint_changes_two_chains() {
        check(
            &service(&["a"]),
            &service(&["a", "b"]),
            expect![[r#"
                add chain b
                add rule b
                FlushChain("service")
                add rule service"#]],
        );
    }

    #[test]
    fn deletes_referrers_first() {
        check(
            &service(&["a"]),
            &Parts::default(),
            expect![[r#"
                delete 1 elements ports
                FlushChain("a")
                FlushChain("service")
                DeleteChain("a")
                DeleteChain("service")
                DeleteSet("ports")"#]],
        );
    }

    #[test]
    fn equal_states_have_no_changes() {
        check(&service(&["a"]), &service(&["a"]), expect![""]);
    }
}
