//! The new leader's side of a handover: continues the sessions, and pauses until the awaited ones are there.

use super::{MovedSession, PendingBytes, Sessions, service_clients};
use crate::cluster::ha::session_move::{Announcement, CloseReason, HandoverId, MovedScripts, SessionPause};
use crate::lifecycle::{Pause, PauseReason};
use crate::server::Server;
use aikv_clients::client::Client;
use aikv_clients::client::session::{FirstRequest, ResumeCtx, ResumeError};
use aikv_clients::tracking::Redirect;
use aikv_db::client_id::{ClientId, ClientIndex};
use aikv_db::resp::Args;
use aikv_sys::clock::MonoMs;
use std::collections::BTreeSet;

impl Server {
    /// Takes the pause once all relays have reported, or at its deadline, because a follower may have failed.
    pub(in crate::server) fn take_due_session_pause(&mut self) -> Option<SessionPause> {
        let (node, primary, now) = (self.cluster.node()?, self.cluster.primary_term()?, self.time.now.mono());
        let pause = primary.session_pause.as_ref()?;
        let is_due = pause.is_complete(&self.cluster.service().moves, primary.term())
            || pause.is_overdue(now, node.raft_status.timing())
            || self.lifecycle.is_shutdown_half_over(now);
        self.cluster.expect_primary_term().session_pause.take_if(|_| is_due)
    }

    /// Lets commands run again, after invalidating what the tracking clients have read from the old leader.
    pub(in crate::server) fn end_session_pause(&mut self, pause: &SessionPause) {
        for id in self.with_sessions(|sessions| sessions.close_broken_redirects(&pause.redirects)) {
            self.notifier().invalidate_moved_cache(id);
        }
        self.end_pause(PauseReason::MovingSessions);
    }
}

impl Sessions<'_> {
    /// Caches the scripts of a leader that hands over. They stay evictable.
    pub(crate) fn cache_moved_scripts(&mut self, scripts: &MovedScripts<'_>) {
        let cache = &mut self.scripting.scripts.cache;
        for body in &scripts.bodies {
            // The compilation fails if this node has a lower `lua-memory-limit`.
            let Ok(id) = cache.find_or_add(body, &mut self.stats.counters.evicted_scripts) else { return };
            cache.touch(id);
        }
        self.cluster.service_mut().moves.record_scripts_of(scripts.id);
    }

    /// Pauses all commands until the announced sessions have arrived, which must not miss a push.
    pub(in crate::server) fn begin_session_pause(&mut self, announcement: Announcement) {
        self.cluster.expect_primary_term().session_pause = Some(SessionPause {
            announcement,
            started_at: self.now,
            progress_at: self.now,
            next_transfer: None,
            redirects: Vec::new(),
        });
        let pause = Pause { all: true, until: MonoMs::MAX };
        self.effects.begin_pause(self.lifecycle, PauseReason::MovingSessions, pause);
        // Any later entry makes the other nodes forget the announcement.
        self.cluster.expect_node().append_lease_probe(self.repl_stream);
    }

    /// Continues a session in the new client at `index`. Returns `None` if the client was closed instead.
    pub(crate) fn resume(
        &mut self,
        index: ClientIndex,
        session: &str,
        pending: &PendingBytes,
    ) -> Option<FirstRequest> {
        let mut client = self.clients.check_out(index)?;
        let result = self.restore_session(&mut client, session);
        if result.is_ok() {
            client.reply.raw(&pending.output);
            client.query_buf.feed(&pending.input);
        }
        if matches!(result, Ok(FirstRequest::New)) {
            // The client may have sent these requests and disconnected. They must still run.
            client.delay_requests();
        }
        self.clients.check_in(client);
        self.clients.check_query_buffer(index, usize::MAX);
        self.effects.refresh_derived_state();
        match result {
            Ok(_) => self.cluster.service_mut().moves.resumed += 1,
            Err(reason) => self.close_service_client(index, reason),
        }
        result.ok().filter(|_| self.clients.get(index).is_some_and(|client| client.close.is_none()))
    }

    /// Extends the pause for a session that has arrived. Returns false if the session has missed its pause.
    fn record_arrival(&mut self, awaited_in: Option<HandoverId>) -> bool {
        let Some(pause) = self.cluster.session_pause_mut() else { return awaited_in.is_none() };
        pause.progress_at = self.now;
        awaited_in.is_none_or(|id| id == pause.announcement.id)
    }

    fn restore_session(&mut self, client: &mut Client, text: &str) -> Result<FirstRequest, CloseReason> {
        let session: MovedSession = serde_json::from_str(text).map_err(|_| CloseReason::State)?;
        if !self.record_arrival(session.awaited_in) {
            return Err(CloseReason::Late);
        }
        if !self.has_scripts(session.scripts_of) {
            return Err(CloseReason::State);
        }
        let (table, scripting) = (self.table, &*self.scripting);
        let resolve = |args: &Args<'_>| {
            let command = table.resolve(args).filter(|command| command.is_runnable(args))?;
            Some(if args.len() > 1 { scripting.script_variant(command, args) } else { command })
        };
        let mut ctx = ResumeCtx {
            clients: self.clients,
            blocked: self.blocked,
            pubsub: self.pubsub,
            tracking: self.tracking,
            acl: self.acl,
            resolve: &resolve,
            databases: self.databases,
            now: self.now,
        };
        let first = session.record.resume(client, &mut ctx).map_err(|error| match error {
            ResumeError::User => CloseReason::User,
            ResumeError::State => CloseReason::State,
        })?;
        if client.flags.is_import_source && !self.config.import_mode {
            return Err(CloseReason::State);
        }
        if let Some(pause) = self.cluster.session_pause_mut() {
            let redirect = |id| Redirect { target: client.id, tracker: ClientId::new(id) };
            pause.redirects.extend(session.trackers.into_iter().map(redirect));
        }
        client.write_offset = client.write_offset.min(self.repl_stream.end_offset());
        Ok(first)
    }

    /// Closes each end of a REDIRECT whose other end has not arrived. `awaited` comes from the targets that
    /// have arrived. Returns the tracking clients of the service port that remain.
    fn close_broken_redirects(&mut self, awaited: &[Redirect]) -> Vec<ClientId> {
        let is_service = |at: &ClientIndex| self.clients.get(*at).is_some_and(|it| it.conn.is_service());
        let lone_end = |redirect: &Redirect| {
            self.open_index_of(redirect.tracker).xor(self.open_index_of(redirect.target)).filter(is_service)
        };
        let redirects = self.tracking.redirects();
        for index in BTreeSet::from_iter(awaited.iter().chain(&redirects).filter_map(lone_end)) {
            self.close_service_client(index, CloseReason::State);
        }
        service_clients(self.clients).filter(|it| it.flags.is_tracking).map(|client| client.id).collect()
    }
}
