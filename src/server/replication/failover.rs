//! Implements `FAILOVER`, a coordinated role swap between this primary and one of its replicas. Writes are
//! paused throughout, so no write is lost unless `FORCE` promotes a lagging replica.

use crate::lifecycle::{Pause, PauseReason};
use crate::server::Server;
use aikv_config::PrimaryAddress;
use aikv_db::command::error::{self, CmdError};
use aikv_persistence::replication::failover::{IN_PROGRESS, NO_REPLICAS, ReplicaAddress, UNKNOWN_TARGET};
use aikv_persistence::replication::replicas::Replica;
use aikv_persistence::replication::{AckRequest, Failover};
use aikv_sys::clock::MonoMs;
use aikv_sys::log;

impl Server {
    /// Starts a failover to `target`, or to the first replica that catches up. A `timeout_ms` of 0 waits
    /// indefinitely.
    pub(crate) fn start_failover(
        &mut self,
        target: Option<ReplicaAddress>,
        timeout_ms: u64,
        force: bool,
    ) -> Result<(), CmdError> {
        const IS_REPLICA: CmdError = CmdError::new("ERR FAILOVER is not valid when server is a replica.");
        const FORCE: CmdError =
            CmdError::new("ERR FAILOVER with force option requires both a timeout and target HOST and IP.");
        const NOT_ONLINE: CmdError = CmdError::new("ERR FAILOVER target replica is not online.");
        let replicas = &self.replication.replicas;
        let rejection = match &target {
            _ if self.replication.failover.is_some() => Some(IN_PROGRESS),
            _ if self.lifecycle.is_replica() => Some(IS_REPLICA),
            _ if replicas.listed().next().is_none() => Some(NO_REPLICAS),
            None if force => Some(FORCE),
            Some(_) if force && timeout_ms == 0 => Some(FORCE),
            Some((host, port)) => match replicas.find_by_address(host, *port) {
                None => Some(UNKNOWN_TARGET),
                Some((_, replica)) => (!replica.is_online()).then_some(NOT_ONLINE),
            },
            None => None,
        };
        if let Some(rejection) = rejection {
            return Err(rejection);
        }
        log::info!("FAILOVER requested to {}.", target_name(target.as_ref()));
        let deadline = (timeout_ms > 0).then(|| self.time.now.mono().plus_ms(timeout_ms));
        self.replication.failover = Some(Failover { target, deadline, force, promoting: false });
        self.replication.request_acks(AckRequest::Offset);
        self.begin_pause(PauseReason::Failover, Pause { all: false, until: MonoMs::MAX });
        Ok(())
    }

    /// Implements `FAILOVER ABORT`.
    pub(crate) fn abort_failover(&mut self) -> Result<(), CmdError> {
        let failover = self.replication.failover.as_ref();
        if failover.ok_or(CmdError::new("ERR No failover in progress."))?.promoting {
            self.store_role(None)?;
        }
        self.cancel_failover("Failover manually aborted");
        Ok(())
    }

    pub(super) fn cancel_failover(&mut self, reason: &str) {
        let Some(failover) = self.replication.failover.take() else { return };
        log::info!("FAILOVER to {} aborted: {reason}", target_name(failover.target.as_ref()));
        // A server that cannot store its return stays a replica, as it would after a restart.
        if failover.promoting && self.store_role(None).is_ok() {
            self.promote_to_primary();
        }
        self.end_pause(PauseReason::Failover);
    }

    /// Starts the promotion once the target has caught up, and handles the timeout (`updateFailoverStatus` in
    /// Redis).
    pub(in crate::server) fn failover_cron(&mut self) {
        let Some(failover) = self.replication.failover.as_ref().filter(|failover| !failover.promoting) else {
            return;
        };
        let end = self.repl_stream.end_offset();
        let is_ready = |replica: &Replica| {
            let is_target =
                failover.target.as_ref().is_none_or(|(host, port)| replica.has_address(host, *port));
            is_target && replica.is_online() && replica.acked_offset(&self.repl_stream) == end
        };
        let ready = self.replication.replicas.listed().find(|(_, replica)| is_ready(replica));
        let ready = ready.map(|(_, replica)| (replica.host().to_owned(), replica.port));
        let timed_out = failover.deadline.is_some_and(|at| self.time.now.mono() >= at);
        let target = match (ready, timed_out) {
            (Some(target), _) => {
                log::info!("Failover target {} is synced, failing over.", target_name(Some(&target)));
                target
            }
            (None, true) if failover.force => {
                let target = failover.target.clone().expect("FORCE requires a target");
                log::info!("FAILOVER to {} time out exceeded, failing over.", target_name(Some(&target)));
                target
            }
            (None, true) => return self.cancel_failover("Replica never caught up before timeout"),
            (None, false) => return self.replication.request_acks(AckRequest::Offset),
        };
        // This server steps down on disk first, so that no crash leaves two primaries.
        let primary = PrimaryAddress { host: target.0.clone(), port: target.1 };
        if self.store_role(Some(&primary)).is_err() {
            return self.cancel_failover("The new role cannot be stored");
        }
        let failover = self.replication.failover.as_mut().expect("a failover is in progress");
        failover.target = Some(target);
        failover.promoting = true;
        self.set_primary(primary);
    }

    /// Completes or aborts the failover after the handshake with the target has ended.
    pub(super) fn on_failover_psync_result(&mut self, accepted: bool) {
        if self.replication.failover.as_ref().is_none_or(|failover| !failover.promoting) {
            return;
        }
        if accepted {
            self.replication.failover = None;
            self.end_pause(PauseReason::Failover);
        } else {
            self.cancel_failover("Failover target rejected psync request");
        }
    }

    /// Handles `PSYNC ... FAILOVER`, with which the primary promotes this replica.
    pub(crate) fn accept_failover_request(&mut self, id: &[u8]) -> Result<(), CmdError> {
        log::info!("Failover request received for replid {}.", String::from_utf8_lossy(id));
        if !self.lifecycle.is_replica() {
            return Err(CmdError::new("ERR PSYNC FAILOVER can't be sent to a master."));
        }
        if !self.repl_stream.repl_ids().replid.as_bytes().eq_ignore_ascii_case(id) {
            return Err(CmdError::new("ERR PSYNC FAILOVER replid must match my replid."));
        }
        self.store_role(None)?;
        self.promote_to_primary();
        log::info!("MASTER MODE enabled (failover request)");
        Ok(())
    }
}

fn target_name(target: Option<&ReplicaAddress>) -> String {
    target.map_or_else(|| "any replica".to_owned(), |(host, port)| format!("{host}:{port}"))
}

/// Parses the `TIMEOUT` argument in milliseconds.
pub(crate) fn parse_timeout(text: &[u8]) -> Result<u64, CmdError> {
    let ms = aikv_sys::util::num::parse_i64(text).ok_or(error::NOT_INTEGER)?;
    match u64::try_from(ms) {
        Ok(ms @ 1..) => Ok(ms),
        _ => Err(CmdError::new("ERR FAILOVER timeout must be greater than 0")),
    }
}
