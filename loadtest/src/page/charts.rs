//! The charts of the report page: SVG drawn by plotters, with the colours of the page's style
//! sheet.
//!
//! plotters lays out the charts and writes the SVG. Its own logarithmic axis has no ticks in short
//! ranges and it has none for quantiles, so [`Axis`] implements its `Ranged` trait.

use std::ops::Range;

use anyhow::Result;
use plotters::coord::Shift;
use plotters::coord::ranged1d::{KeyPointHint, NoDefaultFormatting, Ranged, ValueFormatter};
use plotters::coord::types::RangedCoordf64;
use plotters::prelude::*;

use crate::compare::{Results, RowResult, Sample, Verdict, rounded};
use crate::control_plane::{ClusterResults, Point as ClusterPoint};
use crate::load::RunReport;
use crate::measure::mebibytes;
use crate::sweep::{Point, Sweep};

/// plotters only writes fixed colours, but the style sheet of the page defines each colour for light and
/// dark mode. So the colour with number N stands for the Nth of these variables.
const VARIABLES: [&str; 8] = ["quiet", "grid", "c0", "c1", "c2", "allowed", "met", "missed"];
const TEXT: RGBColor = RGBColor(1, 1, 1);
const GRID: RGBColor = RGBColor(2, 2, 2);
const LINES: [RGBColor; 3] = [RGBColor(3, 3, 3), RGBColor(4, 4, 4), RGBColor(5, 5, 5)];
const ALLOWED: RGBColor = RGBColor(6, 6, 6);
const MET: RGBColor = RGBColor(7, 7, 7);
const MISSED: RGBColor = RGBColor(8, 8, 8);

/// Rows whose latencies are drawn.
const LATENCY_ROWS: [&str; 9] = [
    "put-1x1",
    "put-64x4",
    "txn-update-64x4",
    "get-64x4",
    "page-1x1",
    "watch-100",
    "mixed-64x8",
    "put-leader-64x4",
    "get-follower-64x4",
];

/// How an axis maps values to positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scale {
    /// Linear from 0.
    Linear,
    /// Logarithmic.
    Logarithmic,
    /// Quantiles by their number of nines: 0, 90 %, 99 %, 99.9 %, 99.99 %.
    Nines,
}

/// The unit of an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unit {
    Number,
    Microseconds,
    Mebibytes,
    Share,
}

/// An axis with its tick marks.
#[derive(Clone, Debug)]
struct Axis {
    scale: Scale,
    unit: Unit,
    /// First and last value.
    range: Range<f64>,
    /// Values with a label and a grid line.
    ticks: Vec<f64>,
}

impl Axis {
    /// An axis for these values.
    fn new(scale: Scale, unit: Unit, values: impl Iterator<Item = f64>) -> Self {
        let values: Vec<f64> = values.filter(|value| value.is_finite()).collect();
        let low = values.iter().copied().fold(f64::INFINITY, f64::min);
        let high = values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
        let (range, ticks) = match scale {
            Scale::Linear => (0.0..high * 1.06, RangedCoordf64::from(0.0..high * 1.06).key_points(6)),
            Scale::Logarithmic => {
                let range = low.max(f64::MIN_POSITIVE) / 1.15..high * 1.15;
                (range.clone(), logarithmic_ticks(&range))
            }
            Scale::Nines => (0.0..0.9999, vec![0.0, 0.9, 0.99, 0.999, 0.9999]),
        };
        Self { scale, unit, range, ticks }
    }

    /// 0 for the start of the axis and 1 for its end.
    fn position(&self, value: f64) -> f64 {
        let scaled = |value: f64| match self.scale {
            Scale::Linear => value,
            Scale::Logarithmic => value.max(self.range.start).ln(),
            Scale::Nines => -(1.0 - value.min(self.range.end)).log10(),
        };
        // The end of the last scale is 99.99 %: 100 % would be at infinity.
        let (low, high) = (scaled(self.range.start), scaled(self.range.end));
        ((scaled(value) - low) / (high - low)).clamp(0.0, 1.0)
    }
}

impl Ranged for Axis {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (start, end): (i32, i32)) -> i32 {
        start + (self.position(*value) * f64::from(end - start)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        // plotters asks again for the minor grid lines, which these charts do not have.
        if hint.weight().allow_light_points() { Vec::new() } else { self.ticks.clone() }
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

impl ValueFormatter<f64> for Axis {
    fn format_ext(&self, value: &f64) -> String {
        match self.unit {
            Unit::Number => short(*value),
            Unit::Microseconds if *value >= 1e6 => format!("{} s", short(value / 1e6)),
            Unit::Microseconds if *value >= 1e3 => format!("{} ms", short(value / 1e3)),
            Unit::Microseconds => format!("{} us", short(*value)),
            Unit::Mebibytes => format!("{} MiB", short(*value)),
            Unit::Share => format!("{} %", trimmed(value * 100.0, 2)),
        }
    }
}

/// Powers of ten, and 2 and 5 between them if the range is short. plotters' own ticks may leave a
/// short range without any.
fn logarithmic_ticks(range: &Range<f64>) -> Vec<f64> {
    let steps: &[f64] = if (range.end / range.start).log10() > 2.2 { &[1.0] } else { &[1.0, 2.0, 5.0] };
    let powers = range.start.log10().floor() as i32..=range.end.log10().ceil() as i32;
    let ticks = powers.flat_map(|power| steps.iter().map(move |step| step * 10_f64.powi(power)));
    ticks.filter(|tick| range.contains(tick)).collect()
}

/// At most three digits, with k for thousands and M for millions.
fn short(value: f64) -> String {
    match value.abs() {
        large if large >= 1e6 => format!("{}M", trimmed(value / 1e6, 1)),
        middle if middle >= 1e3 => format!("{}k", trimmed(value / 1e3, 1)),
        small if small >= 10.0 => trimmed(value, 0),
        _ => trimmed(value, 2),
    }
}

/// The number without trailing zeros.
fn trimmed(value: f64, decimals: usize) -> String {
    let text = format!("{value:.decimals$}");
    match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text,
    }
}

/// Draws an SVG for inclusion in HTML.
fn svg(
    size: (u32, u32),
    draw: impl FnOnce(&DrawingArea<SVGBackend<'_>, Shift>) -> Result<()>,
) -> Result<String> {
    let mut svg = String::new();
    let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    draw(&area)?;
    area.present()?;
    // Releases the borrow of `svg`.
    drop(area);
    for (number, variable) in (1..).zip(VARIABLES) {
        svg = svg.replace(&format!("#{number:02X}{number:02X}{number:02X}"), &format!("var(--{variable})"));
    }
    Ok(svg)
}

/// One line of a chart.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Line {
    /// Name in the legend.
    pub(super) name: String,
    /// x and y.
    points: Vec<(f64, f64)>,
}

/// A line chart.
#[derive(Clone, Debug)]
pub(super) struct Chart {
    pub(super) title: String,
    /// Its lines; the first is Taffrail's.
    pub(super) lines: Vec<Line>,
    x: (&'static str, Scale, Unit),
    y: (Scale, Unit),
}

impl Chart {
    /// The chart as SVG; `None` without points.
    pub(super) fn draw(&self) -> Result<Option<String>> {
        let points = || self.lines.iter().flat_map(|line| line.points.iter().copied());
        if points().next().is_none() {
            return Ok(None);
        }
        let (x_name, x_scale, x_unit) = self.x;
        let mut x = Axis::new(x_scale, x_unit, points().map(|(x, _)| x));
        if x_scale == Scale::Logarithmic {
            // One tick for each measured number of clients or keys.
            x.ticks = points().map(|(x, _)| x).collect();
            x.ticks.sort_by(f64::total_cmp);
            x.ticks.dedup();
        }
        let y = Axis::new(self.y.0, self.y.1, points().map(|(_, y)| y));
        let text = ("system-ui, sans-serif", 12).into_font().color(&TEXT);
        let svg = svg((440, 260), |area| {
            let mut chart = ChartBuilder::on(area)
                .margin_top(14)
                .margin_right(24)
                .x_label_area_size(40)
                .y_label_area_size(60)
                .build_cartesian_2d(x, y)?;
            chart
                .configure_mesh()
                .disable_x_mesh()
                .bold_line_style(GRID)
                .axis_style(GRID)
                .label_style(text.clone())
                .x_desc(x_name)
                .draw()?;
            for (line, colour) in self.lines.iter().zip(LINES.iter().cycle()) {
                let path = PathElement::new(line.points.clone(), colour.stroke_width(2));
                chart.draw_series([path])?;
                // The dots of a latency curve would cover it.
                if line.points.len() <= 12 {
                    chart.draw_series(line.points.iter().map(|at| Circle::new(*at, 4, colour.filled())))?;
                }
            }
            Ok(())
        })?;
        Ok(Some(svg))
    }
}

/// A figure of a run.
type Figure = fn(&RunReport) -> Option<f64>;

/// Server CPU per operation.
const CPU: (&str, Scale, Unit, Figure) =
    ("server CPU per operation", Scale::Logarithmic, Unit::Microseconds, |report| report.server_cpu_us);

/// Throughput, p99 and CPU of each scenario against the number of clients.
pub(super) fn by_clients(sweep: &Sweep) -> Vec<Chart> {
    let figures: [(&str, Scale, Unit, Figure); 3] = [
        ("operations a second", Scale::Linear, Unit::Number, |report| Some(report.summary.throughput)),
        ("p99 latency", Scale::Logarithmic, Unit::Microseconds, |report| Some(report.summary.latency.p99)),
        CPU,
    ];
    scenario_charts(&sweep.by_clients, "clients", |report| Some(report.clients as f64), &figures)
}

/// CPU of each scenario, and memory, against the number of keys.
pub(super) fn by_keys(sweep: &Sweep) -> Vec<Chart> {
    let keys: Figure = |report| Some(report.keys as f64);
    let mut charts = scenario_charts(&sweep.by_keys, "keys", keys, &[CPU]);
    let resident: Figure = |report| Some(mebibytes(report.usage.server.as_ref()?.memory.rss));
    let memory = [("memory", Scale::Logarithmic, Unit::Mebibytes, resident)];
    // Later scenarios write more revisions, so only the first one shows the memory for this number
    // of keys.
    let memory = scenario_charts(&sweep.by_keys, "keys", keys, &memory).into_iter().next();
    charts.extend(memory.map(|chart| Chart { title: "resident memory, keys of 1 KiB".to_owned(), ..chart }));
    charts
}

/// One chart for each scenario and figure, with one line for each server.
fn scenario_charts(
    points: &[Point],
    x_name: &'static str,
    x: Figure,
    figures: &[(&str, Scale, Unit, Figure)],
) -> Vec<Chart> {
    let servers = distinct(points.iter().map(|point| &point.server));
    let mut charts = Vec::new();
    for scenario in distinct(points.iter().map(|point| &point.report.scenario)) {
        for (title, scale, unit, y) in figures {
            let line = |server: &&String| {
                let points = points
                    .iter()
                    .filter(|point| (&point.server, &point.report.scenario) == (server, scenario));
                let points =
                    points.filter_map(|point| Some((x(&point.report)?, y(&point.report)?))).collect();
                Line { name: (*server).clone(), points }
            };
            charts.push(Chart {
                title: format!("{scenario}: {title}"),
                lines: servers.iter().map(line).collect(),
                x: (x_name, Scale::Logarithmic, Unit::Number),
                y: (*scale, *unit),
            });
        }
    }
    charts
}

/// What a store of a Kubernetes cluster had used at one moment.
type Cost = fn(&ClusterPoint) -> Option<f64>;

/// The costs of these stores since their start, in the first run of each.
pub(super) fn over_time(results: &ClusterResults) -> Vec<Chart> {
    let costs: [(&str, Unit, Cost); 3] = [
        ("CPU seconds", Unit::Number, |point| Some(point.cpu)),
        ("written to storage", Unit::Mebibytes, |point| point.written),
        ("memory without mapped files", Unit::Mebibytes, |point| Some(point.anonymous)),
    ];
    let chart = |(title, unit, cost): (&str, Unit, Cost)| {
        let lines = results.stores().map(|store| {
            let points = store.points.iter().filter_map(|point| Some((point.seconds, cost(point)?)));
            Line { name: store.name.clone(), points: points.collect() }
        });
        let x = ("seconds", Scale::Linear, Unit::Number);
        Chart { title: title.to_owned(), lines: lines.collect(), x, y: (Scale::Linear, unit) }
    };
    costs.into_iter().map(chart).collect()
}

/// The different names in the order in which they first appear.
fn distinct<'a>(names: impl Iterator<Item = &'a String>) -> Vec<&'a String> {
    let mut distinct = Vec::new();
    for name in names {
        if !distinct.contains(&name) {
            distinct.push(name);
        }
    }
    distinct
}

/// The latency distributions of the most important rows.
pub(super) fn latencies(results: &Results) -> Vec<Chart> {
    let rows = results.rows.iter().filter(|row| LATENCY_ROWS.contains(&row.name.as_str()));
    let chart = |row: &RowResult| {
        let baseline = results.baseline.as_ref().and_then(|name| latency_line(name, &row.baseline));
        let lines = latency_line("taffrail", &row.taffrail).into_iter().chain(baseline);
        latency_chart(row.name.clone(), lines.collect())
    };
    rows.map(chart).collect()
}

/// The latency distribution of a single run.
pub(super) fn latency_of_run(report: &RunReport) -> Chart {
    let line = Line { name: report.scenario.clone(), points: report.summary.curve.clone() };
    latency_chart(format!("{}: latency", report.scenario), vec![line])
}

/// Latencies against quantiles; each further nine gets the same width, or the slowest operations
/// would be invisible.
fn latency_chart(title: String, lines: Vec<Line>) -> Chart {
    let x = ("share of operations", Scale::Nines, Unit::Share);
    Chart { title, lines, x, y: (Scale::Logarithmic, Unit::Microseconds) }
}

/// The latencies of the run with the median p99.
fn latency_line(name: &str, samples: &[Sample]) -> Option<Line> {
    let mut reports: Vec<_> = samples.iter().filter_map(|sample| sample.report.as_ref()).collect();
    let p99 = |report: &RunReport| report.summary.latency.p99;
    reports.sort_by(|one, other| p99(one).total_cmp(&p99(other)));
    // The curve of one real run: a median of each point would show a distribution that no run had.
    let report = reports.get(reports.len() / 2)?;
    Some(Line { name: name.to_owned(), points: report.summary.curve.clone() })
}

/// A requirement in the chart of ratios. An absolute figure is drawn as its ratio to the limit.
#[derive(Debug, PartialEq)]
struct Ratio {
    name: String,
    ratio: f64,
    spread: (f64, f64),
    /// The required limit; 1 if the figure is absolute.
    limit: f64,
    /// Whether the limit is a minimum.
    is_minimum: bool,
    met: bool,
    /// Figure and result, written next to the chart.
    text: String,
}

impl Ratio {
    /// `None` if the figure is missing.
    fn new(row: &RowResult, verdict: &Verdict) -> Option<Self> {
        let (limit, met) = (verdict.limit?, verdict.met == Some(true));
        let result = if met { "met" } else { "not met" };
        let (low, high) = verdict.spread;
        let (ratio, spread, limit, figure) = match verdict.ratio {
            Some(ratio) => (ratio, (low, high), limit, format!("{ratio:.2}")),
            None => {
                let figure = format!("{} of {}", rounded(verdict.taffrail), rounded(limit));
                (verdict.taffrail / limit, (low / limit, high / limit), 1.0, figure)
            }
        };
        let name = format!("{}: {}", row.name, verdict.label());
        let (is_minimum, text) = (verdict.metric.is_minimum(), format!("{figure} {result}"));
        let ratio = Self { name, ratio, spread, limit, is_minimum, met, text };
        // The logarithmic axis has no place for 0.
        Some(ratio).filter(|ratio| ratio.ratio.is_finite() && ratio.ratio > 0.0)
    }
}

/// All requirements: the allowed range as a bar, the spread as a line, the ratio as a dot. `None`
/// without requirements.
pub(super) fn ratios(results: &Results) -> Result<Option<String>> {
    let ratios: Vec<_> = results.required().filter_map(|(row, verdict)| Ratio::new(row, verdict)).collect();
    if ratios.is_empty() {
        return Ok(None);
    }
    let values = ratios.iter().flat_map(|ratio| [ratio.ratio, ratio.limit, 1.0]);
    let x = Axis::new(Scale::Logarithmic, Unit::Number, values);
    let Range { start, end } = x.range.clone();
    let rows = ratios.len() as f64;
    // The y axis points upwards, but the first row belongs at the top.
    let height = |row: usize| rows - row as f64 - 0.5;
    let ticks = (0..ratios.len()).map(height).collect();
    let y = Axis { scale: Scale::Linear, unit: Unit::Number, range: 0.0..rows, ticks };
    let name = |y: &f64| ratios[((rows - y) as usize).min(ratios.len() - 1)].name.clone();
    let text = ("system-ui, sans-serif", 12).into_font().color(&TEXT);
    let svg = svg((1020, 32 + 22 * ratios.len() as u32), |area| {
        let mut chart = ChartBuilder::on(area)
            .margin_right(140)
            .set_label_area_size(LabelAreaPosition::Top, 24)
            .set_label_area_size(LabelAreaPosition::Left, 400)
            .build_cartesian_2d(x, y)?;
        chart
            .configure_mesh()
            .disable_y_mesh()
            .bold_line_style(GRID)
            .axis_style(GRID)
            .label_style(text.clone())
            .y_label_formatter(&name)
            .draw()?;
        for (row, ratio) in ratios.iter().enumerate() {
            let y = height(row);
            let (from, to) = if ratio.is_minimum { (ratio.limit, end) } else { (start, ratio.limit) };
            let (low, high) = ratio.spread;
            let colour = if ratio.met { MET } else { MISSED };
            chart.draw_series([Rectangle::new([(from, y + 0.27), (to, y - 0.27)], ALLOWED.filled())])?;
            chart.draw_series([PathElement::new([(low, y), (high, y)], TEXT.stroke_width(2))])?;
            chart.draw_series([Circle::new((ratio.ratio, y), 5, colour.filled())])?;
            let label = Text::new(ratio.text.clone(), (10, -5), text.clone());
            chart.draw_series([EmptyElement::at((end, y)) + label])?;
        }
        Ok(())
    })?;
    Ok(Some(svg))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::Metric;

    fn axis(scale: Scale, unit: Unit, values: &[f64]) -> Axis {
        Axis::new(scale, unit, values.iter().copied())
    }

    fn labels(axis: &Axis) -> Vec<String> {
        axis.ticks.iter().map(|tick| axis.format_ext(tick)).collect()
    }

    #[test]
    fn a_linear_axis_starts_at_0() {
        let axis = axis(Scale::Linear, Unit::Number, &[12_000.0, 38_000.0]);
        assert_eq!(labels(&axis)[0], "0");
        assert!(labels(&axis).len() >= 3, "{:?}", labels(&axis));
        assert_eq!(axis.position(0.0), 0.0);
        assert!(axis.position(38_000.0) < 1.0);
    }

    #[test]
    fn a_logarithmic_axis_always_has_ticks() {
        let wide = axis(Scale::Logarithmic, Unit::Number, &[1000.0, 1_000_000.0]);
        assert_eq!(labels(&wide), ["1k", "10k", "100k", "1M"]);
        let narrow = axis(Scale::Logarithmic, Unit::Microseconds, &[300.0, 3000.0]);
        assert_eq!(labels(&narrow), ["500 us", "1 ms", "2 ms"]);
        assert!((narrow.position(948.7) - 0.5).abs() < 0.01);
    }

    #[test]
    fn nines_are_equally_spaced() {
        let axis = axis(Scale::Nines, Unit::Share, &[]);
        assert_eq!(labels(&axis), ["0 %", "90 %", "99 %", "99.9 %", "99.99 %"]);
        assert!((axis.position(0.99) - 0.5).abs() < 1e-9);
        assert_eq!(axis.position(1.0), 1.0);
    }

    #[test]
    fn draws_lines_in_the_colours_of_the_page() {
        let line = |points: &[(f64, f64)]| Line { name: "taffrail".to_owned(), points: points.to_vec() };
        let chart = |line| Chart {
            title: "put".to_owned(),
            lines: vec![line],
            x: ("clients", Scale::Logarithmic, Unit::Number),
            y: (Scale::Linear, Unit::Number),
        };
        let svg = chart(line(&[(1.0, 10.0), (256.0, 90_000.0)])).draw().expect("an SVG").expect("points");
        assert_eq!(svg.matches("<circle").count(), 2);
        assert!(svg.contains("var(--c0)") && !svg.contains("#0") && !svg.contains("NaN"), "{svg}");
        assert!(chart(line(&[])).draw().expect("no error").is_none());
    }

    #[test]
    fn draws_an_absolute_figure_as_its_ratio_to_the_limit() {
        let row = RowResult {
            name: "row".to_owned(),
            taffrail: Vec::new(),
            baseline: Vec::new(),
            verdicts: Vec::new(),
        };
        let ratio = |ratio, taffrail| {
            let verdict = Verdict {
                metric: Metric::LastExpiry,
                taffrail,
                against: None,
                other: None,
                ratio,
                spread: (1000.0, 4000.0),
                limit: Some(2000.0),
                met: Some(false),
            };
            Ratio::new(&row, &verdict)
        };
        let absolute = ratio(None, 3000.0).expect("a ratio");
        assert_eq!((absolute.ratio, absolute.spread, absolute.limit), (1.5, (0.5, 2.0), 1.0));
        assert_eq!(absolute.text, "3000 of 2000 not met");
        assert_eq!(ratio(Some(2.5), 3000.0).expect("a ratio").ratio, 2.5);
        assert!(ratio(None, f64::NAN).is_none() && ratio(Some(f64::INFINITY), 1.0).is_none());
    }
}
