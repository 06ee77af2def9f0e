//! Load generator and robustness tests for servers of etcd's v3 API. They use only that API, so
//! they measure and check etcd and Taffrail alike. The program is `loadtest`; other tests use
//! [`nodes`], [`robustness`] and [`testing`].

mod arguments;
mod client;
mod compare;
mod control_plane;
mod load;
mod measure;
pub mod nodes;
mod page;
pub mod robustness;
mod scenario;
mod servers;
mod sweep;
pub mod testing;
mod users;

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand};
use http::Uri;

use arguments::{LoadArguments, TlsArguments};
use compare::{CompareArguments, MeasureArguments};
use control_plane::ClusterArguments;
use load::Plan;
use page::ReportArguments;
use robustness::RobustnessCommand;
use scenario::ScenarioName;
use sweep::SweepArguments;

/// Measures and tests servers of etcd's v3 API.
#[derive(Debug, Parser)]
#[command(name = "loadtest", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one scenario against a running server.
    Run(RunArguments),
    /// Start Taffrail and another server, run the same load on both in turn, and print the ratios.
    Compare(CompareArguments),
    /// Start Taffrail alone and check absolute limits.
    Limits(MeasureArguments),
    /// Run a Kubernetes control plane with simulated nodes on Taffrail, etcd and kine in turn, and
    /// print what each of them used.
    Cluster(ClusterArguments),
    /// Run the same loads with different numbers of clients and keys, for the charts of the report.
    Sweep(SweepArguments),
    /// Write an HTML page with charts of the results.
    Report(ReportArguments),
    /// Inject faults into a cluster under traffic, and check everything that clients observed.
    #[command(subcommand)]
    Robustness(RobustnessCommand),
}

#[derive(Debug, Args)]
struct RunArguments {
    /// The scenario.
    #[arg(value_enum)]
    scenario: ScenarioName,
    /// Client URLs of the servers; connections are distributed over them.
    #[arg(long, value_delimiter = ',', default_value = "http://127.0.0.1:2379")]
    endpoints: Vec<Uri>,
    #[command(flatten)]
    load: LoadArguments,
    /// Process IDs of the servers, if they run on this machine: adds their CPU time, memory and
    /// disk writes. Separated by commas, or with the flag repeated.
    #[arg(long, value_delimiter = ',')]
    server_pid: Vec<u32>,
    #[command(flatten)]
    tls: TlsArguments,
    /// Log in as this user, on servers with authentication.
    #[arg(long, value_name = "NAME:PASSWORD")]
    user: Option<String>,
    /// Print JSON instead of text.
    #[arg(long)]
    json: bool,
}

/// The program. Exit code 0: no errors, and all requirements are met; 1 otherwise.
pub fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Run(arguments) => run(arguments),
        Command::Compare(arguments) => compare::compare(&arguments),
        Command::Limits(arguments) => compare::limits(&arguments),
        Command::Cluster(arguments) => cluster(&arguments),
        Command::Sweep(arguments) => sweep::sweep(&arguments),
        Command::Report(arguments) => page::report(&arguments),
        Command::Robustness(command) => robustness::command(command),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("loadtest: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs one scenario; false if operations failed.
fn run(arguments: RunArguments) -> Result<bool> {
    let RunArguments { scenario, endpoints, load, server_pid, tls, user, json } = arguments;
    let mut plan = Plan { endpoints, dialer: tls.dialer()?, load, server_pids: server_pid, display: !json };
    if let Some(user) = user {
        let (name, password) = user.split_once(':').context("--user must be NAME:PASSWORD")?;
        users::log_in(&mut plan, name, password)?;
    }
    let report = scenario::run(scenario, &plan)?;
    if json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print!("{report}");
    }
    Ok(report.summary.failed == 0)
}

/// Measures the stores of a Kubernetes cluster and writes the page; false if something failed.
fn cluster(arguments: &ClusterArguments) -> Result<bool> {
    let results = control_plane::cluster(arguments)?;
    print!("{results}");
    let complete = results.errors.is_empty();
    page::write(&arguments.output, &[page::File::Cluster(results)])?;
    Ok(complete)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn accepts_several_process_ids_in_both_forms() {
        let parse = |arguments: &[&str]| Cli::parse_from([&["loadtest", "run", "put"], arguments].concat());
        for arguments in [&["--server-pid", "1,2"][..], &["--server-pid", "1", "--server-pid", "2"]] {
            assert!(matches!(parse(arguments).command, Command::Run(run) if run.server_pid == [1, 2]));
        }
    }
}
