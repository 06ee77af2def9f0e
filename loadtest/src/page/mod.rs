//! `loadtest report`: results as one HTML page with charts, without scripts or external files.

mod charts;

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use serde::Deserialize;

use crate::compare::{Results, cells, rounded};
use crate::control_plane::ClusterResults;
use crate::load::RunReport;
use crate::measure::mebibytes;
use crate::sweep::Sweep;
use charts::Chart;

/// Colours for light and dark mode, and the layout.
const STYLE: &str = include_str!("style.css");

/// Arguments of `loadtest report`.
#[derive(Debug, Args)]
pub(crate) struct ReportArguments {
    /// Files written by compare, limits, cluster, sweep or run with --json.
    #[arg(required = true)]
    pub(crate) results: Vec<PathBuf>,
    /// The HTML file.
    #[arg(long, short, default_value = "report.html")]
    pub(crate) output: PathBuf,
}

/// The content of a JSON file. Its fields tell which command has written it.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(crate) enum File {
    /// `compare` or `limits`.
    Comparison(Results),
    /// `cluster`.
    Cluster(ClusterResults),
    /// `sweep`.
    Sweep(Sweep),
    /// `run --json`.
    Run(Box<RunReport>),
}

/// Reads results and writes the page.
pub(crate) fn report(arguments: &ReportArguments) -> Result<bool> {
    let files = arguments.results.iter().map(|path| read(path)).collect::<Result<Vec<_>>>()?;
    write(&arguments.output, &files)?;
    Ok(true)
}

/// Writes the page.
pub(crate) fn write(path: &Path, files: &[File]) -> Result<()> {
    fs::write(path, page(files)?).with_context(|| format!("cannot write {}", path.display()))
}

/// Reads one file of results.
fn read(path: &Path) -> Result<File> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| format!("{} is not a result of loadtest", path.display()))
}

/// The whole page, with one section for each file.
fn page(files: &[File]) -> Result<String> {
    let mut body = String::new();
    for file in files {
        match file {
            File::Comparison(results) => comparison_section(&mut body, results)?,
            File::Cluster(results) => {
                let ClusterResults { nodes, pods, members, .. } = results;
                writeln!(
                    body,
                    "<h2>Kubernetes: {nodes} nodes, {pods} pods; members of the store: {members}</h2>"
                )?;
                results.errors.iter().try_for_each(|error| writeln!(body, "<p>{}</p>", escaped(error)))?;
                let text = "All pods start, run for a while and are deleted.";
                chart_section(&mut body, "The store over time", text, &charts::over_time(results))?;
                table(&mut body, &results.header(), results.rows().into_iter())?;
            }
            File::Sweep(sweep) => {
                let text = "10,000 keys of 1 KiB; each client has one call in flight.";
                chart_section(&mut body, "Clients", text, &charts::by_clients(sweep))?;
                let text = "Server CPU per operation, and memory, with 1,000 keys or more.";
                chart_section(&mut body, "Keys", text, &charts::by_keys(sweep))?;
                sweep_table(&mut body, sweep)?;
            }
            File::Run(run) => {
                chart_section(&mut body, "One run", "", &[charts::latency_of_run(run)])?;
                writeln!(body, "<pre>{}</pre>", escaped(&run.to_string()))?;
            }
        }
    }
    Ok(format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width\">\n<title>Taffrail: measurements</title>\n\
         <style>\n{STYLE}</style>\n</head>\n<body>\n<main>\n<h1>Taffrail: measurements</h1>\n{body}</main>\n\
         </body>\n</html>\n"
    ))
}

/// Requirements, latencies and figures of `compare` or `limits`.
fn comparison_section(body: &mut String, results: &Results) -> Result<()> {
    let title = match &results.baseline {
        Some(baseline) => format!("Taffrail and {baseline}"),
        None => "Limits".to_owned(),
    };
    let (required, missed) = (results.required().count(), results.missed().count());
    let quick = if results.quick { " The runs were short, so the figures are rough." } else { "" };
    writeln!(body, "<h2>{}</h2>", escaped(&title))?;
    writeln!(body, "<p>{} of {required} requirements met.{quick}</p>", required - missed)?;
    if let Some(ratios) = charts::ratios(results)? {
        let other = escaped(results.baseline.as_deref().unwrap_or("the other row"));
        writeln!(
            body,
            "<h3>Requirements</h3>\n<p><span class=\"swatch allowed\"></span> allowed \
             <span class=\"swatch met\"></span> met <span class=\"swatch missed\"></span> not met; the line is the \
             spread of the runs. Figures are ratios to {other}, or to the absolute limit given at the right.</p>\n\
             <div class=\"ratios\">{ratios}</div>"
        )?;
    }
    let text = "Latency against the share of operations that took no longer.";
    chart_section(body, "Latencies", text, &charts::latencies(results))?;
    let other = results.baseline.as_deref().unwrap_or("other");
    let header = ["row", "figure", "taffrail", other, "ratio", "spread", "required", "met"];
    let rows = results.rows.iter().flat_map(|row| {
        row.verdicts.iter().enumerate().map(|(number, verdict)| {
            let name = if number == 0 { row.name.clone() } else { String::new() };
            [name].into_iter().chain(cells(verdict)).collect()
        })
    });
    table(body, &header, rows)
}

/// A heading with charts; nothing if no chart has points. The legend is part of the captions.
fn chart_section(body: &mut String, title: &str, text: &str, charts: &[Chart]) -> Result<()> {
    let mut figures = String::new();
    for chart in charts {
        if let Some(svg) = chart.draw()? {
            write!(figures, "<figure><figcaption>{}", escaped(&chart.title))?;
            for (number, line) in chart.lines.iter().enumerate() {
                write!(figures, " <span class=\"c{number}\">{}</span>", escaped(&line.name))?;
            }
            writeln!(figures, "</figcaption>{svg}</figure>")?;
        }
    }
    if !figures.is_empty() {
        writeln!(body, "<h3>{title}</h3>\n<p>{text}</p>\n<div class=\"charts\">\n{figures}</div>")?;
    }
    Ok(())
}

/// The figures behind the charts of a sweep.
fn sweep_table(body: &mut String, sweep: &Sweep) -> Result<()> {
    let header =
        ["scenario", "server", "clients", "keys", "operations/s", "p50 us", "p99 us", "CPU us/op", "MiB"];
    let rows = sweep.by_clients.iter().chain(&sweep.by_keys).map(|point| {
        let report = &point.report;
        let (summary, server) = (&report.summary, report.usage.server.as_ref());
        vec![
            report.scenario.clone(),
            point.server.clone(),
            report.clients.to_string(),
            report.keys.to_string(),
            rounded(summary.throughput),
            rounded(summary.latency.p50),
            rounded(summary.latency.p99),
            report.server_cpu_us.map(rounded).unwrap_or_default(),
            server.map(|server| rounded(mebibytes(server.memory.rss))).unwrap_or_default(),
        ]
    });
    table(body, &header, rows)
}

/// A collapsed table. A row with a name starts a new group.
fn table(
    body: &mut String,
    header: &[impl AsRef<str>],
    rows: impl Iterator<Item = Vec<String>>,
) -> Result<()> {
    write!(body, "<details><summary>All figures</summary>\n<table>\n<tr>")?;
    header.iter().try_for_each(|name| write!(body, "<th>{}</th>", escaped(name.as_ref())))?;
    writeln!(body, "</tr>")?;
    for row in rows {
        write!(body, "<tr{}>", if row[0].is_empty() { "" } else { " class=\"first\"" })?;
        for cell in row {
            // The cells of a requirement, see `cells`.
            let class = match cell.as_str() {
                "yes" => " class=\"yes\"",
                "NO" => " class=\"no\"",
                _ => "",
            };
            write!(body, "<td{class}>{}</td>", escaped(&cell))?;
        }
        writeln!(body, "</tr>")?;
    }
    writeln!(body, "</table>\n</details>")?;
    Ok(())
}

/// Escapes text for HTML.
fn escaped(text: &str) -> String {
    // The ampersand comes first, or it would escape the other replacements again.
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_markup() {
        assert_eq!(escaped("<b a=\"1\">&"), "&lt;b a=&quot;1&quot;&gt;&amp;");
    }

    #[test]
    fn recognizes_files_by_their_fields() {
        let parse = |text: &str| serde_json::from_str::<File>(text);
        let comparison = r#"{"baseline":"etcd","quick":true,"rows":[]}"#;
        assert!(matches!(parse(comparison), Ok(File::Comparison(results)) if results.baseline.is_some()));
        assert!(matches!(parse(r#"{"by_clients":[],"by_keys":[]}"#), Ok(File::Sweep(_))));
        let cluster = r#"{"nodes":1,"pods":10,"members":1,"runs":[],"errors":["kine: no response"]}"#;
        assert!(matches!(parse(cluster), Ok(File::Cluster(results)) if results.nodes == 1));
        assert!(parse("{}").is_err());
    }

    #[test]
    fn the_page_is_self_contained_and_shows_the_requirements() {
        let verdict = |ratio: f64, met: bool| {
            format!(
                r#"{{"metric":"ServerCpu","taffrail":{},"against":null,"other":10.0,"ratio":{ratio},
                    "spread":[{ratio},{ratio}],"limit":0.4,"met":{met}}}"#,
                10.0 * ratio
            )
        };
        let text = format!(
            r#"{{"baseline":"etcd","quick":true,"rows":[{{"name":"put-64x4","taffrail":[],"baseline":[],
                "verdicts":[{},{}]}}]}}"#,
            verdict(0.3, true),
            verdict(0.5, false)
        );
        let page = page(&[serde_json::from_str(&text).expect("a comparison")]).expect("a page");
        assert!(page.contains("1 of 2 requirements met"));
        assert!(page.contains("put-64x4: server CPU us/op") && page.contains("0.30 met"));
        assert_eq!(page.matches("<circle").count(), 2);
        assert!(
            !page.contains("<script")
                && !page.contains("src=")
                && !page.contains("href=")
                && !page.contains("NaN")
        );
        assert!(page.contains("prefers-color-scheme: dark"));
    }
}
