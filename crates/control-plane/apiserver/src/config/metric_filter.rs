//! Reduces the series of `/metrics`. Source: `--disabled-metrics`, `--allow-metric-labels`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use coracle_monitor::text::{Text, label};

use super::InvalidFlag;

/// The families that are left out, and the values that labels may have.
#[derive(Debug, Clone, Default)]
pub struct MetricFilter {
    disabled: Vec<String>,
    allowed: Vec<AllowList>,
}

#[derive(Debug, Clone)]
struct AllowList {
    family: String,
    label: String,
    /// Escaped as in the output.
    values: Vec<String>,
}

impl MetricFilter {
    /// Each of `allowed` is `FAMILY,LABEL=VALUE,VALUE`, or several of those in double quotes with commas between them.
    pub fn new(disabled: &[String], allowed: &[String]) -> Result<Self, InvalidFlag> {
        let parse = |text: &str| {
            let (key, values) = text.split_once('=').filter(|(_, values)| !values.contains('='))?;
            let (family, name) = key.split_once(',').filter(|(_, name)| *name != "le")?;
            let values = values.trim_matches('\'').split(',').map(label).collect();
            Some(AllowList { family: family.to_owned(), label: name.to_owned(), values })
        };
        let lists = allowed.iter().flat_map(|text| text.trim_matches('"').split("\",\"")).map(|text| {
            parse(text)
                .ok_or_else(|| InvalidFlag(format!("--allow-metric-labels {text:?} is not METRIC,LABEL=VALUE,...")))
        });
        Ok(Self { disabled: disabled.to_vec(), allowed: lists.collect::<Result<_, _>>()? })
    }

    /// Other values become `unexpected`, and series that then have the same labels are added up. `replaced` counts them.
    pub(crate) fn apply(&self, text: String, replaced: &AtomicU64) -> String {
        if self.disabled.is_empty() && self.allowed.is_empty() {
            return text;
        }

        let mut out = Text::default();
        let lines: Vec<&str> = text.split_inclusive('\n').collect();
        for block in lines.chunk_by(|line, next| !next.starts_with('#') || line.starts_with("# HELP ")) {
            let family = block[0].split(' ').nth(2).unwrap_or_default();
            if self.disabled.iter().any(|name| name == family) {
                continue;
            }
            let lists: Vec<&AllowList> = self.allowed.iter().filter(|list| list.family == family).collect();
            if lists.is_empty() { out.append(&block.concat()) } else { merge(block, &lists, replaced, &mut out) }
        }

        let name = "cardinality_enforcement_unexpected_categorizations_total";
        out.single(name, "counter", "Label values that scrapes have replaced.", replaced.load(Ordering::Relaxed));
        out.finish()
    }
}

/// Writes the lines of one family.
fn merge(block: &[&str], lists: &[&AllowList], replaced: &AtomicU64, out: &mut Text) {
    let (comments, samples) = block.split_at(block.partition_point(|line| line.starts_with('#')));
    out.append(&comments.concat());

    let mut sums: HashMap<String, (usize, f64)> = HashMap::new();
    for (position, (series, value)) in samples.iter().filter_map(|line| line.trim_end().rsplit_once(' ')).enumerate() {
        let mut series = series.to_owned();
        for list in lists {
            let is_other =
                |range: &std::ops::Range<usize>| !list.values.iter().any(|value| *value == series[range.clone()]);
            if let Some(range) = value_range(&series, &list.label).filter(is_other) {
                series.replace_range(range, "unexpected");
                replaced.fetch_add(1, Ordering::Relaxed);
            }
        }
        sums.entry(series).or_insert((position, 0.0)).1 += value.parse().unwrap_or(f64::NAN);
    }

    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by_key(|(_, (position, _))| *position);
    sums.iter().for_each(|(series, (_, sum))| out.sample(series, "", sum));
}

/// Returns where the value of a label is, without its quotes.
fn value_range(series: &str, name: &str) -> Option<std::ops::Range<usize>> {
    let mut at = series.find('{')? + 1;
    loop {
        let (key, rest) = series.get(at..)?.split_once("=\"")?;
        let mut is_escaped = false;
        let length = rest.bytes().position(|byte| {
            let is_end = byte == b'"' && !is_escaped;
            is_escaped = byte == b'\\' && !is_escaped;
            is_end
        })?;

        let start = series.len() - rest.len();
        if key == name {
            return Some(start..start + length);
        }
        at = start + length + "\",".len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_values_are_added_up() {
        let mut text = Text::default();
        text.single("gone", "gauge", "# HELP", 1);
        text.family("a", "counter", "A.");
        for (value, count) in [("1", 1), ("\\\"", 2), ("# HELP 3", 4)] {
            text.sample("a", &format!("xcode=\"x,code=\",code=\"{value}\""), count);
        }

        let filter = MetricFilter::new(&["gone".to_owned()], &[r#""b,c=d","a,code=1,2""#.to_owned()]).expect("valid");
        let text = filter.apply(text.finish(), &AtomicU64::new(0));
        let samples: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let total = "cardinality_enforcement_unexpected_categorizations_total 2";
        assert_eq!(samples, [r#"a{xcode="x,code=",code="1"} 1"#, r#"a{xcode="x,code=",code="unexpected"} 6"#, total]);
        assert!(MetricFilter::new(&[], &["a=1".to_owned()]).is_err());
    }
}
