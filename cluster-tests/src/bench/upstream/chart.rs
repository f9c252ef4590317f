//! Draws how many times better quiltd is in each row as an SVG image: a dot for the median and a line for the range, on
//! a logarithmic scale. The same rows always give the same text.

use std::fmt::Write as _;

use super::page::format_ratio;

/// The image has no background, so its colours are between light and dark, and readable on both.
const TEXT: &str = "#7a828e";
const AHEAD: &str = "#2f81f7";
const BEHIND: &str = "#e5534b";

const WIDTH: f64 = 760.0;
/// The ends of the scale. Names are to its left, and the ratio of the best row needs room to its right.
const LEFT: f64 = 230.0;
const RIGHT: f64 = 715.0;
/// The room for the title and the scale's numbers.
const TOP: f64 = 50.0;
const LINE_HEIGHT: f64 = 17.0;

/// A row: how many times better quiltd is, which is positive.
#[derive(Clone, Debug)]
pub(super) struct Mark {
    pub(super) name: String,
    pub(super) median: f64,
    pub(super) low: f64,
    pub(super) high: f64,
}

pub(super) struct Section {
    pub(super) heading: String,
    pub(super) marks: Vec<Mark>,
}

/// The numbers of the scale, from the series 1, 2, 5, 10. There are at least two.
struct Scale(Vec<f64>);

impl Scale {
    /// Returns the shortest scale that has 1, 2 and all ranges.
    fn covering(sections: &[Section]) -> Self {
        let marks = || sections.iter().flat_map(|section| &section.marks);
        let low = marks().map(|mark| mark.low).fold(1.0, f64::min);
        let high = marks().map(|mark| mark.high).fold(2.0, f64::max);

        let series: Vec<f64> =
            (-4..=6).flat_map(|power| [1.0, 2.0, 5.0].map(|step| step * 10_f64.powi(power))).collect();
        let first = series.iter().rposition(|tick| *tick <= low).unwrap_or(0);
        let last = series.iter().position(|tick| *tick >= high).unwrap_or(series.len() - 1);
        Self(series[first..=last].to_vec())
    }

    fn place(&self, ratio: f64) -> f64 {
        let first = self.0[0];
        let last = self.0[self.0.len() - 1];
        LEFT + (RIGHT - LEFT) * (ratio / first).log(last / first).clamp(0.0, 1.0)
    }
}

pub(super) fn draw(title: &str, sections: &[Section]) -> String {
    let scale = Scale::covering(sections);
    let lines: usize = sections.iter().map(|section| section.marks.len() + 2).sum();
    let height = TOP + LINE_HEIGHT * lines as f64;
    let title = escape(title);

    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {height}' width='{WIDTH}' height='{height}' \
         role='img' font-family='sans-serif' font-size='12' fill='{TEXT}'>\n<title>{title}</title>\n\
         <text x='4' y='16' font-size='13' font-weight='bold'>{title}</text>\n"
    );

    for tick in &scale.0 {
        let x = scale.place(*tick);
        // At the line of 1, both sides are equal.
        let opacity = if *tick == 1.0 { 1.0 } else { 0.25 };
        let _ = writeln!(
            svg,
            "<path d='M{x:.1} {TOP}V{height}' stroke='{TEXT}' stroke-opacity='{opacity}'/>\
             <text x='{x:.1}' y='{}' text-anchor='middle'>{tick}×</text>",
            TOP - 6.0
        );
    }

    let mut y = TOP;
    for Section { heading, marks } in sections {
        y += LINE_HEIGHT;
        let _ = writeln!(svg, "<text x='4' y='{y}' font-weight='bold'>{}</text>", escape(heading));
        for mark in marks {
            y += LINE_HEIGHT;
            svg += &draw_mark(mark, &scale, y);
        }
        y += LINE_HEIGHT;
    }

    svg + "</svg>\n"
}

/// Draws a row whose text has the baseline `y`.
fn draw_mark(mark: &Mark, scale: &Scale, y: f64) -> String {
    let [low, median, high] = [mark.low, mark.median, mark.high].map(|ratio| scale.place(ratio));
    let colour = if mark.median < 1.0 { BEHIND } else { AHEAD };
    let middle = y - 4.0;

    format!(
        "<text x='16' y='{y}'>{}</text><path d='M{low:.1} {middle}H{high:.1}' stroke='{colour}' stroke-width='2'/>\
         <circle cx='{median:.1}' cy='{middle}' r='4' fill='{colour}'/><text x='{:.1}' y='{y}'>{}</text>\n",
        escape(&mark.name),
        high + 8.0,
        format_ratio(mark.median)
    )
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(low: f64, median: f64, high: f64) -> [Section; 1] {
        [Section { heading: "a < b".to_owned(), marks: vec![Mark { name: "get".to_owned(), median, low, high }] }]
    }

    #[test]
    fn the_scale_is_logarithmic_and_has_one_and_every_range() {
        assert_eq!(Scale::covering(&section(0.7, 0.8, 0.9)).0, [0.5, 1.0, 2.0]);

        let scale = Scale::covering(&section(8.0, 10.0, 60.0));
        assert_eq!(scale.0, [1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0]);
        assert!((scale.place(10.0) - f64::midpoint(LEFT, RIGHT)).abs() < 1e-6);
    }

    #[test]
    fn a_row_in_which_quiltd_is_behind_has_another_colour() {
        let behind = draw("title", &section(0.5, 0.8, 2.0));
        assert!(behind.contains(&format!("H{RIGHT:.1}' stroke='{BEHIND}'")), "{behind}");
        assert!(behind.contains("a &lt; b"), "{behind}");

        assert!(!draw("title", &section(0.5, 1.2, 2.0)).contains(BEHIND));
    }
}
