//! The SVG elements that the pictures and the chart share. SVG is text, so it is written as text.

use std::fmt::Write as _;

/// The colour of grid lines.
pub const GRID: &str = "#dddddd";

/// The start of an image. It has its own white background, so it is readable on light and dark pages.
pub fn open(width: f64, height: f64) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" height=\"{height}\" \
         font-family=\"sans-serif\" font-size=\"12\">\n<rect width=\"{width}\" height=\"{height}\" rx=\"6\" fill=\"white\"/>\n"
    )
}

/// Appends a line.
pub fn line(svg: &mut String, (x1, y1): (f64, f64), (x2, y2): (f64, f64), colour: &str) {
    let _ = writeln!(
        svg,
        "<line x1=\"{x1:.1}\" y1=\"{y1:.1}\" x2=\"{x2:.1}\" y2=\"{y2:.1}\" stroke=\"{colour}\"/>"
    );
}

/// Appends black text. `anchor` is `start`, `middle` or `end`.
pub fn text(svg: &mut String, (x, y): (f64, f64), anchor: &str, size: &str, words: &str) {
    let words = words
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    let _ = writeln!(
        svg,
        "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\" font-size=\"{size}\">{words}</text>"
    );
}

/// Every element is closed in its order, every attribute is quoted, and no number is left out.
#[cfg(test)]
pub fn assert_well_formed(svg: &str) {
    let mut open = Vec::new();
    let mut rest = svg;
    while let Some(start) = rest.find('<') {
        assert!(
            !rest[..start].contains('>'),
            "a loose > before {}",
            &rest[start..]
        );
        let end = rest[start..].find('>').expect("every element ends") + start;
        let inside = &rest[start + 1..end];
        rest = &rest[end + 1..];
        if let Some(name) = inside.strip_prefix('/') {
            assert_eq!(open.pop(), Some(name), "closed in the wrong order");
            continue;
        }
        let name = inside.split([' ', '/']).next().expect("a first word");
        assert!(
            !name.is_empty() && inside.matches('"').count().is_multiple_of(2),
            "{inside}"
        );
        if !inside.ends_with('/') {
            open.push(name);
        }
    }
    assert!(open.is_empty() && rest.trim().is_empty(), "left open: {open:?}");
    assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_cannot_break_the_markup() {
        let mut svg = String::new();
        text(&mut svg, (1.0, 2.0), "start", "12", "a < b & c > d");
        assert_well_formed(&svg);
        assert!(svg.contains("a &lt; b &amp; c &gt; d"));
    }
}
