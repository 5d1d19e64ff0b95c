//! Enables and disables the AOF at run time, for `CONFIG SET appendonly` and around a full resync.

use crate::manager::AofState;
use crate::manager::error::OptionError;
use crate::manager::{PersistCtx, Persistence};
use aikv_sys::log;

impl Persistence {
    /// Applies a change of `appendonly`.
    ///
    /// # Errors
    /// Fails if the AOF cannot be started, or must stay enabled.
    pub fn apply_appendonly(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), OptionError> {
        match (ctx.config.writes_aof(), self.aof.state) {
            (true, AofState::Off) => self.start_aof(ctx),
            (true, AofState::On | AofState::WaitRewrite) => {
                self.make_temp_aof_permanent()?;
                self.store_own_rdb_files(ctx);
                self.record_aof_in_use(ctx);
                Ok(())
            }
            (false, _) if ctx.config.has_explicit_aidb() => Err(OptionError::AofRequired),
            (false, AofState::On | AofState::WaitRewrite) => {
                self.stop_aof(ctx);
                self.record_aof_turned_off();
                self.unlock_aof_if_unused(ctx);
                Ok(())
            }
            (false, AofState::Off) => {
                self.aof.start_failed = false;
                self.record_aof_turned_off();
                Ok(())
            }
        }
    }

    /// If the AOF is disabled and no rewrite is running, releases the AOF's lock so that another server can
    /// use the files.
    pub(super) fn unlock_aof_if_unused(&mut self, ctx: &PersistCtx<'_>) {
        if !ctx.config.appendonly && self.aof.state == AofState::Off && !self.aof.rewrite.is_running() {
            self.locks.unlock_aof();
        }
    }

    /// Enables the AOF by starting or scheduling the rewrite that creates its base (`startAppendOnly` in
    /// Redis).
    pub(crate) fn start_aof(&mut self, ctx: &mut PersistCtx<'_>) -> Result<(), OptionError> {
        let failed = |error: String| {
            log::error!("Failed to persist data: enabling the AOF: {error}");
            OptionError::AofStartFailed
        };
        if self.aof.rewrite.is_running() {
            log::warn!(
                "AOF was enabled but there is already an AOF rewriting in background. Stopping background \
                 AOF and starting a rewrite now."
            );
            self.kill_rewrite(ctx);
        }
        self.reenter_data_dir(ctx).map_err(|error| failed(error.to_string()))?;
        self.prepare_aof_dir(ctx).map_err(failed)?;
        self.aof.state = AofState::WaitRewrite;
        // Enabling the AOF bypasses the rewrite backoff.
        self.aof.rewrite.reset_backoff();
        if self.has_child() || ctx.in_execution_unit {
            log::warn!(
                "AOF was enabled during another background operation or a transaction. An AOF background was \
                 scheduled to start when possible."
            );
            self.aof.rewrite.schedule();
            return Ok(());
        }
        let failed_before = self.aof.start_failed;
        if self.start_rewrite(ctx).is_err() {
            self.aof.start_failed = failed_before;
            self.aof.state = AofState::Off;
            self.aof.rewrite.unschedule();
            return Err(OptionError::AofStartFailed);
        }
        Ok(())
    }

    /// Prepares for the dataset to be replaced by a full resync: disables the AOF and kills any child that is
    /// writing the old dataset.
    pub fn stop_for_full_resync(&mut self, ctx: &mut PersistCtx<'_>) {
        if self.aof.state != AofState::Off {
            self.stop_aof(ctx);
        }
        self.aof.start_failed = false;
        if self.has_child() {
            log::info!("Killing the fork child because the dataset is about to be replaced");
            self.kill_child_now();
        }
        self.rdb.mark_reloading();
    }

    /// Re-enables the AOF after a full resync if `appendonly` is set (`restartAOFAfterSYNC` in Redis).
    /// Returns false on failure, after which the cron retries.
    pub fn restart_aof_after_resync(&mut self, ctx: &mut PersistCtx<'_>) -> bool {
        if !ctx.config.writes_aof() || self.aof.state != AofState::Off {
            return true;
        }
        let started = self.start_aof(ctx).is_ok();
        self.aof.start_failed |= !started;
        started
    }

    /// Flushes, fsyncs and closes the AOF (`stopAppendOnly` in Redis). The files remain on disk.
    pub(crate) fn stop_aof(&mut self, ctx: &mut PersistCtx<'_>) {
        self.fail_backup(ctx, "appendonly is stopped".to_owned());
        self.kill_rewrite(ctx);
        self.drop_temporary_incr(ctx);
        self.flush_aof_blocking(ctx);
        self.detach_aof_sink(ctx);
        self.record_aof_closed(ctx);
        let aof = &mut self.aof;
        aof.state = AofState::Off;
        aof.failure = None;
        aof.start_failed = false;
        aof.has_unlogged_writes = false;
        aof.rewrite.on_aof_disabled();
        self.update_durability(ctx);
    }
}
