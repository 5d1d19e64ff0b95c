//! Handles `CLUSTER INVITE`, the command that carries the handshake. The command needs no AUTH, because it
//! has its own challenge and response; see [`aikv_cluster::meet::auth`].

use super::MEET_TIMEOUT_MS;
use crate::server::Server;
use aikv_clients::acl::{RuleContext, User};
use aikv_clients::client::Client;
use aikv_cluster::meet::auth::{Credential, NO_COMMON_CREDENTIAL, Responder, WRONG_SECRET, challenge_reply};
use aikv_cluster::meet::{Introduction, MeetError, MeetRequest, MeetResponse};
use aikv_sys::log;
use aikv_sys::util::digest::sha256_hex;
use std::sync::Arc;

/// The user name that `CLIENT LIST` shows for the connection of an authenticated initiator.
const INITIATOR_USER: &[u8] = b"(cluster-meet)";
/// Minimum interval between warnings about failed authentication.
const WARNING_INTERVAL_MS: u64 = 5_000;

impl Server {
    /// Returns the secrets that let another server form a cluster with this one: the hash of `masterauth`,
    /// and the password hashes of the administrators. For an administrator without a password, the user name
    /// is the credential, because a client needs nothing else to log in. If `cluster-secret-file` is set, its
    /// secret is the only credential.
    ///
    /// The handshake is encrypted with the first credential that both servers have. User names come last in
    /// the list, because they are not secret and so give no protection.
    pub(in crate::server::cluster) fn meet_credentials(&self) -> Vec<Credential> {
        if !self.config.cluster_secret.is_empty() {
            return vec![Credential::new(format!("file {}", self.config.cluster_secret.reveal()))];
        }
        // Any user with CONFIG SET permission counts as an administrator. Such a user could choose a
        // credential anyway, by setting `masterauth`.
        let command = self.table.original_subcommand("config", "set");
        let is_admin = |user: &&Arc<User>| user.enabled && command.is_some_and(|c| user.has_command(c.id));
        let admins = || self.acl.users().values().filter(is_admin);
        let masterauth = Some(self.config.masterauth.as_bytes()).filter(|text| !text.is_empty());
        let hashes = admins().flat_map(|user| user.passwords().iter().cloned());
        let names =
            admins().filter(|user| user.nopass).map(|user| format!("nopass {}", sha256_hex(&user.name)));
        masterauth.map(sha256_hex).into_iter().chain(hashes).chain(names).map(Credential::new).collect()
    }

    /// Returns a challenge that no other connection gets, so that a recorded exchange cannot be replayed.
    fn meet_challenge(&self, client: &Client) -> String {
        sha256_hex(format!("{} {:?}", self.meets.process_id, client.id).as_bytes())
    }

    /// Logs a rate-limited warning about a failed authentication, and returns the error reply.
    fn reject_initiator(&mut self, client: &Client) -> &'static str {
        let now = self.time.now.mono();
        let (address, has_secret) = (&client.conn.addr, !self.config.cluster_secret.is_empty());
        if self.meets.next_warning.is_none_or(|next| now >= next) {
            self.meets.next_warning = Some(now.plus_ms(WARNING_INTERVAL_MS));
            if has_secret {
                log::warn!(
                    "Rejected a cluster node at {address}: its secret differs. If that node should join, \
                     give both the same cluster-secret-file; otherwise block its address"
                );
            } else {
                log::warn!(
                    "Rejected CLUSTER MEET from {address}: no administrator password in common. If that \
                     server should join, set the same requirepass or masterauth on both; otherwise block its \
                     address"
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
        client: &mut Client,
        nonce: &str,
        proofs: &str,
    ) -> Result<String, &'static str> {
        let responder = Responder::new(&self.meet_credentials(), &self.meet_challenge(client), nonce);
        let proof = responder.prove(proofs).ok_or_else(|| self.reject_initiator(client))?;
        if !client.is_authenticated() {
            // The next request contains a topology, which can exceed the request size limit for
            // unauthenticated clients. Lift the limit by logging the client in as a user that may run no
            // commands.
            let rules = RuleContext { catalog: self.acl.catalog(), all_channels: false };
            let user = Arc::new(User::new(INITIATOR_USER, rules));
            self.clients.set_user(client, user);
            client.set_authenticated(true);
        }
        Ok(proof)
    }

    /// Handles `CLUSTER INVITE REQUEST`.
    pub(crate) fn invite_request(
        &mut self,
        client: &mut Client,
        nonce: &str,
        sealed: &str,
    ) -> Result<String, &'static str> {
        let responder = Responder::new(&self.meet_credentials(), &self.meet_challenge(client), nonce);
        let (request, key) = responder.open(sealed).ok_or_else(|| self.reject_initiator(client))?;
        let response = match request {
            MeetRequest::Probe(probe) => {
                let response = self.handle_probe(&probe, host_of(&client.conn.addr));
                response.map(|response| MeetResponse::Probed(Box::new(response)))
            }
            _ if self.is_waiting_for_cluster() => Err(MeetError::Rejected(
                "the other server joins a cluster through its cluster-seeds".to_owned(),
            )),
            MeetRequest::Check { process_id, .. } if process_id == self.meets.process_id => {
                Ok(MeetResponse::Myself)
            }
            MeetRequest::Check { is_node, .. } => self.handle_meet_check(is_node),
            MeetRequest::Join(other) => self.handle_meet_join(client, &other),
        };
        Ok(key.seal(&response.unwrap_or_else(MeetResponse::Failed)))
    }

    fn handle_meet_check(&mut self, initiator_is_node: bool) -> Result<MeetResponse, MeetError> {
        self.check_can_become_node().map_err(|error| other_server_refuses(&error))?;
        let is_listening = match self.introduction("") {
            // Run this check now, while the initiator is still standalone, so that it does not switch to
            // cluster mode for a cluster that cannot add it.
            Some(mine) if !initiator_is_node => mine.check_can_add_standalone().map(|()| true)?,
            Some(_) => true,
            None => self.reserve_cluster_port()?,
        };
        let address = self.my_address();
        Ok(MeetResponse::Ready {
            is_node: self.cluster.is_some(),
            announced_host: address.host,
            cluster_port: is_listening.then_some(address.cluster_port),
        })
    }

    /// Temporarily opens the port that this standalone server will use as its cluster port. Returns false if
    /// the port is unavailable and the configuration does not require that exact port. The server can then
    /// choose another one.
    fn reserve_cluster_port(&mut self) -> Result<bool, MeetError> {
        let port = self.cluster_port();
        let held = self.meets.reserved_port.take().map(|(reservation, _)| Ok(reservation));
        match held.unwrap_or_else(|| (self.env.reserve_port)(&self.env.process.addresses, port)) {
            Ok(reservation) => {
                self.meets.reserved_port = Some((reservation, self.time.now.mono().plus_ms(MEET_TIMEOUT_MS)));
                Ok(true)
            }
            Err(_) if !self.has_fixed_cluster_port() => Ok(false),
            Err(error) => Err(MeetError::NotReady(format!(
                "the other server cannot listen on its cluster port {port}: {error}; free the port or change \
                 cluster-port"
            ))),
        }
    }

    fn handle_meet_join(
        &mut self,
        client: &mut Client,
        other: &Introduction,
    ) -> Result<MeetResponse, MeetError> {
        if self.cluster.is_none() {
            self.try_enable_cluster_mode(client).map_err(|error| other_server_refuses(&error))?;
            // Make the initiator retry, because the cluster port can change until the Raft thread has
            // started.
            return Err(MeetError::NotReady("the other server is switching to cluster mode".to_owned()));
        }
        let host = host_of(&client.conn.addr);
        self.advance_handshake(other, host)?;
        let mine = self.introduction(host).expect("the server is in cluster mode");
        Ok(MeetResponse::Joining(Box::new(mine)))
    }
}

/// Turns one of this server's error replies into a handshake error. The initiator shows it to the client that
/// sent `CLUSTER MEET`, so the text calls this server "the other server".
fn other_server_refuses(error: &str) -> MeetError {
    MeetError::Rejected(format!("the other server replied: {}", MeetError::rejected(&error)))
}

/// Returns the host of a `host:port` address, without the brackets of an IPv6 address.
fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']'])
}
