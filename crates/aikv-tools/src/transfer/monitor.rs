//! The main thread of an import: starts the threads of the sources, prints the progress and the lag, watches
//! for failovers and resharding, and decides when an import with `--follow` may end.

use super::cutover::Cutover;
use super::keys::KeyWriter;
use super::options::{ImportOptions, Purpose};
use super::reconnect::{Fault, RETRY_LIMIT, elapsed_since};
use super::source::{Progress, ServerSource, Source, SourceReport};
use super::target::Target;
use crate::connection::Connection;
use crate::{ToolResult, progress};
use aikv_persistence::progress_bar::ProgressBar;
use aikv_sys::clock::{Clock, boot_time_us};
use aikv_sys::signals::{Signal, Signals};
use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

/// Interval between checks of the sources. The sources must be idle for at least this long before the import
/// ends.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of checks per progress line.
const POLLS_PER_LINE: u64 = 4;

/// A running source and a connection for checking it.
struct WatchedServer {
    server: Arc<ServerSource>,
    /// `None` after a failed check.
    connection: Option<Connection>,
    progress: Arc<Progress>,
    /// The source's replication offset at the last check.
    offset: u64,
    /// Since when the checks fail although the thread has a link, in microseconds since boot.
    failing_since_us: Option<u64>,
}

impl WatchedServer {
    fn poll(&mut self) -> Result<(), Fault> {
        let current = self.connection.take().filter(|open| *open.address() == self.server.address());
        let mut connection = current.map_or_else(|| self.server.connect(), Ok).map_err(Fault::Temporary)?;
        self.offset = self.server.poll(&mut connection)?.repl_offset();
        (self.connection, self.failing_since_us) = (Some(connection), None);
        Ok(())
    }

    /// Records a failed check. A thread that is resuming has its own limit, and the better error.
    fn can_wait_for_recovery(&mut self) -> bool {
        if self.progress.is_resuming() {
            self.failing_since_us = None;
        }
        elapsed_since(*self.failing_since_us.get_or_insert_with(boot_time_us)) < RETRY_LIMIT
    }

    fn is_interrupted(&self) -> bool {
        self.connection.is_none() || self.progress.is_resuming()
    }
}

enum Phase {
    Running,
    /// The question of `--cutover` waits until the operator has raised the `maxmemory` of the target.
    WaitingForRoom,
    /// The question of `--cutover` is open.
    Asking(Receiver<ToolResult<bool>>),
    /// The pause follows once the import has caught up again.
    Confirmed,
    /// The operator has asked the import to end, but clients may still write to the source.
    Draining,
    /// The source threads apply the rest of their replication streams and then exit.
    Finishing,
}

pub(super) struct Monitor<'a> {
    results: Receiver<ToolResult<SourceReport>>,
    progress: Vec<Arc<Progress>>,
    servers: Vec<WatchedServer>,
    /// `Some` with `--follow`. Without that option, no signal handler is installed, so a signal ends the
    /// process.
    signals: Option<&'a Signals>,
    purpose: Purpose,
    phase: Phase,
    clock: Clock,
    started_ns: u64,
    /// The number of applied client writes at the last check.
    client_writes: u64,
    /// Number of consecutive checks that found no new client write and no lag.
    idle_polls: u32,
}

impl<'a> Monitor<'a> {
    /// Starts one thread per source.
    pub(super) fn start(
        sources: &[Source],
        target: &Target,
        options: &ImportOptions,
        signals: Option<&'a Signals>,
    ) -> ToolResult<Self> {
        let (sender, results) = channel();
        let (mut all_progress, mut servers) = (Vec::new(), Vec::new());
        for source in sources {
            if options.purpose == Purpose::Import {
                progress(&format!("Importing {source}"));
            }
            let (progress, sender, target) =
                (Arc::<Progress>::default(), sender.clone(), target.duplicate()?);
            all_progress.push(Arc::clone(&progress));
            if let Source::Server(server) = source {
                servers.push(WatchedServer {
                    server: Arc::clone(server),
                    connection: Some(server.connect()?),
                    progress: Arc::clone(&progress),
                    offset: 0,
                    failing_since_us: None,
                });
            }
            let (keys, selection) =
                (KeyWriter::new(options.mode, options.purpose), options.selection.clone());
            let source = source.clone();
            crate::spawn(move || drop(sender.send(source.run(target, &progress, keys, &selection))))?;
        }
        let clock = Clock::real();
        Ok(Monitor {
            results,
            progress: all_progress,
            servers,
            signals,
            purpose: options.purpose,
            phase: Phase::Running,
            started_ns: clock.mono_ns(),
            clock,
            client_writes: 0,
            idle_polls: 0,
        })
    }

    /// Waits until all sources are imported, or until the first error.
    pub(super) fn run(mut self, mut cutover: Option<&mut Cutover>) -> ToolResult<Vec<SourceReport>> {
        let (mut reports, mut polls) = (Vec::new(), 0_u64);
        let mut bar = ProgressBar::default();
        while reports.len() < self.progress.len() {
            match self.results.recv_timeout(POLL_INTERVAL) {
                Ok(result) => reports.push(result?),
                Err(RecvTimeoutError::Disconnected) => return Err("An import thread has crashed".to_owned()),
                Err(RecvTimeoutError::Timeout) => {
                    let had_caught_up = self.has_caught_up();
                    self.poll_sources()?;
                    let has_caught_up = had_caught_up && !self.is_interrupted();
                    match &mut cutover {
                        Some(cutover) => self.advance_cutover(cutover, has_caught_up)?,
                        None => self.advance_phase()?,
                    }
                    polls += 1;
                    if let Some(total) = self.expected_keys()
                        && bar.is_shown()
                        && self.lag_bytes().is_none()
                    {
                        bar.draw(self.copied_keys(), total);
                    } else if polls.is_multiple_of(POLLS_PER_LINE)
                        && !matches!(self.phase, Phase::WaitingForRoom | Phase::Asking(_))
                    {
                        progress(&self.status());
                    }
                }
            }
        }
        // Check the sources once more. If a slot moved after the last check, its keys could be missing from
        // the target.
        self.poll_sources()?;
        if self.signals.is_none() && self.purpose == Purpose::Import {
            progress(&self.status());
        }
        Ok(reports)
    }

    fn poll_sources(&mut self) -> ToolResult<()> {
        // Measure the lag against the source offsets from the previous check. A source keeps propagating the
        // deletion of expired keys even without client writes, so the import might never reach the current
        // offsets.
        let has_caught_up = self.has_caught_up();
        let client_writes = self.progress.iter().map(|progress| progress.client_writes()).sum();
        let is_idle = has_caught_up && client_writes == self.client_writes;
        self.idle_polls = if is_idle { self.idle_polls.saturating_add(1) } else { 0 };
        self.client_writes = client_writes;
        let can_resume = self.signals.is_some() && !matches!(self.phase, Phase::Finishing);
        for watched in &mut self.servers {
            match watched.poll() {
                Err(Fault::Temporary(_)) if can_resume && watched.can_wait_for_recovery() => {
                    self.idle_polls = 0
                }
                result => result.map_err(Fault::into_message)?,
            }
        }
        Ok(())
    }

    fn is_interrupted(&self) -> bool {
        self.servers.iter().any(WatchedServer::is_interrupted)
    }

    fn has_caught_up(&self) -> bool {
        self.lag_bytes() == Some(0) && !self.is_interrupted()
    }

    /// Returns how many bytes of the streams are not applied yet, or `None` while a snapshot is being copied.
    fn lag_bytes(&self) -> Option<u64> {
        let lag =
            |watched: &WatchedServer| Some(watched.offset.saturating_sub(watched.progress.applied_offset()?));
        self.servers.iter().map(lag).sum::<Option<u64>>().filter(|_| self.signals.is_some())
    }

    fn advance_phase(&mut self) -> ToolResult<()> {
        /// One idle check is not enough, because it may have used source offsets that were read before the
        /// operator's signal.
        const IDLE_POLLS_NEEDED: u32 = 2;
        let signals = self.signals.map(Signals::take).unwrap_or_default();
        if signals.iter().any(|signal| matches!(signal, Signal::Interrupt | Signal::Terminate)) {
            if !matches!(self.phase, Phase::Running) || self.lag_bytes().is_none() {
                return Err("Aborted by a signal".to_owned());
            }
            progress("Ending as soon as the source receives no more writes. Press Ctrl-C again to abort.");
            self.phase = Phase::Draining;
            self.idle_polls = 0;
        }
        if matches!(self.phase, Phase::Draining) && self.idle_polls >= IDLE_POLLS_NEEDED {
            self.finish();
        }
        Ok(())
    }

    fn advance_cutover(&mut self, cutover: &mut Cutover, has_caught_up: bool) -> ToolResult<()> {
        if let Some(signals) = self.signals {
            cutover.check(signals)?;
        }
        match &self.phase {
            Phase::Running | Phase::WaitingForRoom if has_caught_up => {
                self.phase = self.ask_if_fitting(cutover)?
            }
            Phase::Asking(answer) => match answer.try_recv().ok().transpose()? {
                Some(true) => self.phase = Phase::Confirmed,
                Some(false) => {
                    progress("Not pausing yet. Answer yes when you are ready, or press Ctrl-C to give up.");
                    self.phase = Phase::Running;
                }
                None => {}
            },
            Phase::Confirmed if has_caught_up => {
                for progress in &self.progress {
                    progress.begin_cutover();
                }
                cutover.pause()?;
                self.finish();
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the next phase of a cutover that has caught up.
    fn ask_if_fitting(&self, cutover: &Cutover) -> ToolResult<Phase> {
        let Some(shortage) = cutover.find_shortage()? else { return Ok(Phase::Asking(cutover.ask()?)) };
        if !io::stdin().is_terminal() {
            return Err(shortage);
        }
        if matches!(self.phase, Phase::Running) {
            progress(&format!(
                "{shortage}.\nThe copy keeps following until you have done so with CONFIG SET."
            ));
        }
        Ok(Phase::WaitingForRoom)
    }

    fn finish(&mut self) {
        self.phase = Phase::Finishing;
        for progress in &self.progress {
            progress.request_finish();
        }
    }

    fn copied_keys(&self) -> u64 {
        self.progress.iter().map(|progress| progress.keys()).sum()
    }

    /// Returns `None` if a source is a file, whose own thread draws a bar.
    fn expected_keys(&self) -> Option<u64> {
        let total = self.servers.iter().map(|watched| watched.server.initial_keys()).sum();
        (self.servers.len() == self.progress.len()).then_some(total)
    }

    fn status(&self) -> String {
        if let Some(lag_bytes) = self.lag_bytes() {
            let state = match self.phase {
                _ if self.is_interrupted() => "Waiting for the source",
                Phase::Draining => "Waiting for writes to stop",
                _ => "Following",
            };
            return format!("{state}: lag {lag_bytes} bytes, {} writes applied", self.client_writes);
        }
        let keys = self.copied_keys();
        let elapsed_ms = ((self.clock.mono_ns() - self.started_ns) / 1_000_000).max(1);
        let of_total = self.expected_keys().map(|total| format!(" of about {total}")).unwrap_or_default();
        format!("Copying: {keys}{of_total} keys, {} keys/s", keys * 1000 / elapsed_ms)
    }
}
