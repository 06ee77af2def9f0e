//! The results of `loadtest cluster`. They print as a table in Markdown.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};

use serde::{Deserialize, Serialize};

use crate::compare::rounded;

/// The store that the others are compared with.
const BASELINE: &str = "etcd";

/// The results of all stores.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClusterResults {
    /// Number of simulated nodes.
    pub(crate) nodes: usize,
    /// Number of pods.
    pub(crate) pods: usize,
    /// Number of members of each store.
    pub(crate) members: usize,
    /// All runs in their order.
    pub(crate) runs: Vec<StoreResult>,
    /// Stores that failed, and pods that did not run.
    pub(crate) errors: Vec<String>,
}

/// The results of one run of a store.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct StoreResult {
    pub(crate) name: String,
    /// The figures of all phases; every store has the same ones.
    pub(crate) figures: Vec<Figure>,
    /// The store's costs over time.
    pub(crate) points: Vec<Point>,
}

/// One figure.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Figure {
    /// The phase: start, steady state or deletion.
    pub(crate) phase: String,
    /// What was measured, with its unit.
    pub(crate) name: String,
    /// `None` if it is not known.
    pub(crate) value: Option<f64>,
}

/// What a store had used at one moment.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Point {
    /// Time since the control plane was ready.
    pub(crate) seconds: f64,
    /// CPU seconds since the start of the store.
    pub(crate) cpu: f64,
    /// MiB written to storage since then, if the kernel counts them.
    pub(crate) written: Option<f64>,
    /// Memory without mapped files, in MiB.
    pub(crate) anonymous: f64,
}

impl ClusterResults {
    /// The first run of each store.
    pub(crate) fn stores(&self) -> impl Iterator<Item = &StoreResult> {
        let mut names = BTreeSet::new();
        self.runs.iter().filter(move |run| names.insert(&run.name))
    }

    /// The cells of the header: phase, figure, the stores, and the ratio of each to etcd.
    pub(crate) fn header(&self) -> Vec<String> {
        let stores = self.stores().map(|store| store.name.clone());
        let ratios = self.compared().map(|store| format!("{} / {BASELINE}", store.name));
        ["phase", "figure"].map(str::to_owned).into_iter().chain(stores).chain(ratios).collect()
    }

    /// The cells below the header, with the values of all runs and the ratios of their means. Only the
    /// first row of a phase has its name.
    pub(crate) fn rows(&self) -> Vec<Vec<String>> {
        let mut rows = Vec::new();
        let mut phase = "";
        let figures = self.runs.first().map_or(&[][..], |run| &run.figures);
        for (number, figure) in figures.iter().enumerate() {
            let values = |store: &str| -> Vec<f64> {
                let runs = self.runs.iter().filter(|run| run.name == store);
                runs.filter_map(|run| run.figures.get(number)?.value).collect()
            };
            // Some verbs are not used in each phase.
            if self.stores().all(|store| values(&store.name).is_empty()) {
                continue;
            }
            let first = if figure.phase == phase { "" } else { &figure.phase };
            phase = &figure.phase;
            let mut row = vec![first.to_owned(), figure.name.clone()];
            for store in self.stores() {
                row.push(values(&store.name).into_iter().map(rounded).collect::<Vec<_>>().join(", "));
            }
            let mean = |values: Vec<f64>| values.iter().sum::<f64>() / values.len() as f64;
            for store in self.compared() {
                let ratio = mean(values(&store.name)) / mean(values(BASELINE));
                row.push(if ratio.is_finite() { rounded(ratio) } else { String::new() });
            }
            rows.push(row);
        }
        rows
    }

    /// The stores with a ratio to etcd.
    fn compared(&self) -> impl Iterator<Item = &StoreResult> {
        let has_baseline = self.runs.iter().any(|run| run.name == BASELINE);
        self.stores().filter(move |store| has_baseline && store.name != BASELINE)
    }
}

impl Display for ClusterResults {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let header = self.header();
        writeln!(out, "Nodes: {}, pods: {}, members: {}\n", self.nodes, self.pods, self.members)?;
        writeln!(out, "| {} |", header.join(" | "))?;
        writeln!(out, "|---|---|{}", "---:|".repeat(header.len() - 2))?;
        self.rows().iter().try_for_each(|row| writeln!(out, "| {} |", row.join(" | ")))?;
        self.errors.iter().try_for_each(|error| writeln!(out, "\nERROR: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(name: &str, seconds: f64, fsyncs: Option<f64>) -> StoreResult {
        let figure =
            |phase: &str, name: &str, value| Figure { phase: phase.into(), name: name.into(), value };
        let figures = vec![
            figure("start", "seconds", Some(seconds)),
            figure("start", "WAL fsyncs", fsyncs),
            figure("start", "API PUT p50 ms", None),
            figure("deletion", "seconds", Some(2.0 * seconds)),
        ];
        StoreResult { name: name.to_owned(), figures, points: Vec::new() }
    }

    #[test]
    fn prints_ratios_to_etcd() {
        let runs = vec![
            store("taffrail", 30.0, Some(5.0)),
            store("etcd", 60.0, Some(10.0)),
            store("kine", 90.0, None),
            store("taffrail", 18.0, None),
        ];
        let mut results =
            ClusterResults { nodes: 1, pods: 10, members: 1, runs, errors: vec!["kine: 9 pods".to_owned()] };
        let expected = "Nodes: 1, pods: 10, members: 1\n\n\
            | phase | figure | taffrail | etcd | kine | taffrail / etcd | kine / etcd |\n\
            |---|---|---:|---:|---:|---:|---:|\n\
            | start | seconds | 30.0, 18.0 | 60.0 | 90.0 | 0.40 | 1.50 |\n\
            |  | WAL fsyncs | 5.00 | 10.0 |  | 0.50 |  |\n\
            | deletion | seconds | 60.0, 36.0 | 120 | 180 | 0.40 | 1.50 |\n\n\
            ERROR: kine: 9 pods\n";
        assert_eq!(results.to_string(), expected);
        results.runs.remove(1);
        assert_eq!(results.header(), ["phase", "figure", "taffrail", "kine"]);
    }
}
