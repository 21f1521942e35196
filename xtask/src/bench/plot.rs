//! Plots ratios as bars on a logarithmic axis, where 1 is level with the peer. A line on each bar shows its range.

use super::figures::{Summary, number};

const WIDTH: f64 = 880.0;
/// Where the axis begins, after the labels, and where it ends.
const AXIS: (f64, f64) = (330.0, 710.0);
const TOP: f64 = 36.0;
const ROW: f64 = 24.0;

/// Returns an SVG document, with the best ratio first.
pub fn bars(ratios: &[(&str, Summary)]) -> String {
    let mut ratios = ratios.to_vec();
    ratios.sort_by(|a, b| b.1.median.total_cmp(&a.1.median));
    let logarithms = || ratios.iter().flat_map(|(_, ratio)| [ratio.low.log10(), ratio.high.log10()]);
    let (low, high) = (logarithms().fold(-0.3, f64::min), logarithms().fold(1.0, f64::max));
    let x = |ratio: f64| AXIS.0 + (AXIS.1 - AXIS.0) * (ratio.log10() - low) / (high - low);
    let bottom = ratios.iter().fold(TOP, |y, _| y + ROW);
    let height = bottom + 28.0;
    let mut parts = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" font-family="sans-serif" font-size="13">"#
        ),
        format!(r#"<rect width="{WIDTH}" height="{height}" fill="white"/>"#),
        text(12.0, 20.0, "start", "How many times better than the peer, in the same run; below 1 the peer is better"),
    ];
    for tick in [0.1, 1.0, 10.0, 100.0, 1000.0].into_iter().filter(|tick: &f64| (low..=high).contains(&tick.log10())) {
        parts.push(format!(r##"<path d="M{:.0} {TOP} V{bottom}" stroke="#ccc"/>"##, x(tick)));
        parts.push(text(x(tick), bottom + 18.0, "middle", &number(tick)));
    }
    let mut y = TOP;
    for (label, ratio) in &ratios {
        let left = x(ratio.median.min(1.0));
        let right = x(ratio.median.max(1.0));
        let color = if ratio.median < 1.0 { "#d62728" } else { "#1f77b4" };
        let top = y + 4.0;
        let width = right - left;
        parts.push(format!(r#"<rect x="{left:.0}" y="{top}" width="{width:.0}" height="16" fill="{color}"/>"#));
        parts.push(text(AXIS.0 - 10.0, y + 17.0, "end", label));
        let [from, to] = [ratio.low, ratio.high].map(x);
        parts.push(format!(r#"<path d="M{from:.0} {} v8 m0 -4 H{to:.0} m0 -4 v8" stroke="black"/>"#, y + 8.0));
        parts.push(text(right.max(to) + 6.0, y + 17.0, "start", &ratio.text("×")));
        y += ROW;
    }
    parts.join("\n") + "\n</svg>\n"
}

fn text(x: f64, y: f64, anchor: &str, words: &str) -> String {
    let words = words.replace('&', "&amp;").replace('<', "&lt;");
    format!(r#"<text x="{x:.0}" y="{y:.0}" text-anchor="{anchor}">{words}</text>"#)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_start_at_one_and_point_to_the_better_side() {
        let slower = Summary { low: 0.1, median: 0.1, high: 1.0 };
        let svg = bars(&[("Slower <a>", slower), ("Faster", Summary { low: 10.0, median: 10.0, high: 10.0 })]);
        assert!(svg.contains("M330 68 v8 m0 -4 H520") && svg.contains(">0.1 × (0.1 to 1)<"), "{svg}");
        assert!(svg.contains(r##"<rect x="520" y="40" width="190" height="16" fill="#1f77b4"/>"##), "{svg}");
        assert!(svg.contains(r##"<rect x="330" y="64" width="190" height="16" fill="#d62728"/>"##), "{svg}");
        assert!(svg.contains("Slower &lt;a>"), "{svg}");
    }
}
