//! kube-apiserver, kube-controller-manager, kube-scheduler and kwok as processes on loopback, and
//! requests to kube-apiserver.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use http::Uri;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::client::{Dialer, runtime};
use crate::measure::process;
use crate::nodes::command;
use crate::servers::{CA, CERTIFICATE, KEY, Servers, write_certificates};

/// Timeout until kube-apiserver is ready and the controllers work.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout of one request. A busy machine needs seconds for a list of all nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Time between two checks whether a component is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// kube-apiserver creates this account last of what a pod needs.
const SERVICE_ACCOUNT: &str = "/api/v1/namespaces/default/serviceaccounts/default";

/// Requests that controllers may send a second. With kubeadm's 20 they, and not the store, would
/// limit how fast pods start.
const CLIENT_RATE: [&str; 2] = ["--kube-api-qps=500", "--kube-api-burst=1000"];

/// A running control plane with kwok as the kubelet of all nodes. Dropping it kills the processes
/// and removes their files.
pub(super) struct ControlPlane {
    /// In the order of their start.
    components: Vec<Component>,
    endpoint: Uri,
    dialer: Dialer,
    runtime: Runtime,
    binaries: PathBuf,
    folder: TempDir,
}

/// One process.
struct Component {
    name: &'static str,
    process: Child,
}

impl Drop for Component {
    fn drop(&mut self) {
        // Errors mean that the process has already ended.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

impl ControlPlane {
    /// Starts the programs in the folder `binaries` on a store, and waits until pods can be created.
    pub(super) fn start(binaries: &Path, store: &Servers, workspace: &Path) -> Result<Self> {
        let folder = tempfile::tempdir_in(workspace)?;
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let mut control_plane = Self {
            components: Vec::new(),
            endpoint: format!("https://127.0.0.1:{port}").parse()?,
            dialer: write_certificates(folder.path())?,
            runtime: runtime()?,
            // The programs run in their own folder, so the path must be absolute.
            binaries: fs::canonicalize(binaries)?,
            folder,
        };
        control_plane.start_api_server(store, port)?;
        control_plane.wait_for("/readyz")?;
        control_plane.start_clients()?;
        control_plane.wait_for(SERVICE_ACCOUNT)?;
        Ok(control_plane)
    }

    /// kubeadm's flags, except that one certificate serves all purposes.
    fn start_api_server(&mut self, store: &Servers, port: u16) -> Result<()> {
        let (ca, certificate, key) = (self.file(CA), self.file(CERTIFICATE), self.file(KEY));
        let url = |endpoint: &Uri| endpoint.to_string().trim_end_matches('/').to_owned();
        let urls: Vec<_> = store.endpoints().iter().map(url).collect();
        let mut arguments = vec![
            format!("--etcd-servers={}", urls.join(",")),
            "--bind-address=127.0.0.1".to_owned(),
            format!("--secure-port={port}"),
            // The endpoint of the service "kubernetes" must not be a loopback address. It is unused.
            "--advertise-address=192.0.2.1".to_owned(),
            format!("--client-ca-file={ca}"),
            format!("--tls-cert-file={certificate}"),
            format!("--tls-private-key-file={key}"),
            "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
            format!("--service-account-key-file={certificate}"),
            format!("--service-account-signing-key-file={key}"),
            "--service-cluster-ip-range=10.0.0.0/16".to_owned(),
            "--authorization-mode=Node,RBAC".to_owned(),
            "--enable-admission-plugins=NodeRestriction".to_owned(),
            "--allow-privileged=true".to_owned(),
        ];
        if let Some(folder) = store.certificates() {
            let files = [("cafile", CA), ("certfile", CERTIFICATE), ("keyfile", KEY)];
            arguments
                .extend(files.map(|(flag, file)| format!("--etcd-{flag}={}", folder.join(file).display())));
        }
        self.spawn("kube-apiserver", &arguments)
    }

    /// Starts the clients of kube-apiserver.
    fn start_clients(&mut self) -> Result<()> {
        let (ca, key) = (self.file(CA), self.file(KEY));
        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "loadtest", "cluster":
                {"server": self.endpoint.to_string(), "certificate-authority": ca}}],
            "users": [{"name": "loadtest", "user":
                {"client-certificate": self.file(CERTIFICATE), "client-key": key}}],
            "contexts": [{"name": "loadtest", "context": {"cluster": "loadtest", "user": "loadtest"}}],
            "current-context": "loadtest",
        });
        let path = self.file("kubeconfig");
        fs::write(&path, kubeconfig.to_string())?;
        let kubeconfig = format!("--kubeconfig={path}");
        // Port 0: they serve nothing that is needed here.
        let controller = [&*kubeconfig, "--secure-port=0"].into_iter().chain(CLIENT_RATE).map(str::to_owned);
        let controller: Vec<_> = controller.collect();
        self.spawn("kube-scheduler", &controller)?;
        let tokens = [
            format!("--service-account-private-key-file={key}"),
            format!("--root-ca-file={ca}"),
            "--use-service-account-credentials=true".to_owned(),
        ];
        self.spawn("kube-controller-manager", &[&controller[..], &tokens].concat())?;
        let kwok = [
            kubeconfig,
            format!("--config={}", self.binaries.join("kwok-stages.yaml").display()),
            "--manage-all-nodes=true".to_owned(),
            // As a kubelet, which renews its lease every 10 s.
            "--node-lease-duration-seconds=40".to_owned(),
            "--node-ip=192.0.2.2".to_owned(),
            "--node-port=0".to_owned(),
            "--cidr=10.128.0.1/9".to_owned(),
        ];
        self.spawn("kwok", &kwok)
    }

    /// The path of a file of the control plane.
    fn file(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    fn spawn(&mut self, name: &'static str, arguments: &[String]) -> Result<()> {
        let log = File::create(self.file(&format!("{name}.log")))?;
        let binary = self.binaries.join(name);
        let started = command(&binary)
            .args(arguments)
            .current_dir(self.folder.path())
            // kwok would read a configuration there.
            .env("HOME", self.folder.path())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn();
        let process = started.with_context(|| format!("cannot start {}", binary.display()))?;
        self.components.push(Component { name, process });
        Ok(())
    }

    /// Waits until a GET succeeds.
    fn wait_for(&mut self, path: &str) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = self.request("GET", path, "") {
            self.check()?;
            if Instant::now() > deadline {
                return Err(error.context(format!("the control plane is not ready\n{}", self.log_ends())));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// An error if a component has exited.
    pub(super) fn check(&mut self) -> Result<()> {
        for component in &mut self.components {
            if let Some(status) = component.process.try_wait()? {
                let name = component.name;
                anyhow::bail!("{name} ended with {status}\n{}", self.log_ends());
            }
        }
        Ok(())
    }

    /// The last lines of all logs.
    fn log_ends(&self) -> String {
        let end = |component: &Component| {
            let log = fs::read(self.file(&format!("{}.log", component.name))).unwrap_or_default();
            let end = String::from_utf8_lossy(&log[log.len().saturating_sub(1500)..]).into_owned();
            format!("The log of {} ends with\n{end}\n", component.name)
        };
        self.components.iter().map(end).collect()
    }

    /// Sends a request to kube-apiserver and returns the body of the response.
    pub(super) fn request(&self, method: &str, path: &str, body: &str) -> Result<String> {
        let request = self.dialer.request(&self.endpoint, method, path, body);
        self.runtime.block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, request).await })?
    }

    /// Reads an object or a list.
    pub(super) fn get(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.request("GET", path, "")?)?)
    }

    /// Creates an object in a collection.
    pub(super) fn create(&self, collection: &str, object: &Value) -> Result<()> {
        self.request("POST", collection, &object.to_string()).map(drop)
    }

    /// CPU time of all components so far.
    pub(super) fn cpu(&self) -> Result<Duration> {
        self.components.iter().map(|component| Ok(process(component.process.id())?.cpu)).sum()
    }
}

/// Number of observations up to the upper bound of each bucket in microseconds.
pub(super) type Buckets = BTreeMap<u64, f64>;

/// Reads a histogram of seconds from a page of metrics: the sum over all series with this label.
pub(super) fn buckets(page: &str, metric: &str, label: &str) -> Buckets {
    let mut buckets = Buckets::new();
    let start = format!("{metric}_bucket{{");
    for line in page.lines().filter(|line| line.starts_with(&start) && line.contains(label)) {
        let bucket = || {
            // The bound is the last label.
            let (bound, count) = line.rsplit_once("le=\"")?.1.split_once("\"} ")?;
            // The conversion saturates, so the bound "+Inf" becomes the greatest integer.
            Some(((bound.parse::<f64>().ok()? * 1e6).round() as u64, count.parse::<f64>().ok()?))
        };
        if let Some((bound, count)) = bucket() {
            *buckets.entry(bound).or_default() += count;
        }
    }
    buckets
}

/// A quantile of the observations between two readings in milliseconds, interpolated within its
/// bucket as Prometheus does; `None` without observations.
pub(super) fn quantile(before: &Buckets, after: &Buckets, quantile: f64) -> Option<f64> {
    let count = |bound| after[bound] - before.get(bound).unwrap_or(&0.0);
    let rank = quantile * count(after.keys().next_back()?);
    let (mut low, mut below) = (0.0, 0.0);
    for bound in after.keys() {
        let (high, up_to) = (*bound as f64, count(bound));
        if up_to >= rank && rank > 0.0 {
            // The last bucket has no upper bound.
            let share = if *bound == u64::MAX { 0.0 } else { (rank - below) / (up_to - below) };
            return Some((low + (high - low) * share) / 1000.0);
        }
        (low, below) = (high, up_to);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = r#"
# TYPE t histogram
t_bucket{role="a",verb="GET",le="0.005"} 10
t_bucket{role="a",verb="GET",le="0.025"} 20
t_bucket{role="a",verb="GET",le="+Inf"} 20
t_bucket{role="b",verb="GET",le="0.005"} 0
t_bucket{role="b",verb="GET",le="0.025"} 1e+01
t_bucket{role="b",verb="GET",le="+Inf"} 11
t_bucket{role="b",verb="PUT",le="0.005"} 7
t_count{role="b",verb="PUT"} 7
"#;

    #[test]
    fn sums_the_series_of_a_label() {
        let expected = Buckets::from([(5000, 10.0), (25_000, 30.0), (u64::MAX, 31.0)]);
        assert_eq!(buckets(PAGE, "t", "verb=\"GET\""), expected);
    }

    #[test]
    fn interpolates_quantiles_of_new_observations() {
        let after = buckets(PAGE, "t", "verb=\"GET\"");
        assert_eq!(quantile(&Buckets::new(), &after, 0.5), Some(10.5));
        // Above the last bound, only that bound is known.
        assert_eq!(quantile(&Buckets::new(), &after, 1.0), Some(25.0));
        let before = Buckets::from([(5000, 10.0), (25_000, 10.0), (u64::MAX, 11.0)]);
        assert_eq!(quantile(&before, &after, 0.5), Some(15.0));
        assert_eq!(quantile(&after, &after, 0.5), None);
        assert_eq!(quantile(&Buckets::new(), &Buckets::new(), 0.5), None);
    }
}
