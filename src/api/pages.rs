//! The HTTP pages: versions, metrics, health checks, and the state of the pipeline for people.
//!
//! Programs compare some of the responses with those of etcd, so their bytes are those of Go's HTTP library.
//!
//! | Page | Used by |
//! | --- | --- |
//! | `/version` | scripts and clients that choose features |
//! | `/metrics` | Prometheus, see `observability/metrics/` |
//! | `/health`, `/livez`, `/readyz` | the kubelet and load balancers, see etcd's `etcdhttp/health.go` |
//! | `/actors` | people who look for the slow part of a server |

use std::sync::Arc;
use std::time::Duration;

use actors::Store;
use axum::Router;
use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::any;
use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use http::{Method, StatusCode, Uri};
use model::{Alarm, AlarmMember, KeyRange, RangeQuery};
use serde_json::json;

use super::context::Context;
use crate::observability::metrics::{HealthMetrics, Metrics, RpcMetrics, open_files_limit};
use crate::process::free_disk_space;
use crate::version::{CLUSTER_VERSION, ETCD_VERSION, STORAGE_VERSION, TAFFRAIL};

/// The type that Go's HTTP library detects for the health pages, also for those in JSON.
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const JSON: HeaderValue = HeaderValue::from_static("application/json");
const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");
/// The text format of Prometheus.
const METRICS: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");

/// The state that the pages show.
#[derive(Clone)]
pub(super) struct PageState {
    context: Arc<Context>,
    /// Writes the page `/metrics`.
    metrics: Arc<Metrics>,
    /// Counts the results of the health checks, which are metrics themselves.
    health: Arc<HealthMetrics>,
}

impl PageState {
    /// The state of a running server.
    pub(super) fn new(context: Arc<Context>, calls: Arc<RpcMetrics>) -> Self {
        let metrics = Metrics::new(calls, Arc::clone(&context.responses), context.data_dir.clone());
        let metrics = Arc::new(metrics);
        Self { context, metrics, health: Arc::default() }
    }
}

/// All pages.
pub(super) fn router(state: PageState) -> Router {
    let people = Router::new()
        .route("/version", any(version))
        .route("/debug/vars", any(variables))
        .route("/actors", any(async || respond(HTML, include_str!("actors.html"))))
        .route("/actors.json", any(actors));
    finish(people.merge(monitoring()), state)
}

/// The pages for listeners of `--listen-metrics-urls`.
pub(super) fn metrics_router(state: PageState) -> Router {
    finish(monitoring(), state)
}

/// The pages that need no protection, for both kinds of listeners.
fn monitoring() -> Router<PageState> {
    Router::new()
        .route("/health", any(health))
        .merge(health_checks("livez", LIVEZ))
        .merge(health_checks("readyz", READYZ))
}

/// Adds the responses of Go's HTTP library for other methods and paths. `/metrics` accepts every method, as in etcd: scripts
/// send HEAD.
fn finish(pages: Router<PageState>, state: PageState) -> Router {
    let pages = pages.route_layer(middleware::from_fn(require_get)).route("/metrics", any(metrics));
    pages.with_state(state).fallback(not_found)
}

/// Redirects `//health` to `/health`, which scripts request that append the path to a URL with a final slash.
async fn not_found(uri: Uri) -> Response {
    let clean = clean_path(uri.path());
    if clean == uri.path() {
        return error(StatusCode::NOT_FOUND, "404 page not found");
    }
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    Redirect::temporary(&(clean + &query)).into_response()
}

/// Removes empty and relative parts from a path.
fn clean_path(path: &str) -> String {
    let mut clean = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(clean.pop()),
            part => clean.push(part),
        }
    }
    let last = if path.ends_with('/') && !clean.is_empty() { "/" } else { "" };
    format!("/{}{last}", clean.join("/"))
}

/// The versions of etcd that clients read to choose features.
async fn version() -> Response {
    let body = format!(
        r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{CLUSTER_VERSION}","storage":"{STORAGE_VERSION}"}}"#
    );
    respond(JSON, body)
}

/// The variables that etcd publishes with Go's package `expvar`. Go's own `memstats` describe a garbage collector, which does
/// not exist here.
async fn variables(State(state): State<PageState>) -> Response {
    let context = &state.context;
    let (own, leader) = (context.member_id(), context.store.leader_id());
    let raft_state = match leader {
        Some(leader) if leader == own => "StateLeader",
        Some(_) => "StateFollower",
        None => "StateCandidate",
    };
    // As in the responses of `Status`, the revision stands for the Raft index.
    let revision = context.store.revision().0;
    let body = json!({
        "cmdline": command_line(),
        "file_descriptor_limit": open_files_limit(),
        "raft.status": {
            "id": format!("{own:x}"),
            "term": context.raft_term(),
            "commit": revision,
            "applied": revision,
            "lead": format!("{:x}", leader.unwrap_or(0)),
            "raftState": raft_state,
        },
    });
    respond(HeaderValue::from_static("application/json; charset=utf-8"), body.to_string())
}

/// The command line without the user and password for the discovery: every web page may read this one.
fn command_line() -> Vec<String> {
    let mut hides_next = false;
    // `args` would panic if an argument is not UTF-8.
    let arguments = std::env::args_os().map(|argument| {
        let text = argument.to_string_lossy().into_owned();
        if std::mem::take(&mut hides_next) {
            return "...".to_owned();
        }
        let name = text.split('=').next().unwrap_or_default();
        if !name.contains("discovery-password") && !name.contains("discovery-user") {
            return text;
        }
        hides_next = !text.contains('=');
        if hides_next { text } else { format!("{name}=...") }
    });
    arguments.collect()
}

async fn metrics(State(state): State<PageState>) -> Response {
    // Asked before the page is written, because that runs on a thread that cannot wait for the node.
    let member = state.context.member_report().await;
    // The size of the log and the figures of the process are read from files.
    let page =
        tokio::task::spawn_blocking(move || state.metrics.page(&state.context.store, &state.health, &member));
    match page.await {
        Ok(page) => respond(METRICS, page),
        Err(failed) => error(StatusCode::INTERNAL_SERVER_ERROR, &failed.to_string()),
    }
}

/// The parameters of a request, in their order.
type Parameters = Query<Vec<(String, String)>>;

/// Whether the parameters exclude an alarm or a check.
fn excludes(parameters: &Parameters, name: &str) -> bool {
    parameters.iter().any(|(parameter, value)| parameter == "exclude" && value == name)
}

/// `/health`: succeeds if no alarm is active, there is a leader, and a read succeeds.
///
/// It is older than `/livez` and `/readyz`, and reports its result in JSON.
async fn health(State(state): State<PageState>, parameters: Parameters) -> Response {
    let reason = unhealthy(&state.context.store, &parameters).await;
    state.health.count_health(reason.is_none());
    let is_healthy = reason.is_none();
    let body = json!({ "health": is_healthy.to_string(), "reason": reason.unwrap_or_default() }).to_string();
    if is_healthy {
        return respond(TEXT, body);
    }
    tracing::warn!(output = body, "/health error");
    error(StatusCode::SERVICE_UNAVAILABLE, &body)
}

/// The reason why the server is not healthy, in the words and the order of etcd; none if it is.
async fn unhealthy(store: &Store, parameters: &Parameters) -> Option<String> {
    let serializable =
        parameters.iter().any(|(parameter, value)| parameter == "serializable" && value == "true");
    // etcd exits if its disk is full. Here only writes fail, with the error of this alarm.
    let disk = store.is_disk_full().then_some(Alarm::NoSpace);
    let alarms = store.alarms().into_iter().map(|active| active.alarm);
    let mut alarms = alarms.chain(disk).map(Alarm::name);
    if let Some(alarm) = alarms.find(|alarm| !excludes(parameters, alarm)) {
        return Some(format!("ALARM {alarm}"));
    }
    if !serializable && store.leader_id().is_none() {
        return Some("RAFT NO LEADER".to_owned());
    }
    check_read(store, serializable).await.err().map(|error| format!("RANGE ERROR:{error}"))
}

/// Reads a key as a client would. Also fails if writes make no progress, which a read would not notice.
///
/// # Errors
/// The text of the failed request, or Go's text for an expired deadline.
async fn check_read(store: &Store, serializable: bool) -> Result<(), String> {
    /// etcd's request timeout with its default settings.
    const TIMEOUT: Duration = Duration::from_secs(7);
    if let Some(stalled) = store.stalled() {
        return Err(stalled);
    }
    // The key need not exist.
    let one_key = KeyRange::new(Bytes::from_static(b"health"), Bytes::new());
    let query = RangeQuery { keys_only: true, limit: 1, ..RangeQuery::new(one_key) };
    let read = async {
        if !serializable {
            store.linearize().await?;
        }
        store.range(query).await
    };
    match tokio::time::timeout(TIMEOUT, read).await {
        Ok(read) => read.map(drop).map_err(|error| error.to_string()),
        Err(_) => Err("context deadline exceeded".to_owned()),
    }
}

/// A check of `/livez` or `/readyz`. The names are those of etcd, which probes use in paths and in the
/// parameter `exclude`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    /// No member has raised the alarm CORRUPT.
    DataCorruption,
    /// This member can read its own state.
    SerializableRead,
    /// A majority of the members confirms the leader.
    LinearizableRead,
    /// This member has a vote.
    NonLearner,
}

/// The checks of `/livez`, which fails if the process should be restarted. There is no linearizable read among them:
/// it fails without a majority of members, and a restart does not help then.
const LIVEZ: &[Check] = &[Check::SerializableRead];
/// The checks of `/readyz`, which fails if clients should use another member. etcd's learners reject most requests. Those
/// of Taffrail serve them, but operators and load balancers rely on the check.
const READYZ: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    /// Runs the check. An error is the reason for its failure.
    async fn run(self, context: &Context) -> Result<(), String> {
        match self {
            Self::DataCorruption => {
                let is_corrupt = context.store.alarms().iter().any(|active| active.alarm == Alarm::Corrupt);
                if is_corrupt { Err("alarm activated: CORRUPT".to_owned()) } else { Ok(()) }
            }
            Self::SerializableRead => check_read(&context.store, true).await,
            Self::LinearizableRead => check_read(&context.store, false).await,
            Self::NonLearner => {
                reject_learner(context.is_learner().await, context.awaits_vote_after_rollback().await)
            }
        }
    }
}

fn reject_learner(is_learner: bool, awaits_vote_after_rollback: bool) -> Result<(), String> {
    match (is_learner, awaits_vote_after_rollback) {
        (false, false) => Ok(()),
        // With `--voters`, a member may stay without a vote although it has all data.
        (true, _) => Err("not supported for learner".to_owned()),
        (false, true) => Err("the disk was rolled back: no vote until all data are fetched".to_owned()),
    }
}

/// The page `/<name>`, which runs all checks that the request does not exclude, and a page below it for each check.
fn health_checks(name: &'static str, checks: &'static [Check]) -> Router<PageState> {
    let all = move |State(state): State<PageState>, parameters: Parameters| async move {
        let checks = checks.iter().copied().filter(|check| !excludes(&parameters, check.name()));
        run_checks(&state, name, checks.collect(), &parameters).await
    };
    let mut pages = Router::new().route(&format!("/{name}"), any(all));
    for &check in checks {
        let one = move |State(state): State<PageState>, parameters: Parameters| async move {
            run_checks(&state, name, vec![check], &parameters).await
        };
        pages = pages.route(&format!("/{name}/{}", check.name()), any(one));
    }
    pages
}

/// Runs the checks one after the other. A failure does not stop the others, so that the response shows all of
/// them.
async fn run_checks(
    state: &PageState,
    page: &'static str,
    checks: Vec<Check>,
    parameters: &Parameters,
) -> Response {
    let (mut lines, mut is_healthy) = (String::new(), true);
    for check in checks {
        let result = check.run(&state.context).await;
        state.health.count_check(page, check.name(), result.is_ok());
        match result {
            Ok(()) => lines.push_str(&format!("[+]{} ok\n", check.name())),
            Err(reason) => {
                is_healthy = false;
                lines.push_str(&format!("[-]{} failed: {reason}\n", check.name()));
            }
        }
    }
    if !is_healthy {
        tracing::error!(path = page, reason = lines, "Health check error");
        return error(StatusCode::SERVICE_UNAVAILABLE, &lines);
    }
    // etcd lists the checks on request, and always if one has failed.
    let is_verbose = parameters.iter().any(|(parameter, _)| parameter == "verbose");
    plain(StatusCode::OK, if is_verbose { lines + "ok\n" } else { "ok\n".to_owned() })
}

/// The figures that `/actors` shows. The page requests them every second.
async fn actors(State(state): State<PageState>) -> Response {
    let store = &state.context.store;
    let own = store.identity().member_id;
    let alarm_text = |active: AlarmMember| match active.member_id {
        member if member == own => active.alarm.name().to_owned(),
        member => format!("{} for member {member:x}", active.alarm.name()),
    };
    // Without a size the page shows the other figures, which explain the failure better.
    let size = store.size().await.ok();
    let body = json!({
        "version": TAFFRAIL,
        "name": state.context.member.name,
        "has_leader": store.leader_id().is_some(),
        "free_disk_bytes": free_disk_space(&state.context.data_dir),
        "disk_rolled_back": state.context.disk_rolled_back,
        "outdated_tls": files::outdated(),
        "rejected_reads": state.context.responses.report().rejected,
        "pipeline": store.report(),
        "stalled": store.stalled(),
        "alarms": store.alarms().into_iter().map(alarm_text).collect::<Vec<_>>(),
        "size": size.map(|size| json!({ "allocated": size.allocated, "in_use": size.in_use })),
    });
    respond(JSON, body.to_string())
}

/// Rejects all methods but GET.
async fn require_get(request: Request, next: Next) -> Response {
    if request.method() == Method::GET {
        return next.run(request).await;
    }
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    response
}

fn respond(content_type: HeaderValue, body: impl Into<Body>) -> Response {
    ([(CONTENT_TYPE, content_type)], body.into()).into_response()
}

/// Text as Go's `http.Error` sends it: browsers must not guess another type.
fn plain(status: StatusCode, text: String) -> Response {
    let no_sniffing = HeaderValue::from_static("nosniff");
    (status, [(CONTENT_TYPE, TEXT), (X_CONTENT_TYPE_OPTIONS, no_sniffing)], text).into_response()
}

/// An error as Go's `http.Error` sends it.
pub(super) fn error(status: StatusCode, text: &str) -> Response {
    plain(status, format!("{text}\n"))
}

#[cfg(test)]
mod tests {
    use actors::{Pipeline, PipelineConfig};
    use journal::{SqliteJournal, SqliteOptions};

    use super::*;

    #[test]
    fn a_learner_and_a_rolled_back_voter_fail_the_non_learner_check() {
        assert_eq!(reject_learner(false, false), Ok(()));
        assert_eq!(reject_learner(true, false), Err("not supported for learner".to_owned()));
        assert_eq!(reject_learner(true, true), reject_learner(true, false));
        assert!(reject_learner(false, true).unwrap_err().contains("rolled back"));
    }

    #[test]
    fn cleans_paths_like_go() {
        let paths = [
            ("//health", "/health"),
            ("/a/../b/./", "/b/"),
            ("/health/", "/health/"),
            ("/..", "/"),
            ("/", "/"),
        ];
        for (path, clean) in paths {
            assert_eq!(clean_path(path), clean);
        }
    }

    #[test]
    fn reads_repeated_parameters() {
        let uri = "http://localhost/readyz?exclude=a&verbose&exclude=b&exclude=".parse().expect("a URI");
        let parameters = Parameters::try_from_uri(&uri).expect("parameters");
        assert!(
            excludes(&parameters, "a") && excludes(&parameters, "b") && !excludes(&parameters, "verbose")
        );
    }

    /// The script of the page reads figures by paths such as `pipeline.request_limit.capacity`.
    #[test]
    fn the_actors_page_reads_only_existing_figures() {
        let directory = tempfile::tempdir().expect("a directory");
        let data_dir = directory.path().to_owned();
        let report = actors::serve_on(2, async |threads| {
            let started = tokio::task::spawn_blocking(move || {
                let (journal, reader) =
                    SqliteJournal::open(&data_dir, SqliteOptions::default()).expect("a log");
                let config = PipelineConfig { threads, ..PipelineConfig::default() };
                Pipeline::start(journal, reader, config).expect("a pipeline")
            });
            let (pipeline, store) = started.await.expect("started");
            let report = json!({ "pipeline": store.report() });
            tokio::task::spawn_blocking(move || pipeline.stop()).await.expect("stopped");
            report
        });
        let report = report.expect("threads");
        let words = include_str!("actors.html").split(|c: char| !c.is_alphanumeric() && !"_.".contains(c));
        let paths: Vec<&str> = words.filter_map(|word| Some(&word[word.find("pipeline.")?..])).collect();
        assert!(paths.len() > 30, "{paths:?}");
        for path in paths {
            let mut value = &report;
            for name in path.split('.') {
                // The rest of the path is a method of an array.
                let Some(fields) = value.as_object() else { break };
                value = fields.get(name).unwrap_or_else(|| panic!("there is no {path}"));
            }
        }
    }
}
