//! The first start in a data directory that `etcdutl snapshot restore` has created.
//!
//! Scripts that restore an etcd use that command, and then start the server. The data are imported into the same directory. The
//! files of etcd stay there, unused.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use files::sync_directory;
use journal::RestoreOptions;
use journal::import::Options;

use crate::config::{DataDirectory, SINGLE_LOG};

/// The import while it is incomplete.
const INCOMPLETE: &str = "importing";

/// Imports the data, if there are any and no server has started with them.
///
/// # Errors
/// If the data are damaged, or another process uses them.
pub(crate) fn import_restored(data_dir: &Path) -> Result<()> {
    if DataDirectory::examine(data_dir)? != DataDirectory::Restored {
        return Ok(());
    }
    let options = Options { salvage: false, without_auth: false, parse_request: &|_| None };
    // It locks the files until the import is complete.
    let found = journal::import::find(&[data_dir.to_owned()], &options)?;
    // Another server may have imported them before.
    if DataDirectory::examine(data_dir)? != DataDirectory::Restored {
        return Ok(());
    }
    let incomplete = data_dir.join(INCOMPLETE);
    if incomplete.exists() {
        fs::remove_dir_all(&incomplete).context("cannot remove an incomplete import")?;
    }
    let content = journal::import_from(found.source.as_ref(), &incomplete, RestoreOptions::default())?;
    let [database, ..] = SINGLE_LOG;
    fs::rename(incomplete.join(database), data_dir.join(database))?;
    sync_directory(data_dir)?;
    fs::remove_dir_all(&incomplete)?;
    tracing::info!(
        keys = content.keys,
        revision = content.newest_revision.0,
        "imported the snapshot that etcdutl has restored to {}; its directory `member` is not used any more",
        data_dir.display()
    );
    Ok(())
}
