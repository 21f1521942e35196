//! Expands `$(VAR)` in variables, commands and paths, within a limit: references to references double a text with each
//! variable.

use std::collections::BTreeMap;

use coracle_api_types::k8s_openapi::api::core::v1::Pod;
use coracle_budget::{Allowance, Fault};

/// The most that `execve` takes for arguments and variables together. Source: Linux, `bprm_stack_limits`.
pub const CONTAINER_BYTES_MAX: usize = 6 << 20;
/// Shared equally by the containers of a pod.
const POD_BYTES_MAX: usize = 64 << 20;

/// Environment variables by name. A Secret's value need not be UTF-8.
pub type Environment = BTreeMap<String, Vec<u8>>;

/// Returns what one of the pod's containers may take for its variables, or for its command line.
#[must_use]
pub fn allowance(pod: &Pod) -> Allowance {
    let containers = pod.spec.as_ref().map_or(0, crate::admission::container_count);
    Allowance::new((POD_BYTES_MAX / containers.max(1)).min(CONTAINER_BYTES_MAX))
}

/// Expands references from the first scope that has the name. Fails if the result exceeds the allowance.
pub fn expand(text: &str, scopes: &[&Environment], allowance: &mut Allowance) -> Result<Vec<u8>, Fault> {
    expand_with(text, |name| scopes.iter().find_map(|scope| scope.get(name)), allowance)
}

/// Expands each word of a command line. Fails if all together exceed the allowance.
pub fn expand_all(words: &[String], scope: &Environment, allowance: &mut Allowance) -> Result<Vec<Vec<u8>>, Fault> {
    words.iter().map(|word| expand(word, &[scope], allowance)).collect()
}

/// Replaces `$(NAME)` by its value and `$$` by `$`. An unknown reference stays as it is. Fails if the result exceeds the
/// allowance. Source: `third_party/forked/golang/expansion`.
pub fn expand_with<'v>(
    text: &str,
    mut lookup: impl FnMut(&str) -> Option<&'v Vec<u8>>,
    allowance: &mut Allowance,
) -> Result<Vec<u8>, Fault> {
    allowance.take(text.len())?;
    // No reference begins in this tail. Searching it again for each `$(` would take quadratic time.
    let unclosed = text.rsplit(')').next().map_or(0, str::len);

    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        out.extend_from_slice(before.as_bytes());
        let opened = after.strip_prefix('(').filter(|inner| inner.len() > unclosed);
        let Some((name, next)) = opened.and_then(|inner| inner.split_once(')')) else {
            out.push(b'$');
            rest = after.strip_prefix('$').unwrap_or(after);
            continue;
        };

        match lookup(name) {
            Some(value) => {
                allowance.take(value.len())?;
                out.extend_from_slice(value);
            }
            None => out.extend(["$(", name, ")"].into_iter().flat_map(str::bytes)),
        }
        rest = next;
    }
    out.extend_from_slice(rest.as_bytes());
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_expanded() {
        let scope: Environment = [("A".to_owned(), b"1".to_vec())].into();
        for (text, expected) in [
            ("$(A)", "1"),
            ("x$(A)y$(B)", "x1y$(B)"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$A $( $", "$A $( $"),
            ("$()$(A)$($$", "$()1$($"),
            ("", ""),
        ] {
            assert_eq!(expand(text, &[&scope], &mut Allowance::new(100)).as_deref(), Ok(expected.as_bytes()), "{text}");
        }
    }

    #[test]
    fn a_variable_that_keeps_doubling_fails() {
        let mut scope: Environment = [("A".to_owned(), b"x".to_vec())].into();
        let mut allowance = allowance(&Pod::default());
        let doubled = (0..26).try_for_each(|_| {
            let value = expand("$(A)$(A)", &[&scope], &mut allowance)?;
            scope.insert("A".to_owned(), value);
            Ok(())
        });
        assert_eq!(doubled, Err(Fault::Bytes(6 << 20)));
    }
}
