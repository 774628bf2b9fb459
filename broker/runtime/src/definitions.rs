//! Opens and exports the node's definitions, and creates the default ones on the first start.

use std::sync::Arc;

use anyhow::bail;
use warren_broker_core::auth::password;
use warren_broker_core::definitions::{
    HashingAlgorithm, PermissionKey, PermissionRow, RowStore, UserKey, UserRow, VhostKey, VhostRow,
};
use warren_broker_core::interchange::{
    self, ExportOptions, Exported, NoSuchVhost, Scope, SessionExpiries,
};
use warren_broker_core::shard::{Shard, ShardOptions};
use warren_broker_core::topology::Topology;
use warren_cluster_core::age::Age;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::rows::{Committed, Precondition, Transaction, Write};

use crate::audit::{Event, Principal, on_behalf_of};
use crate::broker::{Broker, random, random_salt};
use warren_config::Config;
use warren_config::rabbitmq::RABBITMQ_VERSION;

/// Tests set this variable for all nodes of a new cluster, so that its counters begin at high
/// values.
const AGED_VARIABLE: &str = "TEST_WARREN_AGED";

/// The first user of a new node if the configuration names none. It can log in only from loopback.
const GUEST: &str = "guest";

/// The batches in flight to one shard may use a quarter of the memory.
const IN_FLIGHT_PARTS: u64 = 4;

/// Opens the data directory and recovers its contents, including the topology.
pub fn open(broker: &Arc<Broker>) -> anyhow::Result<()> {
    let config = broker.config();
    // Thousands of publishers may each have a batch in flight to a paused shard. They should wait
    // rather than fail, and the memory alarm blocks them long before this limit is reached.
    let pending_bytes_limit =
        broker.memory_share(IN_FLIGHT_PARTS, warren_cluster::PENDING_BYTES_LIMIT);
    let age = match std::env::var_os(AGED_VARIABLE) {
        Some(_) => Age::TEN_YEARS,
        None => Age::default(),
    };
    let options = warren_cluster::Options {
        age,
        pending_bytes_limit,
        shards: config.shards,
        segment_bytes: config.storage.segment_bytes,
        recent_bytes: config.storage.recent_bytes,
        transfer_bytes_per_second: config.recovery.transfer_rate.max(1),
        confirms_before_sync: !config.storage.log_sync,
        ..warren_cluster::Options::new(config.data_dir.clone(), config.node_name.clone())
    };
    let machine = |shard: ShardId| Shard::new(ShardOptions::aged(shard, age));
    let sink = Arc::clone(broker);
    let lane = warren_cluster::start(&options, machine, sink)?;
    let audit = broker.audit();
    audit.open(lane.node(), &config.node_name, random())?;
    let started = Event::new("node", "start").name(lane.node());
    audit.record_by(
        Principal::SYSTEM,
        started.with("version", env!("CARGO_PKG_VERSION")),
    );
    broker.set_lane(lane);
    Ok(())
}

/// Creates the default user and vhost on the first node of a cluster that has neither. This must
/// run before any API is served, because a user that was added first would prevent the defaults.
pub async fn first_definitions(broker: &Broker) -> anyhow::Result<()> {
    let lane = broker.lane();
    let status = lane.shard_status(ShardId::DEFINITIONS);
    let is_alone = status.is_some_and(|it| it.members.nodes().eq([lane.node()]));
    if !lane.is_first() || !is_alone {
        return Ok(());
    }
    let topology = broker.topology().clone();
    if topology.vhosts().next().is_some() || topology.users().next().is_some() {
        return Ok(());
    }
    let transaction = first_transaction(broker.config())?;
    let committed = async { broker.commit(RowStore::Replicated, transaction).await };
    match on_behalf_of(Principal::CONFIGURATION, committed).await {
        Some(Committed::Yes { .. }) => Ok(()),
        Some(Committed::Conflict { row, .. }) => {
            bail!("cannot create the initial definitions: {row:?} already exists")
        }
        None => bail!("cannot store the initial definitions"),
    }
}

/// The name and the password of a new cluster's first user.
pub fn first_user(config: &Config) -> anyhow::Result<(&str, &str)> {
    let (user, password) = match (&config.default_user, &config.default_pass) {
        (None, None) => (GUEST, GUEST),
        (Some(user), Some(password)) => (user.as_str(), password.as_str()),
        (Some(_), None) => {
            bail!("default_user is set and default_pass is not; set both or neither")
        }
        (None, Some(_)) => {
            bail!("default_pass is set and default_user is not; set both or neither")
        }
    };
    if password.is_empty() {
        bail!("default_pass is empty; set a password, because blank passwords cannot log in");
    }
    Ok((user, password))
}

/// Warns if `default_pass` is not the stored password, as after a new installation on old volumes.
pub fn check_default_pass(broker: &Broker) {
    let config = broker.config();
    let (Some(name), Some(configured)) = (config.default_user.clone(), config.default_pass.clone())
    else {
        return;
    };
    let Some(user) = broker.topology().user(&name).cloned() else {
        return tracing::warn!(
            "default_user does not exist, because the setting applies only to a new cluster; \
             create the user with `warren user add {name}`, or remove the setting"
        );
    };
    crate::background::spawn(move || {
        if password::check(&user.row, configured.as_bytes()).is_err() {
            tracing::warn!(
                "default_pass is not the stored password, because the setting applies only to a \
                 new cluster; run `warren user password {name}` on a node to change the stored \
                 password, or correct the setting"
            );
        }
    });
}

fn first_transaction(config: &Config) -> anyhow::Result<Transaction> {
    let (user, password) = first_user(config)?;
    let vhost = config.defaults.vhost.as_str();
    // `guest` has a public password and keeps RabbitMQ's hash, so that it still works in an export
    // to RabbitMQ.
    let algorithm = match config.default_user {
        Some(_) => config.password_hashing,
        None => HashingAlgorithm::default(),
    };
    let user_row = UserRow {
        password_hash: password::hash_new(algorithm, random_salt(), password.as_bytes()),
        algorithm,
        tags: config.defaults.user_tags.clone(),
        ..UserRow::default()
    };
    let [configure, write, read] = config.defaults.permissions.clone();
    let vhost_key = VhostKey { name: vhost }.encode();
    let writes = vec![
        Write::Put {
            row: vhost_key.clone(),
            value: VhostRow::default().encode(),
        },
        Write::Put {
            row: UserKey { name: user }.encode(),
            value: user_row.encode(),
        },
        Write::Put {
            row: PermissionKey { user, vhost }.encode(),
            value: PermissionRow {
                configure,
                write,
                read,
            }
            .encode(),
        },
    ];
    Ok(Transaction {
        preconditions: vec![Precondition::Absent(vhost_key)],
        writes,
    })
}

/// Writes a definitions file in chunks. This is slow, so call it on a background thread.
pub fn export(
    broker: &Broker,
    scope: Scope<'_>,
    internal_exchanges: bool,
    sessions: &SessionExpiries,
    emit: &mut dyn FnMut(&[u8]),
) -> Result<Exported, NoSuchVhost> {
    let topology = Arc::clone(&broker.topology());
    let cluster_name = broker.cluster_name();
    let options = export_options(scope, internal_exchanges, &cluster_name);
    interchange::export_with_sessions(&topology, &options, sessions, emit)
}

/// Like [`export`], for the definitions of an earlier moment, without the expiries of sessions.
pub(crate) fn export_topology(
    broker: &Broker,
    topology: &Topology,
    scope: Scope<'_>,
    internal_exchanges: bool,
    emit: &mut dyn FnMut(&[u8]),
) -> Result<Exported, NoSuchVhost> {
    let cluster_name = broker.cluster_name();
    let options = export_options(scope, internal_exchanges, &cluster_name);
    interchange::export(topology, &options, emit)
}

fn export_options<'a>(
    scope: Scope<'a>,
    internal_exchanges: bool,
    cluster_name: &'a str,
) -> ExportOptions<'a> {
    ExportOptions {
        scope,
        internal_exchanges,
        rabbitmq_version: RABBITMQ_VERSION,
        product_version: env!("CARGO_PKG_VERSION"),
        cluster_name,
    }
}
