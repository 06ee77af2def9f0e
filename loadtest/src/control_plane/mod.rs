//! `loadtest cluster`: what a datastore costs below a real Kubernetes control plane.
//!
//! kube-apiserver, kube-controller-manager and kube-scheduler run on each store in turn, while kwok
//! plays the kubelets. Pods are created, run for a while, and are deleted. kube-apiserver needs far
//! more CPU than any store, so it decides how fast pods start on a busy machine; the store's CPU
//! time and bytes hardly depend on other load.

mod components;
mod results;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::arguments::duration;
use crate::client::runtime;
use crate::compare::{disk_usage, write_json};
use crate::measure::{Probe, fsyncs, mebibytes, process};
use crate::nodes::Program;
use crate::servers::{Servers, etcd, kubernetes, taffrail, workspace};
use components::{ControlPlane, buckets, quantile};
pub(crate) use results::{ClusterResults, Point};
use results::{Figure, StoreResult};

/// Replicas of each Deployment but the last.
const REPLICAS: usize = 100;

/// Time between two points of the charts, and between two counts of pods.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A phase ends without success when the number of pods or nodes stays the same for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Controllers still write for a while after the last pod runs; this belongs to the work, and not to
/// the steady state.
const SETTLE_TIME: Duration = Duration::from_secs(10);

const NODES: &str = "/api/v1/nodes";
const PODS: &str = "/api/v1/namespaces/default/pods";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// Verbs of requests to kube-apiserver whose latencies are reported.
const VERBS: [&str; 5] = ["GET", "LIST", "POST", "PUT", "PATCH"];

/// Arguments of `loadtest cluster`.
#[derive(Debug, Args)]
pub(crate) struct ClusterArguments {
    /// The stores to compare with. Without a value, only Taffrail is measured.
    #[arg(long, value_enum, value_delimiter = ',', num_args = 0..=1, default_values = ["etcd", "kine"])]
    with: Vec<Store>,
    /// Runs of each store. The stores take turns, so that other load disturbs them alike.
    #[arg(long, default_value = "1")]
    repeats: NonZeroUsize,
    /// Members of each store. Several have TLS, and their CPU time, memory and bytes are summed.
    #[arg(long, default_value = "1")]
    members: NonZeroUsize,
    /// Number of simulated nodes; each runs up to 110 pods.
    #[arg(long, default_value_t = 300)]
    nodes: usize,
    /// Number of pods, in Deployments of 100 replicas with a Service each.
    #[arg(long, default_value_t = 3000)]
    pods: usize,
    /// Duration of the steady state, such as 5m.
    #[arg(long, default_value = "5m", value_parser = duration)]
    steady: Duration,
    /// Taffrail's binary [default: target/dist/taffrail in the repository].
    #[arg(long)]
    taffrail: Option<PathBuf>,
    /// etcd's binary [default: the newest .cache/etcd-*/etcd in the repository].
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Folder of the programs that `tests/kubernetes/build.sh cluster` builds [default: the newest
    /// .cache/kubernetes/v* in the repository].
    #[arg(long)]
    kubernetes: Option<PathBuf>,
    /// Folder for the data directories, which are removed afterwards [default: .cache/loadtest in
    /// the repository].
    #[arg(long)]
    data: Option<PathBuf>,
    /// Also write all figures to this file, as JSON for `loadtest report`.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// The HTML page with charts.
    #[arg(long, short, default_value = "cluster.html")]
    pub(crate) output: PathBuf,
}

/// Another datastore for Kubernetes.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Store {
    Etcd,
    /// With SQLite.
    Kine,
}

/// Measures all stores.
pub(crate) fn cluster(arguments: &ClusterArguments) -> Result<ClusterResults> {
    let binaries = kubernetes(arguments.kubernetes.as_deref())?;
    let members = arguments.members.get();
    // kubeadm's setting for etcd; the watch cache of kube-apiserver depends on it.
    let notify = || ["--watch-progress-notify-interval=5s".to_owned()];
    // All programs are looked up first: a missing one would be noticed only after half an hour.
    let mut programs = vec![taffrail(arguments.taffrail.as_deref(), members)?.with_arguments(notify())];
    for store in &arguments.with {
        programs.push(match store {
            Store::Etcd => etcd(arguments.etcd.as_deref())?.with_arguments(notify()),
            Store::Kine if members > 1 => bail!("kine on SQLite has only one member: use --with etcd"),
            Store::Kine => Program::kine(&binaries.join("kine"))?,
        });
    }
    let workspace = workspace(arguments.data.as_deref())?;
    let mut results = ClusterResults {
        nodes: arguments.nodes,
        pods: arguments.pods,
        members,
        runs: Vec::new(),
        errors: Vec::new(),
    };
    for program in (0..arguments.repeats.get()).flat_map(|_| &programs) {
        match Run::measure(program, &binaries, workspace.path(), arguments) {
            Ok((run, errors)) => {
                results.runs.push(run);
                results.errors.extend(errors);
            }
            // The results of the other stores are still worth having.
            Err(error) => results.errors.push(format!("{}: {error:#}", program.name)),
        }
    }
    if let Some(path) = &arguments.json {
        write_json(path, &results)?;
    }
    Ok(results)
}

/// A store with a control plane on it.
struct Run {
    // Dropped first, or kube-apiserver would log that its store is away.
    control_plane: ControlPlane,
    server: Servers,
    begun: Instant,
    result: StoreResult,
    errors: Vec<String>,
}

/// All counters at one moment.
struct Reading {
    at: Instant,
    store: Probe,
    /// Bytes that each member has written.
    written: Vec<Option<u64>>,
    control_plane: Duration,
    fsyncs: Option<u64>,
    /// The metrics of kube-apiserver.
    metrics: String,
}

impl Run {
    /// Measures one store. Returns the errors that leave the other figures meaningful.
    fn measure(
        program: &Program,
        binaries: &Path,
        workspace: &Path,
        arguments: &ClusterArguments,
    ) -> Result<(StoreResult, Vec<String>)> {
        let ClusterArguments { nodes, pods, steady, members, .. } = *arguments;
        eprintln!("{}: starting the control plane", program.name);
        let server = Servers::start(program, members.get(), &[], workspace)?;
        let control_plane = ControlPlane::start(binaries, &server, workspace)?;
        let result = StoreResult { name: program.name.clone(), ..StoreResult::default() };
        let mut run = Self { control_plane, server, begun: Instant::now(), result, errors: Vec::new() };

        let before = run.read()?;
        (0..nodes).try_for_each(|number| run.control_plane.create(NODES, &node(number)))?;
        run.wait_for("ready nodes", nodes, ready_nodes)?;
        for (number, first) in (0..pods).step_by(REPLICAS).enumerate() {
            let (deployment, service) = application(number, REPLICAS.min(pods - first));
            run.control_plane.create(DEPLOYMENTS, &deployment)?;
            run.control_plane.create(SERVICES, &service)?;
        }
        let time = run.wait_for("available pods", pods, available_pods)?.duration_since(before.at);
        run.idle(SETTLE_TIME)?;
        run.add_figures("start", &before, Some(time))?;

        let before = run.read()?;
        run.idle(steady)?;
        run.add_figures("steady state", &before, None)?;

        let before = run.read()?;
        // Kubernetes deletes the pods later.
        run.control_plane.request("DELETE", DEPLOYMENTS, r#"{"propagationPolicy":"Background"}"#)?;
        let time = run.wait_for("pods", 0, existing_pods)?.duration_since(before.at);
        run.idle(SETTLE_TIME)?;
        run.add_figures("deletion", &before, Some(time))?;
        Ok((run.result, run.errors))
    }

    fn read(&self) -> Result<Reading> {
        let dialer = self.server.dialer();
        let fsyncs = runtime()?.block_on(fsyncs(&dialer, &self.server.endpoints()));
        let metrics = self.control_plane.request("GET", "/metrics", "")?;
        let control_plane = self.control_plane.cpu()?;
        let written = self.server.pids().into_iter().map(|pid| Ok(process(pid)?.write_bytes));
        Ok(Reading {
            at: Instant::now(),
            store: Probe::take(&self.server.pids())?,
            written: written.collect::<Result<_>>()?,
            control_plane,
            fsyncs,
            metrics,
        })
    }

    /// Waits until the count reaches the target, and returns the time of its last change. If it
    /// stops before, this is an error in the results, and the run continues.
    fn wait_for(
        &mut self,
        counted: &str,
        target: usize,
        count: fn(&ControlPlane) -> Result<usize>,
    ) -> Result<Instant> {
        let (mut last, mut changed) = (None, Instant::now());
        while last != Some(target) {
            // A busy kube-apiserver may reject a request.
            let now = count(&self.control_plane).ok();
            if now.is_some() && now != last {
                (last, changed) = (now, Instant::now());
            }
            if changed.elapsed() > STALL_TIMEOUT {
                let last = last.map_or_else(|| "unknown".to_owned(), |last| last.to_string());
                self.errors.push(format!("{}: {last} of {target} {counted}", self.result.name));
                break;
            }
            if last != Some(target) {
                self.idle(POLL_INTERVAL)?;
            }
        }
        eprintln!(
            "{}: {target} {counted} after {:.0} s",
            self.result.name,
            self.begun.elapsed().as_secs_f64()
        );
        Ok(changed)
    }

    /// Waits, and records the points of the charts.
    fn idle(&mut self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            thread::sleep(POLL_INTERVAL.min(time));
            self.control_plane.check()?;
            let store = Probe::take(&self.server.pids())?.server.context("the store does not run")?;
            self.result.points.push(Point {
                seconds: self.begun.elapsed().as_secs_f64(),
                cpu: store.cpu.as_secs_f64(),
                written: store.write_bytes.map(mebibytes),
                anonymous: mebibytes(store.memory.anonymous),
            });
        }
        Ok(())
    }

    /// Adds the figures of a phase. `time` is the time of its work; without one, costs are given as
    /// rates.
    fn add_figures(&mut self, phase: &str, before: &Reading, time: Option<Duration>) -> Result<()> {
        let after = self.read()?;
        let usage = after.store.since(&before.store);
        let server = usage.server.as_ref().context("the store does not run")?;
        let control_plane = after.control_plane.saturating_sub(before.control_plane);
        let other = usage.other_cpu.saturating_sub(control_plane);
        let cpu = server.cpu.as_secs_f64();
        let written = server.write_bytes.map(mebibytes);
        let fsyncs = after.fsyncs.zip(before.fsyncs).map(|(after, before)| (after - before) as f64);
        let seconds = usage.wall.as_secs_f64();
        let mut figures = match time {
            Some(time) => vec![
                ("seconds", Some(time.as_secs_f64())),
                ("store's CPU seconds", Some(cpu)),
                ("store wrote MiB", written),
                ("WAL fsyncs", fsyncs),
            ],
            None => vec![
                ("store's CPU, % of a core", Some(100.0 * cpu / seconds)),
                ("store wrote MiB/hour", written.map(|written| written * 3600.0 / seconds)),
                ("WAL fsyncs/s", fsyncs.map(|fsyncs| fsyncs / seconds)),
            ],
        };
        // Files may disappear while they are counted.
        let members = 0..self.server.cluster.len();
        let disk: Option<u64> =
            members.map(|member| disk_usage(self.server.cluster.folder(member)).ok()).sum();
        figures.extend([
            ("resident MiB", Some(mebibytes(server.memory.rss))),
            ("anonymous MiB", Some(mebibytes(server.memory.anonymous))),
            ("disk MiB", disk.map(mebibytes)),
        ]);
        let mut figures: Vec<_> =
            figures.into_iter().map(|(name, figure)| (name.to_owned(), figure)).collect();
        if after.written.len() > 1 {
            for (member, (after, before)) in (1..).zip(after.written.iter().zip(&before.written)) {
                let written = after.zip(*before).map(|(after, before)| mebibytes(after - before));
                figures.push((format!("member {member} wrote MiB"), written));
            }
        }
        let histograms = VERBS.map(|verb| {
            (format!("API {verb}"), "apiserver_request_duration_seconds", format!("verb=\"{verb}\""))
        });
        let store = ("store request".to_owned(), "etcd_request_duration_seconds", String::new());
        for (name, metric, label) in [store].into_iter().chain(histograms) {
            let [before, after] = [before, &after].map(|reading| buckets(&reading.metrics, metric, &label));
            for (part, share) in [("p50", 0.5), ("p99", 0.99)] {
                figures.push((format!("{name} {part} ms"), quantile(&before, &after, share)));
            }
        }
        figures.push(("control plane, cores".to_owned(), Some(usage.cores(control_plane))));
        figures.push(("other load, cores".to_owned(), Some(usage.cores(other))));
        let figure = |(name, value)| Figure { phase: phase.to_owned(), name, value };
        self.result.figures.extend(figures.into_iter().map(figure));
        Ok(())
    }
}

/// A node as its kubelet registers it.
fn node(number: usize) -> Value {
    let name = format!("node-{number}");
    let resources = json!({"cpu": "32", "memory": "256Gi", "pods": "110"});
    json!({
        "metadata": {"name": name, "labels":
            {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"}},
        "status": {"allocatable": resources, "capacity": resources},
    })
}

/// A Deployment and its Service.
fn application(number: usize, replicas: usize) -> (Value, Value) {
    let (name, labels) = (format!("app-{number}"), json!({"app": format!("app-{number}")}));
    let container = json!({
        "name": "web",
        "image": "registry.example/web:1",
        "ports": [{"containerPort": 80}],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
    });
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let deployment = json!({
        "metadata": {"name": name},
        "spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template},
    });
    let service = json!({"metadata": {"name": name}, "spec": {"selector": labels, "ports": [{"port": 80}]}});
    (deployment, service)
}

fn ready_nodes(control_plane: &ControlPlane) -> Result<usize> {
    let nodes = control_plane.get(NODES)?;
    let is_ready = |node: &&Value| {
        let conditions = node["status"]["conditions"].as_array();
        let ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
        conditions.is_some_and(|conditions| conditions.iter().any(ready))
    };
    Ok(items(&nodes).iter().filter(is_ready).count())
}

fn available_pods(control_plane: &ControlPlane) -> Result<usize> {
    let deployments = control_plane.get(DEPLOYMENTS)?;
    let available = |deployment: &Value| deployment["status"]["availableReplicas"].as_u64().unwrap_or(0);
    Ok(items(&deployments).iter().map(available).sum::<u64>() as usize)
}

fn existing_pods(control_plane: &ControlPlane) -> Result<usize> {
    // One pod and the number of the others: a full list would cost more than the deletion.
    let pods = control_plane.get(&format!("{PODS}?limit=1"))?;
    let others = pods["metadata"]["remainingItemCount"].as_u64().unwrap_or(0);
    Ok(items(&pods).len() + others as usize)
}

/// The objects of a list.
fn items(list: &Value) -> &[Value] {
    list["items"].as_array().map_or(&[], Vec::as_slice)
}
