//! The subcommands that work on the data directory of a server. Those for a running cluster are in `member_commands.rs`.
//!
//! They run without a server and without its log. Results go to the standard output, where scripts read them;
//! an error goes to the standard error and sets the exit code (`lib.rs`). `verify`, `restore` and `import` are in
//! the crate `journal`, because they need only the log; `recover`, `rejoin` and the restore of a cluster are in
//! `cluster/disaster_recovery.rs`.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::io::{self, BufWriter, ErrorKind, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use bytes::Bytes;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use journal::import::Options;
use journal::{
    EventSink, OpenError, RestoreError, RestoreOptions, Source, SourceState, Verification, read_events,
};
use model::{Event, Revision};

#[cfg(feature = "dqlite")]
use crate::cluster::create_first_member;
use crate::config::{self, Command, DataDirectory, GetFlags, ImportFlags, RestoreFlags, TargetFlags};
use crate::endpoint::Endpoint;
use crate::process::free_disk_space;
use crate::raft_requests::parse_raft_request;
use crate::{member_commands, tcp_proxy};

/// How much the newest revision grows if data are lost. etcd's guide to disaster recovery has the same number.
const SALVAGE_BUMP: u64 = 1_000_000_000;

/// The most warnings that an import prints about one read.
const MAX_WARNINGS: usize = 100;

/// The certificates of the etcd that kubeadm runs.
const KUBEADM_PKI: &str = "/etc/kubernetes/pki/etcd";

/// The error for everything that needs Dqlite.
#[cfg(not(feature = "dqlite"))]
pub(crate) const WITHOUT_DQLITE: &str =
    "this build of Taffrail does not support clusters: build it with `make build` or `--features dqlite`";

/// Runs a subcommand and prints its result.
pub(crate) fn run(command: Command) -> Result<()> {
    match command {
        Command::Verify { path } => verify(&path),
        Command::Get(flags) => get(&flags),
        Command::Restore(flags) => restore(&flags),
        Command::Import(flags) => import(&flags).map_err(|error| match is_damage(&error) && !flags.salvage {
            true => anyhow!("{error}; --salvage takes what can be read"),
            false => error,
        }),
        Command::Gateway(flags) => tcp_proxy::run(&flags),
        Command::Status(server) => member_commands::status(&server),
        Command::Join { name, peer_url, server } => member_commands::join(&server, &name, &peer_url),
        Command::Leave { member, server } => member_commands::leave(&server, &member),
        Command::Rejoin { data_dir } => rejoin(&data_dir),
        Command::Recover { data_dir } => recover(&data_dir),
    }
}

/// Prints every problem before it fails, so that one run shows the whole damage.
fn verify(path: &Path) -> Result<()> {
    let found = if belongs_to_member(path)? { verify_member(path)? } else { journal::verify(path)? };
    print_summary(&found);
    for problem in &found.problems {
        println!("error: {problem}");
    }
    // The list has a limit, because a damaged page can cause millions of problems.
    match found.problems.len() as u64 + found.omitted_problems {
        0 => Ok(()),
        1 => bail!("found an error in {}", path.display()),
        errors => bail!("found {errors} errors in {}", path.display()),
    }
}

#[cfg(feature = "dqlite")]
fn verify_member(data_dir: &Path) -> Result<Verification> {
    Ok(journal::verify_member(data_dir)?)
}

#[cfg(not(feature = "dqlite"))]
fn verify_member(_: &Path) -> Result<Verification> {
    bail!(WITHOUT_DQLITE)
}

/// Prints the newest versions of keys in the format of etcdctl.
fn get(flags: &GetFlags) -> Result<()> {
    let GetFlags { path, key: wanted, prefix, keys_only, print_value_only } = flags;
    let wanted = wanted.as_bytes();
    let mut found = BTreeMap::new();
    let mut visit = |Event { key, value, version }| match () {
        () if key != wanted && !(*prefix && key.starts_with(wanted)) => {}
        () if version.is_tombstone() => drop(found.remove(&key)),
        // Values of all keys could exceed the memory.
        () => drop(found.insert(key, if *keys_only { Bytes::new() } else { value })),
    };
    if belongs_to_member(path)? {
        read_member(path, &mut visit)?
    } else {
        read_events(path, &mut visit)?
    }
    let mut output = BufWriter::new(io::stdout().lock());
    let printed = found.iter().try_for_each(|(key, value)| {
        let lines = [(!print_value_only).then_some(key), (!keys_only).then_some(value)];
        lines.into_iter().flatten().try_for_each(|line| output.write_all(&[line, &b"\n"[..]].concat()))
    });
    match printed.and_then(|()| output.flush()) {
        // The reader of the output, such as `head`, needs no more of it.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        printed => Ok(printed?),
    }
}

#[cfg(feature = "dqlite")]
fn read_member(data_dir: &Path, visit: &mut dyn FnMut(Event)) -> Result<()> {
    Ok(journal::read_member_events(data_dir, visit)?)
}

#[cfg(not(feature = "dqlite"))]
fn read_member(_: &Path, _: &mut dyn FnMut(Event)) -> Result<()> {
    bail!(WITHOUT_DQLITE)
}

/// Whether this is the data directory of a member of a cluster, and not a file or that of a single server.
fn belongs_to_member(path: &Path) -> Result<bool> {
    Ok(path.is_dir() && DataDirectory::examine(path)? == DataDirectory::Member)
}

/// What the log contains. `restore` prints it too, to compare it with the old server.
fn print_summary(found: &Verification) {
    println!("rows: {}", found.rows);
    println!("keys: {}", found.keys);
    println!("leases: {}", found.leases);
    match found.compact_revision {
        Revision::NEVER_COMPACTED => println!("compact revision: none"),
        Revision(revision) => println!("compact revision: {revision}"),
    }
    println!("newest revision: {}", found.newest_revision.0);
}

fn restore(flags: &RestoreFlags) -> Result<()> {
    let RestoreFlags { snapshot, target } = flags;
    ensure!(
        !belongs_to_member(snapshot)?,
        "{} belongs to a member of a cluster: restore a snapshot of the member (etcdctl snapshot save)",
        snapshot.display()
    );
    let restored = create_data_dir(target, &target.data_dir, |data_dir| {
        journal::restore(snapshot, data_dir, restore_options(target))
    })?;
    println!("restored {} to {}", snapshot.display(), target.data_dir.display());
    print_summary(&restored);
    Ok(())
}

fn restore_options(target: &TargetFlags) -> RestoreOptions {
    RestoreOptions {
        bump_revision: target.bump_revision,
        mark_compacted: target.mark_compacted,
        to_revision: target.revision.map(Revision),
        without_history: false,
    }
}

/// Runs `create` for a single server on SQLite. The flags can also ask for the first member of a cluster on Dqlite, which
/// then receives that log.
fn create_data_dir(
    target: &TargetFlags,
    data_dir: &Path,
    create: impl FnOnce(&Path) -> Result<Verification, RestoreError>,
) -> Result<Verification> {
    match config::first_member(target)? {
        None => Ok(create(data_dir)?),
        Some(first) => create_first_member(data_dir, &first, create),
    }
}

#[cfg(not(feature = "dqlite"))]
fn create_first_member(
    _: &Path,
    _: &config::FirstMember,
    _: impl FnOnce(&Path) -> Result<Verification, RestoreError>,
) -> Result<Verification> {
    bail!(WITHOUT_DQLITE)
}

/// Whether an import failed because of damaged data.
fn is_damage(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(OpenError::Corrupt { .. }))
        || matches!(error.downcast_ref(), Some(RestoreError::Open(OpenError::Corrupt { .. })))
}

fn import(flags: &ImportFlags) -> Result<()> {
    let without_auth = flags.without_auth;
    let parse_request = move |entry| parse_raft_request(entry, without_auth);
    let how = Options { salvage: flags.salvage, without_auth, parse_request: &parse_request };
    let path = match &flags.from_endpoint {
        None => {
            let found = journal::import::find(&flags.sources, &how)?;
            println!("found the data of {} in {}", found.product, found.source.path().display());
            if let Some((term, index)) = found.last_entry {
                println!("last entry of its Raft log: term {term}, index {index}");
            }
            print_warnings(&found.warnings);
            import_source(found.source.as_ref(), flags)?;
            match &flags.sources[..] {
                // The newest log may be in the copy of another node, whose place tells nothing about the product.
                [own, _, ..] => own.clone(),
                _ => found.source.path().to_owned(),
            }
        }
        Some(url) => {
            let endpoint = Endpoint::connect(url, &flags.client, &how)?;
            import_source(&endpoint, flags)?;
            match endpoint.missed_revisions() {
                Ok(0) => {
                    println!("{url} has no newer data: keep its API servers stopped until they use Taffrail")
                }
                Ok(missed) => eprintln!(
                    "warning: {url} is {missed} revisions ahead. If all of its API servers are stopped, it has only deleted expired \
                     keys. Otherwise their writes are missing: stop them first, and import again"
                ),
                Err(error) => eprintln!(
                    "warning: the import is complete, but {url} does not tell whether it has newer data: {error:#}"
                ),
            }
            endpoint.path().to_owned()
        }
    };
    let heading = if flags.dry_run { "after the import" } else { "next" };
    println!("\n{heading}:\n{}", next_commands(&path, &flags.target.data_dir));
    Ok(())
}

/// Creates the data directory, and prints what it contains.
fn import_source(source: &dyn Source, flags: &ImportFlags) -> Result<()> {
    let target = &flags.target;
    let source = WithProgress::new(source);
    let mut options = RestoreOptions { without_history: flags.without_history, ..restore_options(target) };
    if flags.salvage {
        // Clients have seen revisions that are lost.
        options.bump_revision = options.bump_revision.max(SALVAGE_BUMP);
        options.mark_compacted = true;
        options.without_history = true;
    }
    if flags.dry_run {
        return dry_run(&source, flags, options);
    }
    let imported = create_data_dir(target, &target.data_dir, |data_dir| {
        journal::import_from(&source, data_dir, options)
    })?;
    source.bar.finish_and_clear();
    println!("imported to {}", target.data_dir.display());
    source.print_report(&imported, flags);
    Ok(())
}

/// Imports to a temporary directory, and checks that the data directory could take the result.
fn dry_run(source: &WithProgress<'_>, flags: &ImportFlags, options: RestoreOptions) -> Result<()> {
    let target = &flags.target;
    journal::require_empty(&target.data_dir)?;
    // Measured first, because the temporary directory may be on the same disk.
    let free = std::path::absolute(&target.data_dir)?.ancestors().find_map(free_disk_space);
    // Not /tmp, which is in memory on many systems.
    let temporary = std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
    let scratch = journal::scratch_directory(Path::new(&temporary))?;
    let mut log = 0;
    let imported = create_data_dir(target, scratch.path(), |data_dir| {
        journal::import_from(source, data_dir, options).inspect(|_| log = size_of_files(data_dir))
    })?;
    source.bar.finish_and_clear();
    source.print_report(&imported, flags);
    // Beside the log on SQLite, there is first a copy of the source, and then the log of a member.
    let member = if belongs_to_member(scratch.path())? { size_of_files(scratch.path()) } else { 0 };
    let needed = log + member.max(source.scratch_bytes.get());
    println!("space needed: at least {}", HumanBytes(needed));
    if let Some(free) = free {
        println!("space free: {}", HumanBytes(free));
        ensure!(needed <= free, "the disk of {} has too little space", target.data_dir.display());
    }
    println!("everything can be imported; no data directory was created (--dry-run)");
    Ok(())
}

/// The bytes of the files in a directory, without its subdirectories.
fn size_of_files(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    entries.filter_map(|entry| Some(entry.ok()?.metadata().ok()?.len())).sum()
}

/// Prints the first warnings: a damaged file can cause thousands.
fn print_warnings(warnings: &[String]) {
    warnings.iter().take(MAX_WARNINGS).for_each(|warning| eprintln!("warning: {warning}"));
    if warnings.len() > MAX_WARNINGS {
        eprintln!("warning: {} more", warnings.len() - MAX_WARNINGS);
    }
}

/// Shows the progress of a read on the terminal, if there is one, and keeps what the report needs.
struct WithProgress<'a> {
    source: &'a dyn Source,
    bar: ProgressBar,
    /// The size of the temporary files after the read.
    scratch_bytes: Cell<u64>,
    /// The result of the read.
    state: OnceCell<SourceState>,
}

impl<'a> WithProgress<'a> {
    fn new(source: &'a dyn Source) -> Self {
        let style = ProgressStyle::with_template("{spinner} {human_pos} events, {elapsed}");
        let bar =
            ProgressBar::new_spinner().with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
        // The checks at the end count nothing.
        bar.enable_steady_tick(Duration::from_millis(100));
        Self { source, bar, scratch_bytes: Cell::default(), state: OnceCell::new() }
    }

    /// Replaces the spinner by a bar, if the datastore knows its length.
    fn show_bar(&self) {
        let style =
            ProgressStyle::with_template("{spinner} {wide_bar} {human_pos} of {human_len} events, {elapsed}");
        if let (Some(total), Ok(style)) = (self.source.count_events(), style) {
            self.bar.set_length(total);
            self.bar.set_style(style);
        }
    }

    /// Prints what was imported, and what was not.
    fn print_report(&self, imported: &Verification, flags: &ImportFlags) {
        print_summary(imported);
        let Some(SourceState { auth, omissions, newest_revision, .. }) = self.state.get() else { return };
        let authentication = match auth.enabled {
            true => "enabled",
            false if flags.without_auth => "disabled (--without-auth)",
            false => "disabled",
        };
        println!(
            "users: {}\nroles: {}\nauthentication: {authentication}",
            auth.users.len(),
            auth.roles.len()
        );
        for (kind, rows) in &omissions.own_rows {
            println!("rows left out ({kind}): {rows}");
        }
        print_warnings(&omissions.warnings);
        if flags.salvage {
            println!("salvaged up to revision {}, without history", newest_revision.0);
        }
    }
}

impl Source for WithProgress<'_> {
    fn path(&self) -> &Path {
        self.source.path()
    }

    fn read(&self, scratch: &Path, sink: EventSink<'_>) -> Result<SourceState, OpenError> {
        let state = self.source.read(scratch, &mut |event| {
            if self.bar.position() == 0 && !self.bar.is_hidden() {
                self.show_bar();
            }
            self.bar.inc(1);
            sink(event)
        })?;
        self.scratch_bytes.set(size_of_files(scratch));
        Ok(self.state.get_or_init(|| state).clone())
    }
}

/// The commands that replace the old server, for the product that has its data at this place. `docs/migrate.md` explains them.
fn next_commands(source: &Path, data_dir: &Path) -> String {
    let is_below =
        |directory: &str| std::path::absolute(source).is_ok_and(|path| path.starts_with(directory));
    let server = format!("taffrail --data-dir {}", data_dir.display());
    // The service can write no other directory.
    let serve = match data_dir == Path::new("/var/lib/taffrail") {
        true => {
            "  # several nodes: configure each one first, as in migrate.md\n  systemctl enable --now taffrail"
        }
        false => &format!("  {server}"),
    };
    if is_below("/var/snap/microk8s") {
        let snap = "/var/snap/microk8s/current";
        format!(
            "{serve}\n  touch {snap}/var/lock/no-k8s-dqlite\n  \
             sed -i 's|^--etcd-servers=.*|--etcd-servers=http://127.0.0.1:2379|' {snap}/args/kube-apiserver\n  \
             snap start microk8s.daemon-kubelite"
        )
    } else if is_below("/var/snap/k8s") {
        let socket = "/var/snap/k8s/common/var/lib/k8s-dqlite/k8s-dqlite.sock";
        // After a reboot, k8s-dqlite would otherwise take the socket back and serve the old data.
        format!(
            "  # create taffrail-k8s.service as in migrate-canonical-kubernetes.md; on a single node with\n  \
             # ExecStart={server} --listen-client-urls unix://{socket}\n  \
             snap stop --disable k8s.k8s-dqlite\n  systemctl enable --now taffrail-k8s\n  snap start k8s.kube-apiserver"
        )
    } else if is_below("/var/lib/rancher/k3s") {
        // k3s ignores the endpoint as long as it finds the data of its own etcd.
        let etcd = "/var/lib/rancher/k3s/server/db/etcd";
        let move_etcd = if source.ends_with("state.db") {
            String::new()
        } else {
            format!("  # remove cluster-init there, and keep the token\n  mv {etcd} {etcd}.imported\n")
        };
        format!(
            "{serve}\n  # add to /etc/rancher/k3s/config.yaml: datastore-endpoint: http://127.0.0.1:2379\n\
             {move_etcd}  systemctl start k3s"
        )
    } else if is_below("/var/lib/etcd") && Path::new(KUBEADM_PKI).is_dir() {
        // kube-apiserver keeps its flags, and other processes of the machine stay out.
        format!(
            "  {server} --listen-client-urls https://127.0.0.1:2379 --cert-file {KUBEADM_PKI}/server.crt \
             --key-file {KUBEADM_PKI}/server.key --client-cert-auth --trusted-ca-file {KUBEADM_PKI}/ca.crt\n  \
             # then start kube-apiserver, set up the service and edit kubeadm-config, as in kubeadm.md"
        )
    } else {
        format!("{serve}\n  kube-apiserver --etcd-servers=http://127.0.0.1:2379")
    }
}

#[cfg(feature = "dqlite")]
fn rejoin(data_dir: &Path) -> Result<()> {
    ensure!(belongs_to_member(data_dir)?, "{} is not the data directory of a member", data_dir.display());
    let replaced = crate::cluster::rejoin(data_dir)?;
    println!("member {replaced:x} will be replaced at the next start, and fetch all data from the others");
    println!("then delete its old log in {}", data_dir.join("replaced").display());
    Ok(())
}

#[cfg(not(feature = "dqlite"))]
fn rejoin(_: &Path) -> Result<()> {
    bail!(WITHOUT_DQLITE)
}

/// Prints the last entry of the Raft log: if several members have survived, an operator starts only the one with
/// the greatest.
#[cfg(feature = "dqlite")]
fn recover(data_dir: &Path) -> Result<()> {
    ensure!(belongs_to_member(data_dir)?, "{} is not the data directory of a member", data_dir.display());
    let recovered = crate::cluster::recover(data_dir)?;
    let (server, last) = (recovered.server, recovered.last_entry);
    println!("member {:x} at {} is now the only member of its cluster", server.id, server.address);
    println!("last entry of its Raft log: term {}, index {}", last.term, last.index);
    println!(
        "start it with the same flags as before; the other members can join with empty data directories"
    );
    Ok(())
}

#[cfg(not(feature = "dqlite"))]
fn recover(_: &Path) -> Result<()> {
    bail!(WITHOUT_DQLITE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_commands_are_those_of_the_guides() {
        let next = |source: &str| next_commands(Path::new(source), Path::new("/var/lib/taffrail"));
        let k3s = include_str!("../docs/migrate-k3s.md");
        let canonical = include_str!("../docs/migrate-canonical-kubernetes.md");
        let microk8s = include_str!("../docs/migrate-microk8s.md");
        for (source, guide, disables) in [
            ("/var/lib/rancher/k3s/server/db/etcd", k3s, "mv "),
            ("/var/snap/k8s/common/var/lib/k8s-dqlite", canonical, "--disable"),
            ("/var/snap/microk8s/current/var/kubernetes/backend", microk8s, "no-k8s-dqlite"),
        ] {
            let commands = next(source);
            assert!(commands.contains(disables) && commands.contains("systemctl enable"), "{commands}");
            assert_eq!(commands.contains("remove cluster-init"), guide.contains("remove `cluster-init`"));
            for command in commands.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
                assert!(guide.contains(command), "{command}");
            }
        }
        assert!(!next("/var/lib/rancher/k3s/server/db/state.db").contains("mv "));
    }
}
