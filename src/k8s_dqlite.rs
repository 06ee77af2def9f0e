//! `taffrail k8s-dqlite`: a server in the place of k8s-dqlite, with its flags (`config/k8s_dqlite.rs`) and its storage directory.
//!
//! The data are in the subdirectory `taffrail`. The first start imports those of k8s-dqlite, which stay as they are, so that the old
//! server can be started again. If it was, there are two histories, and an operator has to choose one.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use dqlite::store::RaftFiles;
use files::{atomic_write, sync_directory};
use journal::RestoreOptions;
use journal::import::Options;
use yaml_rust2::YamlLoader;

use crate::config::DataDirectory;

/// Remembers the last entry in the Raft log of k8s-dqlite that was imported.
const IMPORTED: &str = "taffrail.imported";
/// The data directory while it is created.
const INCOMPLETE: &str = "taffrail.incomplete";

/// Imports the data in a storage directory, if there are any and the data directory below it is new.
///
/// # Errors
/// The data of k8s-dqlite may be older than those of its other members, or newer than the import.
pub(crate) fn import_storage(storage: &Path, data_dir: &Path) -> Result<()> {
    let shown = storage.display();
    // MicroK8s and k8sd write this file for a new member, with the addresses of the others.
    let init = match fs::read_to_string(storage.join("init.yaml")) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("cannot read {shown}/init.yaml"))?,
    };
    let init = YamlLoader::load_from_str(&init).with_context(|| format!("{shown}/init.yaml is invalid"))?;
    let others = init.first().and_then(|init| init["Cluster"].as_vec());
    ensure!(
        others.is_none_or(Vec::is_empty),
        "{shown}/init.yaml asks to join a cluster of k8s-dqlite, which Taffrail cannot do"
    );
    if matches!(DataDirectory::examine(storage), Ok(DataDirectory::New)) {
        return Ok(());
    }
    let last = RaftFiles::last_entry(storage).with_context(|| format!("cannot read {shown}"))?;
    let last = format!("term: {}\nindex: {}\n", last.term, last.index);
    let imported = storage.join(IMPORTED);
    if DataDirectory::examine(data_dir)? != DataDirectory::New {
        let known = fs::read_to_string(&imported).unwrap_or_default();
        ensure!(
            known == last || known.is_empty(),
            "k8s-dqlite has written to {shown} since its data were imported: delete {} to import them again, or {} to keep the \
             data of Taffrail",
            data_dir.display(),
            imported.display()
        );
        if known.is_empty() {
            atomic_write(&imported, &last)?;
        }
        return Ok(());
    }
    let options = Options { salvage: false, without_auth: false, parse_request: &|_| None };
    let found = journal::import::find(&[storage.to_owned()], &options)?;
    if let [warning, ..] = &found.warnings[..] {
        bail!("{warning}. Use taffrail import with all directories and --data-dir {}", data_dir.display());
    }
    let incomplete = storage.join(INCOMPLETE);
    if incomplete.exists() {
        fs::remove_dir_all(&incomplete).context("cannot remove an incomplete import")?;
    }
    let content = journal::import_from(found.source.as_ref(), &incomplete, RestoreOptions::default())?;
    atomic_write(&imported, &last)?;
    fs::rename(&incomplete, data_dir)?;
    sync_directory(storage)?;
    tracing::info!(
        keys = content.keys,
        revision = content.newest_revision.0,
        "imported the data of k8s-dqlite from {shown}, which are unchanged"
    );
    Ok(())
}
