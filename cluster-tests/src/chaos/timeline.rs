//! Draws the chart of a chaos run as an SVG: load, latency, memory and leader over time, and the faults in force. The
//! chart is readable without colours.

use std::fmt::Write;

use super::progress::Sample;
use super::run::RunReport;

// The layout, in SVG units.
const WIDTH: f64 = 1_000.0;
const LEFT_MARGIN: f64 = 70.0;
const TOP_MARGIN: f64 = 44.0;
const PANEL_HEIGHT: f64 = 130.0;
const GAP: f64 = 30.0;
const ROW_HEIGHT: f64 = 18.0;

/// Colours of the replicas, which are also labelled.
const SHADES: &[&str] = &["#1b6ca8", "#d17a00", "#3a8f3a", "#8a4fa3", "#a83232", "#5b5b5b"];

struct Chart<'a> {
    svg: String,
    report: &'a RunReport,
    end_ms: u64,
}

pub(super) fn draw(report: &RunReport) -> String {
    let end_ms = report.samples.last().map_or(report.took_ms, |sample| sample.at_ms).max(1);
    let mut chart = Chart { svg: String::new(), report, end_ms };
    let bottom = TOP_MARGIN + 3.0 * (PANEL_HEIGHT + GAP) + ROW_HEIGHT;
    let rows = u64::try_from(report.faults.len()).unwrap_or(0);

    chart.begin(bottom + GAP + rows as f64 * ROW_HEIGHT + 20.0);
    chart.shade_faults(bottom);
    chart.draw_panel(TOP_MARGIN, "acknowledged a second", |sample| sample.rate);
    chart.draw_panel(TOP_MARGIN + PANEL_HEIGHT + GAP, "p99 or waiting, ms", |sample| {
        sample.p99_ms.max(sample.waiting_ms)
    });
    chart.draw_panel(TOP_MARGIN + 2.0 * (PANEL_HEIGHT + GAP), "memory of the largest replica, MiB", |sample| {
        sample.replica_mib as f64
    });
    chart.draw_leaders(TOP_MARGIN + 3.0 * (PANEL_HEIGHT + GAP));
    chart.draw_time_axis(bottom + 14.0);
    chart.draw_faults(bottom + GAP + 6.0);

    chart.svg.push_str("</svg>\n");
    chart.svg
}

impl Chart<'_> {
    /// Returns the horizontal position of a time.
    fn x(&self, at_ms: u64) -> f64 {
        LEFT_MARGIN + (WIDTH - LEFT_MARGIN - 10.0) * at_ms.min(self.end_ms) as f64 / self.end_ms as f64
    }

    fn add(&mut self, part: &str) {
        self.svg.push_str(part);
        self.svg.push('\n');
    }

    fn begin(&mut self, height: f64) {
        let RunReport { scenario, seed, outcome, .. } = self.report;
        self.add(&format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height:.0}\" font-family=\"sans-serif\" \
             font-size=\"11\"><rect width=\"{WIDTH}\" height=\"{height:.0}\" fill=\"white\"/>\
             <text x=\"{LEFT_MARGIN}\" y=\"18\" font-size=\"14\">{scenario}, seed {seed}: {outcome:?}</text>"
        ));
    }

    /// Marks in the background when a fault was in force.
    fn shade_faults(&mut self, bottom: f64) {
        for fault in &self.report.faults {
            let from = self.x(fault.began_ms);
            let to = self.x(fault.ended_ms);
            self.add(&format!(
                "<rect x=\"{from:.1}\" y=\"32\" width=\"{:.1}\" height=\"{:.1}\" fill=\"#c00\" opacity=\"0.12\"/>",
                (to - from).max(1.0),
                bottom - 32.0
            ));
        }
    }

    /// Draws one value of the samples as a line, scaled to its maximum.
    fn draw_panel(&mut self, top: f64, title: &str, value: impl Fn(&Sample) -> f64) {
        let maximum = self.report.samples.iter().map(&value).fold(1.0, f64::max);
        let mut points = String::new();
        for sample in &self.report.samples {
            let y = top + PANEL_HEIGHT - PANEL_HEIGHT * value(sample) / maximum;
            let _infallible = write!(points, "{:.1},{y:.1} ", self.x(sample.at_ms));
        }

        let base = top + PANEL_HEIGHT;
        self.add(&format!(
            "<text x=\"4\" y=\"{:.1}\">{maximum:.0}</text><text x=\"4\" y=\"{base:.1}\">0</text>\
             <text x=\"{LEFT_MARGIN}\" y=\"{:.1}\" fill=\"#666\">{title}</text>\
             <line x1=\"{LEFT_MARGIN}\" y1=\"{base:.1}\" x2=\"{WIDTH}\" y2=\"{base:.1}\" stroke=\"#999\"/>\
             <polyline points=\"{points}\" fill=\"none\" stroke=\"#1b6ca8\" stroke-width=\"1.5\"/>",
            top + 10.0,
            top - 4.0,
        ));
    }

    /// Draws one bar for each sequence of consecutive samples with the same leader.
    fn draw_leaders(&mut self, top: f64) {
        self.add(&format!("<text x=\"4\" y=\"{:.1}\">leader</text>", top + 12.0));
        let mut samples = self.report.samples.iter().peekable();
        while let Some(first) = samples.next() {
            while samples.next_if(|next| next.leader == first.leader).is_some() {}
            let to = samples.peek().map_or(self.end_ms, |next| next.at_ms);
            let Some(leader) = first.leader else { continue };

            let shade = SHADES[usize::try_from(leader).unwrap_or(0) % SHADES.len()];
            let from = self.x(first.at_ms);
            let to = self.x(to);
            self.add(&format!(
                "<rect x=\"{from:.1}\" y=\"{top:.1}\" width=\"{:.1}\" height=\"{ROW_HEIGHT}\" fill=\"{shade}\"/>\
                 <text x=\"{:.1}\" y=\"{:.1}\" fill=\"white\">{leader}</text>",
                (to - from).max(0.5),
                from + 3.0,
                top + 13.0
            ));
        }
    }

    fn draw_time_axis(&mut self, y: f64) {
        let step = usize::try_from(self.end_ms / 15_000).unwrap_or(0) + 1;
        for second in (0..=self.end_ms / 1_000).step_by(step) {
            let at = self.x(second * 1_000);
            self.add(&format!("<text x=\"{at:.1}\" y=\"{y:.1}\" fill=\"#666\">{second} s</text>"));
        }
    }

    fn draw_faults(&mut self, top: f64) {
        for (row, fault) in (0_u64..).zip(&self.report.faults) {
            let y = top + row as f64 * ROW_HEIGHT;
            let from = self.x(fault.began_ms);
            let to = self.x(fault.ended_ms);
            self.add(&format!(
                "<rect x=\"{from:.1}\" y=\"{y:.1}\" width=\"{:.1}\" height=\"12\" fill=\"#c00\" opacity=\"0.5\"/>\
                 <text x=\"{LEFT_MARGIN}\" y=\"{:.1}\">{} ({} to {} ms)</text>",
                (to - from).max(1.0),
                y + 10.0,
                fault.fault,
                fault.began_ms,
                fault.ended_ms
            ));
        }
    }
}
