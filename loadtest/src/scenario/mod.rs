//! The scenarios: kinds of load, and the data from which they start.

mod background;
mod dataset;
mod kubernetes;
mod lease;
mod name;
mod read;
mod setup;
mod watch;
mod write;

use std::cell::LazyCell;
use std::sync::Arc;

use anyhow::{Context, Result};

use crate::client::{Connection, runtime};
use crate::load::{self, Plan, RunReport};
use dataset::{Dataset, empty, write_all};
use kubernetes::{ApiserverClient, MixedClient};
use lease::{Granter, Keeper, Revoker};
use name::validate;
use read::{Getter, Pager, RangeReader, get_requests};
use watch::{BesideLists, IdleWatcher, WatchedWriter, Watchers};
use write::{Creator, Deleter, Putter, Updater};

pub(crate) use background::{PUT_BEFORE, PUT_DURING};
pub(crate) use name::ScenarioName;
pub(crate) use setup::{fill_and_list, fill_with_stalled_watchers};

/// Prepares the server and runs the scenario with this name.
pub(crate) fn run(name: ScenarioName, plan: &Plan) -> Result<RunReport> {
    validate(name, &plan.load)?;
    let mut data = Dataset::new(&plan.load);
    runtime()?.block_on(async {
        let connection = plan.dialer.open(&plan.endpoints[0]).await?;
        prepare(name, &mut data, &connection).await.context("preparing the server failed")
    })?;
    let data = &Arc::new(data);
    // For scenarios with reads of single keys.
    let gets = &LazyCell::new(|| get_requests(data, name == ScenarioName::GetSerializable));
    let watchers = &Watchers::default();
    let (summary, usage) = match name {
        ScenarioName::Put => load::run(plan, async |client, on| Putter::new(data, client, &on[0])),
        ScenarioName::Get | ScenarioName::GetSerializable => {
            load::run(plan, async |client, on| Getter::new(data, gets, client, &on[0]))
        }
        ScenarioName::Page => load::run(plan, async |_, on| Pager::new(data, &on[0])),
        ScenarioName::List
        | ScenarioName::ListKeysOnly
        | ScenarioName::ListHistoric
        | ScenarioName::RangeStream
        | ScenarioName::Count => load::run(plan, async |_, on| RangeReader::new(data, name, &on[0])),
        ScenarioName::TxnCreate => load::run(plan, async |client, on| Creator::new(data, client, &on[0])),
        ScenarioName::TxnUpdate => load::run(plan, async |client, on| Updater::new(data, client, &on[0])),
        ScenarioName::TxnDelete => load::run(plan, async |client, on| Deleter::new(data, client, &on[0])),
        ScenarioName::Watch => load::run(plan, async |client, on| WatchedWriter::new(data, client, on).await),
        ScenarioName::WatchBesideLists => {
            load::run(plan, async |client, on| BesideLists::new(data, client, on).await)
        }
        ScenarioName::WatchIdle => {
            load::run(plan, async |client, on| IdleWatcher::new(data, client, on).await)
        }
        ScenarioName::LeaseGrant => load::run(plan, async |_, on| Granter::new(&on[0], lease::LONG_TTL)),
        ScenarioName::LeaseKeepalive => load::run(plan, async |_, on| Keeper::new(&on[0]).await),
        ScenarioName::LeaseRevoke => load::run(plan, async |client, on| Revoker::new(data, client, &on[0])),
        ScenarioName::LeaseExpiry | ScenarioName::Compaction | ScenarioName::Snapshot => {
            background::run(name, plan, data)
        }
        ScenarioName::Kubernetes => {
            load::run(plan, async |client, on| ApiserverClient::new(data, gets, watchers, client, on).await)
        }
        ScenarioName::Mixed => {
            load::run(plan, async |client, on| MixedClient::new(data, gets, watchers, client, on).await)
        }
    }?;
    Ok(RunReport::new(name.label(), &plan.load, summary, usage))
}

/// Creates the data from which the load starts.
async fn prepare(name: ScenarioName, data: &mut Dataset, connection: &Connection) -> Result<()> {
    match name {
        ScenarioName::Watch | ScenarioName::WatchIdle => empty(connection, &data.all_keys()).await,
        ScenarioName::LeaseGrant | ScenarioName::LeaseKeepalive => Ok(()),
        ScenarioName::LeaseRevoke => {
            data.leases = lease::grant_all(connection, data.load.keys, lease::LONG_TTL).await?;
            Ok(())
        }
        ScenarioName::LeaseExpiry => {
            // Even with --filled: objects of an earlier run would expire during this one.
            empty(connection, &data.all_keys()).await?;
            data.fill(connection).await?;
            background::put_leased_keys(data, connection).await
        }
        ScenarioName::ListHistoric => {
            data.fill(connection).await?;
            // Makes the revisions in `data` old ones.
            write_all(connection, &data.names, &data.value).await.map(drop)
        }
        _ => data.fill(connection).await,
    }
}
