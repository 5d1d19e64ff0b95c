//! Handles `CLUSTER INVITE`, the command that carries the handshake. The command needs no AUTH, because it
//! has its own challenge and response; see [`aikv_cluster::meet::auth`].

use super::MEET_TIMEOUT_MS;
use super::Meets;
use crate::cluster::address::{cluster_port, has_fixed_cluster_port, my_address};
use crate::cluster::{Cluster, ClusterCtx};
use aikv_clients::acl::User;
use aikv_clients::client::Client;
use aikv_cluster::meet::auth::{Credential, NO_COMMON_CREDENTIAL, Responder, WRONG_SECRET, challenge_reply};
use aikv_cluster::meet::{MeetError, MeetResponse};
use aikv_config::Config;
use aikv_sys::clock::MonoMs;
use aikv_sys::log;
use aikv_sys::util::digest::sha256_hex;
use std::sync::Arc;

/// The user name that `CLIENT LIST` shows for the connection of an authenticated initiator.
const INITIATOR_USER: &[u8] = b"(cluster-meet)";
/// Minimum interval between warnings about failed authentication.
const WARNING_INTERVAL_MS: u64 = 5_000;

/// Returns the secrets that let another server form a cluster with this one: `masterauth`, and `requirepass`
/// and `second-password` while they log in an administrator. For an administrator without a password, the
/// user name is the credential, because a client needs nothing else to log in. If `cluster-secret-file` is
/// set, its secret is the only credential.
///
/// The handshake is encrypted with the first credential that both servers have. User names come last in
/// the list, because they are not secret and so give no protection.
pub(crate) fn meet_credentials(ctx: &ClusterCtx<'_>) -> Vec<Credential> {
    if !ctx.config.cluster_secret.is_empty() {
        return vec![Credential::new(format!("file {}", ctx.config.cluster_secret.reveal()))];
    }
    // Any user with CONFIG SET permission counts as an administrator. Such a user could choose a
    // credential anyway, by setting `masterauth`.
    let command = ctx.table.original_subcommand("config", "set");
    let is_admin = |user: &&Arc<User>| user.enabled && command.is_some_and(|c| user.has_command(c.id));
    let admins = || ctx.acl.users().values().filter(is_admin);
    let logs_in =
        |password: &&[u8]| admins().any(|user| ctx.acl.authenticate(&user.name, password).is_some());
    let logins = [ctx.config.requirepass.as_bytes(), ctx.config.second_password.as_bytes()]
        .into_iter()
        .filter(logs_in);
    let passwords =
        std::iter::once(ctx.config.masterauth.as_bytes()).chain(logins).filter(|it| !it.is_empty());
    // Without the prefix, this would be the hash that ACL files and backups contain.
    let derived = passwords.map(|password| sha256_hex(&[b"cluster meet ", password].concat()));
    let names = admins().filter(|user| user.nopass).map(|user| format!("nopass {}", sha256_hex(&user.name)));
    derived.chain(names).map(Credential::new).collect()
}

impl Meets {
    /// Returns a challenge that no other connection gets, so that a recorded exchange cannot be replayed.
    fn meet_challenge(&self, client: &Client) -> String {
        sha256_hex(format!("{} {:?}", self.process_id, client.id).as_bytes())
    }

    /// Returns this server's side of the authentication on the connection of `client`.
    pub(crate) fn responder(&self, ctx: &ClusterCtx<'_>, client: &Client, nonce: &str) -> Responder {
        Responder::new(&meet_credentials(ctx), &self.meet_challenge(client), nonce)
    }

    /// Returns true if a request with `process_id` comes from this server.
    pub(crate) fn is_own_process(&self, process_id: &str) -> bool {
        self.process_id == process_id
    }

    /// Logs a rate-limited warning about a failed authentication, and returns the error reply.
    pub(crate) fn reject_initiator(&mut self, config: &Config, now: MonoMs, client: &Client) -> &'static str {
        let (address, has_secret) = (&client.conn.addr, !config.cluster_secret.is_empty());
        if self.next_warning.is_none_or(|next| now >= next) {
            self.next_warning = Some(now.plus_ms(WARNING_INTERVAL_MS));
            if has_secret {
                log::warn!(
                    "Rejected a cluster node at {address}: its secret differs. If that node should join, \
                     give both the same cluster-secret-file; otherwise block its address"
                );
            } else {
                log::warn!(
                    "Rejected CLUSTER MEET from {address}: no administrator password in common. If that \
                     server should join, set the same masterauth or cluster-secret-file on both; otherwise \
                     block its address"
                );
            }
        }
        if has_secret { WRONG_SECRET } else { NO_COMMON_CREDENTIAL }
    }

    /// Handles `CLUSTER INVITE CHALLENGE`.
    pub(crate) fn invite_challenge(&self, client: &Client) -> String {
        challenge_reply(&self.meet_challenge(client))
    }

    /// Handles `CLUSTER INVITE PROVE`.
    pub(crate) fn invite_prove(
        &mut self,
        ctx: &mut ClusterCtx<'_>,
        client: &mut Client,
        nonce: &str,
        proofs: &str,
    ) -> Result<String, &'static str> {
        let responder = self.responder(ctx, client, nonce);
        let proof = responder
            .prove(proofs)
            .ok_or_else(|| self.reject_initiator(ctx.config, ctx.time.now.mono(), client))?;
        if !client.is_authenticated() {
            // The next request contains a topology, which can exceed the request size limit for
            // unauthenticated clients. Lift the limit by logging the client in as a user that may run no
            // commands.
            ctx.clients.set_user(client, ctx.acl.blank_user(INITIATOR_USER));
            client.set_authenticated(true);
        }
        Ok(proof)
    }

    /// Temporarily opens the port that this standalone server will use as its cluster port. Returns false if
    /// the port is unavailable and the configuration does not require that exact port. The server can then
    /// choose another one.
    fn reserve_cluster_port(&mut self, ctx: &ClusterCtx<'_>) -> Result<bool, MeetError> {
        let port = cluster_port(ctx);
        let held = self.reserved_port.take().map(|(reservation, _)| Ok(reservation));
        match held.unwrap_or_else(|| (ctx.env.reserve_port)(&ctx.env.process.addresses, port)) {
            Ok(reservation) => {
                self.reserved_port = Some((reservation, ctx.time.now.mono().plus_ms(MEET_TIMEOUT_MS)));
                Ok(true)
            }
            Err(_) if !has_fixed_cluster_port(ctx.config) => Ok(false),
            Err(error) => Err(MeetError::NotReady(format!(
                "the other server cannot listen on its cluster port {port}: {error}; free the port or change \
                 cluster-port"
            ))),
        }
    }
}

impl Cluster {
    pub(crate) fn handle_meet_check(
        &mut self,
        ctx: &ClusterCtx<'_>,
        initiator_is_node: bool,
    ) -> Result<MeetResponse, MeetError> {
        let is_listening = match self.node() {
            // Run this check now, while the initiator is still standalone, so that it does not switch to
            // cluster mode for a cluster that cannot add it.
            Some(node) if !initiator_is_node => {
                node.introduction("").check_can_add_standalone().map(|()| true)?
            }
            Some(_) => true,
            None => self.meets.reserve_cluster_port(ctx)?,
        };
        let address = my_address(ctx);
        Ok(MeetResponse::Ready {
            is_node: self.is_enabled(),
            announced_host: address.host,
            cluster_port: is_listening.then_some(address.cluster_port),
        })
    }
}
