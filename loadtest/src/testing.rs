//! Short runs of single scenarios on few keys, for tests: they show that every scenario works with
//! a server, and measure nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use http::Uri;

use crate::arguments::LoadArguments;
use crate::client::Dialer;
use crate::load::Plan;
use crate::scenario::{self, ScenarioName};
use crate::users::enable_auth;

/// Keys or leases at the start. Some scenarios end when they have used all of them.
pub const KEYS: usize = 60;

/// The result of a short run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SmokeReport {
    /// Number of operations that were done in time.
    pub operations: u64,
    /// The same by kind.
    pub kinds: BTreeMap<String, u64>,
    /// Error messages with their number.
    pub errors: BTreeMap<String, u64>,
}

/// The names of all scenarios on the command line.
#[must_use]
pub fn scenarios() -> Vec<String> {
    ScenarioName::value_variants().iter().map(|name| name.label()).collect()
}

/// Runs a scenario for this duration, or until it ends. It uses a prefix of its own and empties
/// that first.
///
/// # Errors
///
/// If the scenario is unknown, or if the server is not reachable or rejects the initial data.
pub fn run(name: &str, endpoint: &Uri, duration: Duration) -> Result<SmokeReport> {
    run_after(|_| Ok(()), name, endpoint, duration)
}

/// Enables authentication, and [runs](run) a scenario as a user who has a permission for its prefix.
///
/// # Errors
///
/// As for [`run`], and if the server has users already.
pub fn run_with_auth(name: &str, endpoint: &Uri, duration: Duration) -> Result<SmokeReport> {
    run_after(enable_auth, name, endpoint, duration)
}

fn run_after(
    prepare: fn(&mut Plan) -> Result<()>,
    name: &str,
    endpoint: &Uri,
    duration: Duration,
) -> Result<SmokeReport> {
    let scenario = ScenarioName::from_str(name, false).ok();
    let scenario = scenario.with_context(|| format!("unknown scenario {name:?}"))?;
    let load = LoadArguments {
        clients: 4,
        connections: 2,
        duration,
        warmup: Duration::ZERO,
        value_size: 100,
        keys: KEYS,
        revisions: 2,
        nodes: 8,
        page: 25,
        ttl: 10,
        watchers: 3,
        prefix: format!("/smoke/{name}"),
        ..LoadArguments::default()
    };
    let mut plan = Plan {
        endpoints: vec![endpoint.clone()],
        dialer: Dialer::default(),
        load,
        server_pids: Vec::new(),
        display: false,
    };
    prepare(&mut plan)?;
    let summary = scenario::run(scenario, &plan)?.summary;
    Ok(SmokeReport {
        operations: summary.completed,
        kinds: summary.kinds.into_iter().map(|(kind, latency)| (kind, latency.samples)).collect(),
        errors: summary.errors,
    })
}
