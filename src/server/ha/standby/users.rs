//! Applies the records of users of an HA source, and compares the ACL users of both sides, because the users
//! in files have no records. The standby sends a digest, and the source only reports whether it matches. A
//! digest in the stream would let any replica guess passwords offline.

use crate::cluster::data_files::{USER_FIELD, read_aux_fields};
use crate::cluster::ha::standby::new_token;
use crate::cluster::private_record::PrivateRecord;
use crate::server::Server;
use aikv_clients::acl::DEFAULT_USER;
use aikv_clients::client::Client;
use aikv_config::ClusterVersion;
use aikv_db::resp::push_request;
use aikv_metrics::health::{Warning, WarningKind};
use aikv_sys::util::digest::hmac_sha256_hex;
use aikv_sys::util::quote::{join_delimited, split_args};
use std::fs::File;
use std::io::Seek;

const DIFFER: &str = "the ACL users of this standby differ from those of its source; compare ACL LIST, and \
    correct the files or the users here";

impl Server {
    /// Returns the aux fields that carry this cluster's records of users in the full copy for a standby.
    pub(in crate::server) fn user_fields_for_standby(&self) -> Vec<(&'static str, String)> {
        let records = self.acl.records().filter(|(name, _)| *name != DEFAULT_USER);
        records.map(|(name, record)| (USER_FIELD, join_delimited(&[name], record.as_bytes()))).collect()
    }

    /// Applies and logs the records of users in a full copy. Moves the offset of `file`.
    pub(super) fn apply_copied_users(&mut self, mut file: &File) -> Result<(), String> {
        file.rewind().map_err(|error| error.to_string())?;
        self.enter_unit();
        for field in read_aux_fields(&self.config, file).iter().filter(|field| field.name == USER_FIELD) {
            if let Some([name, rules]) = split_args(&field.value).as_deref() {
                self.apply_source_user(name, rules);
            }
        }
        self.leave_unit();
        Ok(())
    }

    /// Applies and logs a record of the source, like a command on the service port. A repetition after a lost
    /// link is harmless. The default user stays, because the operator and the peers log in with it.
    pub(super) fn apply_source_user(&mut self, name: &[u8], rules: &[u8]) {
        if name != DEFAULT_USER && self.cluster.version() >= ClusterVersion::V7 {
            self.with_users(|users| users.apply_replicated_user(name, rules));
            self.propagate_record(&PrivateRecord::AclUser { name, rules });
        }
    }

    fn users_digest(&self, check_id: u64) -> String {
        hmac_sha256_hex(&check_id.to_le_bytes(), self.acl.users_digest().sha256.as_bytes())
    }

    /// Sends this standby's digest to the source, if that is due. Redis and Valkey ignore it.
    pub(in crate::server) fn ask_source_about_users(&mut self) {
        let link = self.primary_link().filter(|link| link.is_up() && self.lifecycle.is_standby());
        let Some(index) = link.and_then(|link| self.clients.index_of(link.client?)) else { return };
        let (now, period_ms) = (self.time.now.mono(), u64::from(self.config.repl_ping_replica_period) * 1000);
        let check = &mut self.standby_link().users;
        if now < check.due {
            return;
        }
        check.due = now.plus_ms(period_ms);
        let id = *check.id.get_or_insert_with(|| new_token().get());
        let (digest, mut bytes) = (self.users_digest(id), Vec::new());
        let record = PrivateRecord::UsersDigest { id, digest: digest.as_bytes() };
        record.encode_as_ack(|args| push_request(&mut bytes, args.iter().copied()));
        self.clients.send(index, &bytes);
    }

    /// Replies to the digest of a standby in the stream, which must not advance during a pause or a load.
    pub(in crate::server) fn compare_standby_users(&mut self, client: &Client, id: u64, digest: &[u8]) {
        let lifecycle = &self.lifecycle;
        let is_primary = !lifecycle.is_replica() && !lifecycle.is_standby();
        let can_append = is_primary && lifecycle.current_pause().is_none() && !lifecycle.is_loading();
        let is_standby =
            self.replication.replicas.get(client.id).is_some_and(|it| it.is_standby() && it.is_online());
        if can_append && is_standby {
            let are_equal = self.users_digest(id).as_bytes() == digest;
            self.propagate_record(&PrivateRecord::UsersMatch { id, are_equal });
        }
    }

    /// Ignores the replies to other standbys, and to earlier leaders of this one.
    pub(super) fn record_users_match(&mut self, id: u64, are_equal: bool) {
        let check = &mut self.standby_link().users;
        if check.id == Some(id) {
            check.are_different = !are_equal;
        }
    }

    pub(super) fn users_warning(&self) -> Option<Warning> {
        let check = &self.cluster.primary_term()?.standby.users;
        check.are_different.then(|| WarningKind::StandbyUsersDiffer.warn(DIFFER.to_owned()))
    }
}
