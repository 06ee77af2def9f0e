//! `loadtest compare` and `loadtest limits`: the same load on Taffrail and a baseline in turn, on
//! the same disk, or on Taffrail alone with absolute limits.
//!
//! Virtual machines change their speed by the minute. Absolute figures of different days are not
//! comparable, but ratios of runs that follow each other directly are; medians then remove
//! outliers. The server is restarted with an empty data directory for each run, so that no run
//! depends on the ones before.

mod cluster;
mod resources;
mod results;
mod rows;
mod sample;

use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use serde::Serialize;
use tempfile::TempDir;

use crate::arguments::{LoadArguments, ServerArguments};
use crate::nodes::Program;
use crate::scenario::{self, ScenarioName};
use crate::servers::{Servers, etcd, taffrail, workspace};
use crate::users::enable_auth;
pub(crate) use resources::disk_usage;
use results::{Against, verdicts};
pub(crate) use results::{Results, RowResult, Verdict, cells, rounded};
pub(crate) use rows::Effort;
use rows::{Measurement, Row, cluster_rows, limit_rows, rows};
#[cfg(test)]
pub(crate) use sample::Metric;
pub(crate) use sample::Sample;

/// Arguments of `loadtest compare`.
#[derive(Debug, Args)]
pub(crate) struct CompareArguments {
    /// The server to compare with.
    #[arg(long = "with", value_name = "SERVER", value_parser = ["etcd"])]
    _baseline: String,
    /// Members of each cluster: 1, or 3 with TLS for clients and between members. 3 need a Taffrail
    /// with the feature dqlite.
    #[arg(long, default_value_t = 1)]
    members: usize,
    /// etcd's binary [default: the newest .cache/etcd-*/etcd in the repository].
    #[arg(long)]
    etcd: Option<PathBuf>,
    #[command(flatten)]
    measure: MeasureArguments,
}

/// Arguments of `loadtest limits`, and the ones that `loadtest compare` shares with it.
#[derive(Debug, Args)]
pub(crate) struct MeasureArguments {
    #[command(flatten)]
    servers: ServerArguments,
    /// Measure only these rows.
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// Runs of each row on each server; some rows have a lower maximum [default: 5; 2 if quick].
    #[arg(long)]
    repeats: Option<usize>,
    /// Also write all figures of all runs to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// Compares Taffrail with a baseline and prints the results; false if a requirement is not met.
pub(crate) fn compare(arguments: &CompareArguments) -> Result<bool> {
    let rows = match arguments.members {
        1 => rows,
        3 => cluster_rows,
        members => anyhow::bail!("--members must be 1 or 3, not {members}"),
    };
    run(&arguments.measure, arguments.members, Some(etcd(arguments.etcd.as_deref())?), rows)
}

/// Measures Taffrail alone and prints the results; false if a limit is exceeded.
pub(crate) fn limits(arguments: &MeasureArguments) -> Result<bool> {
    run(arguments, 1, None, limit_rows)
}

/// Measures the selected rows and prints the results; false if a requirement is not met.
fn run(
    arguments: &MeasureArguments,
    members: usize,
    baseline: Option<Program>,
    rows: fn(Effort) -> Vec<Row>,
) -> Result<bool> {
    let ServerArguments { quick, duration, .. } = arguments.servers;
    let effort = Effort { quick, repeats: arguments.repeats, duration };
    let comparison = Comparison {
        taffrail: taffrail(arguments.servers.taffrail.as_deref(), members)?,
        baseline,
        workspace: workspace(arguments.servers.data.as_deref())?,
        effort,
    };
    let results = comparison.run(&selected(rows(effort), &arguments.rows, quick)?);
    print!("{results}");
    if let Some(path) = &arguments.json {
        write_json(path, &results)?;
    }
    Ok(results.missed().next().is_none())
}

/// Writes results to a file.
pub(crate) fn write_json(path: &Path, results: &impl Serialize) -> Result<()> {
    let file = File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
    serde_json::to_writer(BufWriter::new(file), results)?;
    Ok(())
}

/// Which servers are measured, and how often.
struct Comparison {
    taffrail: Program,
    baseline: Option<Program>,
    workspace: TempDir,
    effort: Effort,
}

impl Comparison {
    /// Measures all rows.
    fn run(&self, selected: &[Row]) -> Results {
        // The order of the rows matters: a requirement can refer to an earlier row.
        let mut rows = Vec::new();
        for row in selected {
            let (taffrail, baseline) = self.measure(row);
            let name = row.name.to_owned();
            let mut result = RowResult { name, taffrail, baseline, verdicts: Vec::new() };
            result.verdicts = verdicts(&row.required, &result, &rows);
            rows.push(result);
        }
        let baseline = self.baseline.as_ref().map(|baseline| baseline.name.clone());
        Results { baseline, quick: self.effort.quick, rows }
    }

    /// Measures one row on both servers in turn, so that other load on the machine affects both.
    /// Every run starts with an empty data directory.
    fn measure(&self, row: &Row) -> (Vec<Sample>, Vec<Sample>) {
        let (mut taffrail, mut baseline) = (Vec::new(), Vec::new());
        for repeat in 1..=row.repeats {
            eprint!("{:<22} {repeat}/{}", row.name, row.repeats);
            taffrail.push(self.sample(&self.taffrail, row));
            if let Some(target) = self.baseline.as_ref().filter(|_| row.baseline) {
                baseline.push(self.sample(target, row));
            }
            eprintln!();
        }
        (taffrail, baseline)
    }

    /// One measurement. An error belongs to its row, and the comparison continues.
    fn sample(&self, program: &Program, row: &Row) -> Sample {
        let (workspace, effort) = (self.workspace.path(), self.effort);
        let sample = match &row.measurement {
            Measurement::Load(scenario, load) => self.run_load(program, *scenario, load, false),
            Measurement::LoadOfUser(scenario, load) => self.run_load(program, *scenario, load, true),
            Measurement::Store(keys) => resources::measure_store(program, workspace, *keys),
            Measurement::Start(keys) => resources::filled_server(program, &[], workspace, *keys)
                .and_then(|(mut server, _)| resources::restart(&mut server)),
            Measurement::StalledWatchers => resources::measure_stalled_watchers(program, workspace),
            Measurement::Cluster(measurement) => cluster::measure(program, workspace, effort, *measurement),
        };
        let sample = sample.unwrap_or_else(|error| {
            eprintln!("\n{} with {} failed: {error:#}", row.name, program.name);
            Sample { errors: [(format!("{error:#}"), 1)].into(), ..Sample::default() }
        });
        // `Throughput` is the first metric.
        let headline = sample.figures.first_key_value();
        let headline =
            headline.map_or_else(String::new, |(metric, figure)| format!("{figure:.0} {}", metric.label()));
        eprint!("  {} {headline}", program.name);
        sample
    }

    /// Runs a scenario on a new server, with authentication or without.
    fn run_load(
        &self,
        program: &Program,
        name: ScenarioName,
        load: &LoadArguments,
        auth: bool,
    ) -> Result<Sample> {
        let server = Servers::start(program, 1, &[], self.workspace.path())?;
        let mut plan = server.plan(&[0], load.clone());
        if auth {
            enable_auth(&mut plan)?;
        }
        let sample = Sample::from_report(scenario::run(name, &plan)?);
        drop(server);
        match name {
            ScenarioName::Put => resources::with_bare_write(sample, self.workspace.path()),
            _ => Ok(sample),
        }
    }
}

/// The rows with these names and the ones they are compared with; all rows without names.
fn selected(mut rows: Vec<Row>, names: &[String], quick: bool) -> Result<Vec<Row>> {
    for name in names {
        let known = || rows.iter().map(|row| row.name).collect::<Vec<_>>().join(", ");
        anyhow::ensure!(rows.iter().any(|row| row.name == name), "unknown row {name:?}; known: {}", known());
    }
    let named = |row: &Row| names.iter().any(|name| name == row.name);
    // A requirement against another row needs the figures of that row.
    let required = rows.iter().filter(|row| named(row)).flat_map(|row| &row.required);
    let needed: Vec<_> = required.map(|requirement| requirement.against).collect();
    rows.retain(|row| match names.is_empty() {
        true => row.quick || !quick,
        false => named(row) || needed.contains(&Against::Row(row.name)),
    });
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_rows(quick: bool) -> Vec<Row> {
        rows(Effort { quick, repeats: None, duration: None })
    }

    fn names(named: &[&str], quick: bool) -> Vec<&'static str> {
        let named: Vec<_> = named.iter().map(|name| (*name).to_owned()).collect();
        let rows = selected(all_rows(quick), &named, quick).expect("known rows");
        rows.iter().map(|row| row.name).collect()
    }

    #[test]
    fn selects_named_rows_and_the_ones_they_are_compared_with() {
        assert_eq!(names(&["page-60-revisions"], true), ["page-1x1", "page-60-revisions"]);
        assert_eq!(names(&["put-1x1"], false), ["put-1x1"]);
        assert!(selected(all_rows(false), &["put".to_owned()], false).is_err());
    }

    #[test]
    fn a_quick_comparison_has_fewer_rows() {
        assert!(names(&[], true).len() < names(&[], false).len());
        assert_eq!(names(&[], false).len(), all_rows(false).len());
    }
}
