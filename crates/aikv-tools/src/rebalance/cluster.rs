//! Starts and watches atomic slot migrations, across failovers and lost connections.

use crate::connection::{Access, Address, Connection, Value};
use crate::layout::{Info, Layout, Primary};
use crate::{ToolResult, progress};
use aikv_sys::clock::boot_time_us;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Errors are retried for this long, which is enough for a failover or a restart.
const RETRY_US: u64 = 30_000_000;
/// Interval of the messages during a long wait.
const REPORT_INTERVAL_US: u64 = 5_000_000;

/// The result of [`Cluster::migrate`].
#[derive(PartialEq, Eq)]
pub(super) enum MigrationEnd {
    Moved,
    Canceled,
}

pub(super) struct Cluster {
    access: Access,
    connections: BTreeMap<Address, Connection>,
    /// The layout that was fetched last.
    layout: Layout,
}

impl Cluster {
    pub(super) fn connect(address: &Address, access: Access) -> ToolResult<Cluster> {
        let mut connection = Connection::open(address, &access)?;
        let layout = Layout::fetch(&mut connection)?;
        if !layout.is_cluster || Info::fetch(&mut connection)?.field("cluster_mode") == "ha" {
            return Err(format!("{address} is not a node of a sharded cluster, so it has no slots to move"));
        }
        // Fail at once if the server lacks atomic migration, or the user lacks the permission.
        is_migrating(&mut connection)?;
        Ok(Cluster { access, connections: BTreeMap::from([(address.clone(), connection)]), layout })
    }

    pub(super) fn layout(&self) -> &Layout {
        &self.layout
    }

    fn connection(&mut self, address: &Address) -> ToolResult<&mut Connection> {
        Ok(match self.connections.entry(address.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Connection::open(address, &self.access)?),
        })
    }

    /// Repeats `step` until it returns a value. After each error, fetches the layout from another node.
    fn poll<T>(
        &mut self,
        subject: &str,
        mut step: impl FnMut(&mut Cluster) -> ToolResult<Option<T>>,
    ) -> ToolResult<T> {
        let (mut succeeded_us, mut reported_us, mut errors) = (boot_time_us(), boot_time_us(), 0);
        loop {
            let status = match step(self) {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => {
                    succeeded_us = boot_time_us();
                    format!("Waiting for {subject}")
                }
                Err(error) if errors > 0 && boot_time_us() > succeeded_us + RETRY_US => return Err(error),
                Err(error) => {
                    errors += 1;
                    self.connections.clear();
                    let other = self.layout.nodes.iter().cycle().nth(errors).map(|node| node.address.clone());
                    if let Some(Ok(layout)) =
                        other.map(|other| self.connection(&other).and_then(Layout::fetch))
                    {
                        self.layout = layout;
                    }
                    format!("{error}. Retrying")
                }
            };
            if boot_time_us() > reported_us + REPORT_INTERVAL_US {
                reported_us = boot_time_us();
                progress(&status);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until no migration runs, such as one of an interrupted run, and all primaries agree.
    pub(super) fn wait_until_stable(&mut self) -> ToolResult<()> {
        self.poll("earlier migrations to end", |cluster| {
            for primary in cluster.layout.primaries.clone() {
                let connection = cluster.connection(&primary.address)?;
                let (is_busy, layout) = (is_migrating(connection)?, Layout::fetch(connection)?);
                if is_busy || !layout.has_same_owners(&cluster.layout) {
                    cluster.layout = layout;
                    return Ok(None);
                }
            }
            Ok(Some(()))
        })
    }

    /// Returns true if a recent migration has emptied a shard that may have been the node's. Such a shard's
    /// nodes join the one that got its last slots, and can then be promoted, or migrate to any other shard.
    pub(super) fn may_come_from_drained_shard(&mut self, node_id: &str) -> ToolResult<bool> {
        let (mut drained, mut foreign) = (Vec::new(), Vec::new());
        for primary in self.layout.primaries.clone() {
            let reply = self.connection(&primary.address)?.call(&[b"CLUSTER", b"GETSLOTMIGRATIONS"])?;
            let Value::Array(migrations) = reply else { continue };
            for words in migrations.into_iter().map(Value::into_strings) {
                let field = |name: &[u8]| {
                    let pair = words.windows(2).find(|pair| pair[0] == name);
                    pair.map(|pair| String::from_utf8_lossy(&pair[1]).into_owned()).unwrap_or_default()
                };
                let source = field(b"source_node");
                // The target of a migration was not in the shard of its source.
                foreign.extend((field(b"target_node") == node_id).then(|| source.clone()));
                let has_left = self.layout.primary_of(&source).is_none_or(|it| it.id == primary.id);
                drained.extend((field(b"operation") == "IMPORT" && has_left).then_some(source));
            }
        }
        Ok(drained.iter().any(|source| !foreign.contains(source)))
    }

    pub(super) fn shard_id(&mut self, primary: &Primary) -> ToolResult<String> {
        self.connection(&primary.address)?.call(&[b"CLUSTER", b"MYSHARDID"]).map(Value::into_text)
    }

    /// Returns the lines of `ACL LIST`, or `None` if the primary refuses that command.
    pub(super) fn users(&mut self, primary: &Primary) -> ToolResult<Option<Vec<u8>>> {
        self.poll("the users", |cluster| {
            let address = cluster.layout.primary_of(&primary.id).unwrap_or(primary).address.clone();
            let reply = cluster.connection(&address)?.try_call(&[b"ACL", b"LIST"])?;
            let users = match reply.error() {
                None => Some(reply.into_strings().join(&b'\n')),
                Some(error) if error.starts_with("NOPERM ") || error.starts_with("ERR ") => None,
                Some(error) => return Err(format!("{address} rejected ACL: {error}")),
            };
            Ok(Some(users))
        })
    }

    /// Moves slots of one shard to the shard of the node `target_id`.
    pub(super) fn migrate(&mut self, slots: &[u16], target_id: &str) -> ToolResult<MigrationEnd> {
        let owner = |layout: &Layout| {
            let owner = layout.primaries.iter().find(|primary| primary.has_slot(slots[0]));
            owner.cloned().ok_or_else(|| format!("Slot {} has no primary", slots[0]))
        };
        let mut is_started = false;
        self.poll("the migration", |cluster| {
            let source = owner(&cluster.layout)?;
            // Ask one node in this order, so that the layout shows the result of a migration that has ended.
            let connection = cluster.connection(&source.address)?;
            let is_busy = is_migrating(connection)?;
            if !is_busy {
                cluster.layout = Layout::fetch(connection)?;
            }
            let target = cluster.layout.primary_of(target_id).cloned();
            let target = target.ok_or_else(|| format!("The shard of node {target_id} has no primary"))?;
            if slots.iter().all(|slot| target.has_slot(*slot)) {
                return Ok(Some(MigrationEnd::Moved));
            }
            // A migration would wait forever for a target that is down.
            cluster.connection(&target.address)?.call(&[b"PING"])?;
            if is_busy || owner(&cluster.layout)?.id != source.id {
                return Ok(None);
            }
            if is_started {
                return Ok(Some(MigrationEnd::Canceled));
            }
            start_migration(cluster.connection(&source.address)?, slots, &target.id)?;
            is_started = true;
            Ok(None)
        })
    }
}

fn start_migration(source: &mut Connection, slots: &[u16], target_id: &str) -> ToolResult<()> {
    let ranges = slots.chunk_by(|a, b| a + 1 == *b);
    let bounds: Vec<String> =
        ranges.flat_map(|range| [range[0], range[range.len() - 1]]).map(|slot| slot.to_string()).collect();
    let mut args: Vec<&[u8]> = vec![b"CLUSTER", b"MIGRATESLOTS", b"SLOTSRANGE"];
    args.extend(bounds.iter().map(String::as_bytes).chain([b"NODE", target_id.as_bytes()]));
    source.call(&args).map(drop)
}

/// Returns true if the node's shard is the source or the target of a migration.
fn is_migrating(connection: &mut Connection) -> ToolResult<bool> {
    let words = connection.call(&[b"CLUSTER", b"GETSLOTMIGRATIONS"]).map(Value::into_strings)?;
    Ok(words.windows(2).any(|pair| pair[0] == b"state" && pair[1] == b"replicating"))
}
