//! Finds the name or the labels that the user probably meant.

use coracle_api_meta::selector::Requirement;
use coracle_api_meta::{LabelSelector, ObjectExt as _, Value};

use super::fields::keys;

/// Returns the candidate that differs from `wanted` by a typing error, by case, or by a prefix or suffix.
pub fn nearest<'a>(wanted: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let scored = candidates.into_iter().filter(|it| *it != wanted).filter_map(|it| Some((difference(wanted, it)?, it)));
    scored.min().map(|(_, candidate)| candidate)
}

/// Returns the object whose labels come nearest to a selector that it does not match, and says what differs.
pub fn nearest_labels<'a>(
    selector: &LabelSelector,
    objects: impl IntoIterator<Item = &'a Value>,
) -> Option<(&'a Value, String)> {
    let compare = |object: &'a Value| {
        let labels = &object["metadata"]["labels"];
        let mut score = 0;
        let mut differences = Vec::new();
        for requirement in &selector.requirements {
            let Requirement::Equals(key, wanted) = requirement else { continue };
            let other_key = || keys(labels).find(|other| labels[*other] == *wanted).or(nearest(key, keys(labels)));
            match (labels[key.as_str()].as_str(), other_key()) {
                (Some(value), _) if value == wanted => score += 20,
                (Some(value), _) => {
                    score += difference(wanted, value).map_or(0, |difference| 15 - difference.min(10));
                    differences.push(format!("has {key}={value}, not {key}={wanted}"));
                }
                (None, Some(other)) => {
                    score += if labels[other] == *wanted { 12 } else { 0 };
                    differences.push(format!("has {other}={}, not {key}={wanted}", labels.str_at(&[other])));
                }
                (None, None) => differences.push(format!("lacks the label {key}={wanted}")),
            }
        }
        (score > 0 && !differences.is_empty()).then(|| (score, object, differences.join(" and ")))
    };
    let (_, object, differences) = objects.into_iter().filter_map(compare).max_by_key(|(score, ..)| *score)?;
    Some((object, format!("{}/{} {differences}", object.kind().to_lowercase(), object.name())))
}

/// Returns how much two names differ, or `None` if they are not alike.
fn difference(a: &str, b: &str) -> Option<usize> {
    let normal = |text: &str| text.to_lowercase().replace('_', "-");
    let (a, b) = (normal(a), normal(b));
    let (short, long) = if a.len() <= b.len() { (&a, &b) } else { (&b, &a) };
    let allowed = (long.len() / 4).clamp(1, 3);
    if long.len() - short.len() <= allowed
        && let Some(edits) = Some(edits(a.as_bytes(), b.as_bytes())).filter(|edits| *edits <= allowed)
        && edits < short.len()
    {
        return Some(edits);
    }
    (long.starts_with(&format!("{short}-")) || long.ends_with(&format!("-{short}"))).then_some(4)
}

/// Counts insertions, deletions, replacements and swaps of neighbors.
fn edits(a: &[u8], b: &[u8]) -> usize {
    let mut rows: Vec<Vec<usize>> = vec![(0..=b.len()).collect()];
    for i in 0..a.len() {
        let mut row = vec![i + 1];
        for j in 0..b.len() {
            let is_swap = i > 0 && j > 0 && a[i] == b[j - 1] && a[i - 1] == b[j];
            let changed = if is_swap { rows[i - 1][j - 1] + 1 } else { rows[i][j] + usize::from(a[i] != b[j]) };
            row.push(changed.min(rows[i][j + 1] + 1).min(row[j] + 1));
        }
        rows.push(row);
    }
    rows[a.len()][b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unrelated_pod_is_not_near() {
        let pods = [coracle_json::json!({"kind": "Pod", "metadata": {"name": "a", "labels": {"app": "web"}}})];
        let is_near = |pair: (&str, &str)| nearest_labels(&LabelSelector::from_pairs([pair]), &pods).is_some();
        let pairs = [("app", "wbe"), ("run", "web"), ("app", "carts"), ("apps", "carts")];
        assert_eq!(pairs.map(is_near), [true, true, false, false]);
    }

    #[test]
    fn suggests_only_what_is_alike() {
        let names = ["shop", "DB_PASSWORD", "web-svc", "b", "cache"];
        let found = ["shpo", "db-password", "web", "a", "queue", "cache"].map(|wanted| nearest(wanted, names));
        assert_eq!(found, [Some("shop"), Some("DB_PASSWORD"), Some("web-svc"), None, None, None]);
    }
}
