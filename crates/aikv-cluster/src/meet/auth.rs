//! Authenticates and encrypts one `CLUSTER MEET` request. Each server has a list of [`Credential`]s, and the
//! two must have one in common. The exchange uses one connection to the client port:
//!
//! ```text
//! CLUSTER INVITE CHALLENGE                   -> <protocol versions> <challenge>
//! CLUSTER INVITE PROVE <nonce> <proof>,...   -> <proof>
//! CLUSTER INVITE REQUEST <nonce> <request>   -> <response>
//! ```
//!
//! A proof is an HMAC of the challenge and the nonce. The initiator sends its proof first. An attacker that
//! connects to a server therefore receives nothing that is derived from a password. The request and the
//! response contain node secrets. Both messages are encrypted, so that an attacker also learns nothing by
//! relaying the exchange to a real node.

use super::{MeetError, MeetRequest, MeetResponse};
use crate::version::{check_greeting, greeting};
use aikv_sys::util::digest::{hex, hmac_sha256_hex};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use serde::Serialize;
use serde::de::DeserializeOwned;
use subtle::ConstantTimeEq;

/// Maximum number of credentials that a server offers or accepts in one `CLUSTER INVITE PROVE`.
const MAX_CREDENTIALS: usize = 64;
/// Maximum length of a reply before the other server has authenticated.
const MAX_UNAUTHENTICATED_REPLY_BYTES: u64 = 4096;
/// Maximum length of an encrypted response, which contains a topology.
const MAX_RESPONSE_BYTES: u64 = 64 << 20;

/// Maximum length of an encrypted request, which the main thread decrypts. It contains a topology too,
/// with the search definitions and a digest of each user.
pub const MAX_REQUEST_BYTES: usize = MAX_RESPONSE_BYTES as usize;
/// Maximum length of any other argument of `CLUSTER INVITE`. The longest is the list of proofs.
pub const MAX_ARGUMENT_BYTES: usize = 128 * MAX_CREDENTIALS;

/// The error reply to an initiator that has no credential in common with this server.
pub const NO_COMMON_CREDENTIAL: &str = "WRONGPASS the two servers have no administrator password in common; \
    set the same requirepass, masterauth or cluster-secret-file on both. Unlike in Redis, joining needs one \
    of these, and the password of an ACL user is not enough";

/// Replaces [`NO_COMMON_CREDENTIAL`] on a server with `cluster-secret-file`.
pub const WRONG_SECRET: &str =
    "WRONGPASS the two servers have different secrets; give both the same cluster-secret-file";

/// Compares two authentication tags in constant time.
pub fn tags_match(left: &str, right: &str) -> bool {
    left.as_bytes().ct_eq(right.as_bytes()).into()
}

/// A secret that another server must know in order to form a cluster with this one.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential(String);

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credential(..)")
    }
}

impl Credential {
    /// Wraps a secret that both servers must know.
    pub fn new(secret: String) -> Credential {
        Credential(secret)
    }
}

/// The key of one exchange.
#[derive(PartialEq, Eq)]
struct SessionKey(String);

impl SessionKey {
    fn derive_all(credentials: &[Credential], challenge: &str, nonce: &str) -> Vec<SessionKey> {
        let text = format!("meet {challenge} {nonce}");
        let derive = |credential: &Credential| hmac_sha256_hex(credential.0.as_bytes(), text.as_bytes());
        credentials.iter().take(MAX_CREDENTIALS).map(derive).map(SessionKey).collect()
    }

    fn tag(&self, purpose: &str, data: &[u8]) -> String {
        hmac_sha256_hex(self.0.as_bytes(), &[purpose.as_bytes(), b" ", data].concat())
    }

    /// Returns the cipher for one direction, so that a request cannot be reflected as a response.
    fn cipher(&self, purpose: &str) -> LessSafeKey {
        let key = from_hex(&self.tag("key", purpose.as_bytes())).expect("a tag is hexadecimal");
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &key).expect("a tag is as long as a key"))
    }

    /// Encrypts a message. A replayed request makes the responder encrypt with the same key again. The
    /// cipher's nonce is therefore random, so that it does not repeat for that key.
    fn seal(&self, purpose: &str, message: &impl Serialize) -> String {
        let mut data = serde_json::to_vec(message).expect("all map keys are strings or integers");
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).expect("the kernel provides random bytes");
        self.cipher(purpose)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut data)
            .expect("a message is far below the cipher's limit");
        hex(&nonce) + &hex(&data)
    }

    /// Reverses [`SessionKey::seal`] after hex decoding. Returns `None` if the data was sealed with another
    /// key or has been modified.
    fn open<T: DeserializeOwned>(&self, purpose: &str, sealed: &[u8]) -> Option<T> {
        let mut bytes = sealed.to_vec();
        let (nonce, data) = bytes.split_first_chunk_mut()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        serde_json::from_slice(self.cipher(purpose).open_in_place(nonce, Aad::empty(), data).ok()?).ok()
    }
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let byte = |pair: &[u8]| Some((digit(pair.first()?)? * 16 + digit(pair.get(1)?)?) as u8);
    text.as_bytes().chunks(2).map(byte).collect()
}

/// The initiator's side of one exchange. It does no I/O.
#[derive(PartialEq, Eq)]
pub struct Initiator {
    credentials: Vec<Credential>,
    nonce: String,
    request: MeetRequest,
    state: Awaiting,
}

impl std::fmt::Debug for Initiator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Initiator").field("request", &self.request).finish_non_exhaustive()
    }
}

#[derive(PartialEq, Eq)]
enum Awaiting {
    Challenge,
    /// Holds one key for each credential.
    Proof(Vec<SessionKey>),
    Response(SessionKey),
}

/// The result of one reply.
pub enum Progress {
    /// The exchange is not finished. Get the next command from [`Initiator::command`] and send it.
    Continue,
    /// The exchange is complete, and this is the receiver's response.
    Finished(MeetResponse),
}

impl Initiator {
    /// `nonce` must be random and contain no spaces.
    pub fn new(credentials: Vec<Credential>, nonce: String, request: MeetRequest) -> Initiator {
        Initiator { credentials, nonce, request, state: Awaiting::Challenge }
    }

    /// Returns the command to send now.
    pub fn command(&self) -> Vec<String> {
        let args = match &self.state {
            Awaiting::Challenge => vec!["CHALLENGE".to_owned()],
            Awaiting::Proof(keys) => {
                let proofs: Vec<String> = keys.iter().map(|key| key.tag("initiator", b"")).collect();
                vec!["PROVE".to_owned(), self.nonce.clone(), proofs.join(",")]
            }
            Awaiting::Response(key) => {
                vec!["REQUEST".to_owned(), self.nonce.clone(), key.seal("request", &self.request)]
            }
        };
        ["CLUSTER".to_owned(), "INVITE".to_owned()].into_iter().chain(args).collect()
    }

    /// Returns how many bytes the caller may read for the next reply.
    pub fn reply_limit(&self) -> u64 {
        match self.state {
            Awaiting::Response(_) => MAX_RESPONSE_BYTES,
            _ => MAX_UNAUTHENTICATED_REPLY_BYTES,
        }
    }

    /// Handles the reply to the last command: a simple string, or the text of an error reply.
    ///
    /// # Errors
    /// Fails if the other server is incompatible, busy or cannot be authenticated.
    pub fn on_reply(&mut self, reply: Result<&str, &str>) -> Result<Progress, MeetError> {
        let reply = reply.map_err(|error| self.explain(error))?;
        let forged = || MeetError::Rejected("the other server failed to authenticate".to_owned());
        self.state = match &mut self.state {
            Awaiting::Challenge => {
                let (greeting, challenge) = reply.split_once(' ').unwrap_or((reply, ""));
                check_greeting(greeting).map_err(|error| MeetError::rejected(&error))?;
                let keys = SessionKey::derive_all(&self.credentials, challenge, &self.nonce);
                Awaiting::Proof(keys)
            }
            Awaiting::Proof(keys) => {
                let key = keys.drain(..).find(|key| tags_match(reply, &key.tag("responder", b"")));
                Awaiting::Response(key.ok_or_else(forged)?)
            }
            Awaiting::Response(key) => {
                return match from_hex(reply)
                    .and_then(|sealed| key.open("response", &sealed))
                    .ok_or_else(forged)?
                {
                    MeetResponse::Failed(error) => Err(error),
                    response => Ok(Progress::Finished(response)),
                };
            }
        };
        Ok(Progress::Continue)
    }

    fn explain(&self, error: &str) -> MeetError {
        match error.split_once(' ') {
            Some(("LOADING" | "BUSY", _)) => MeetError::NotReady(error.to_owned()),
            Some(("WRONGPASS", reason)) => MeetError::WrongCredential(reason.to_owned()),
            Some(("ERR" | "NOAUTH", _)) if matches!(self.state, Awaiting::Challenge) => {
                MeetError::Rejected(format!("the other server does not reply like an AiKv server: {error}"))
            }
            _ => MeetError::rejected(&error),
        }
    }
}

/// Returns the reply to `CLUSTER INVITE CHALLENGE`. `challenge` must differ for each connection.
pub fn challenge_reply(challenge: &str) -> String {
    format!("{} {challenge}", greeting())
}

/// The other server's side of an exchange. It keeps no state between commands.
pub struct Responder(Vec<SessionKey>);

/// Encrypts the response to one request.
pub struct ResponseKey(SessionKey);

impl Responder {
    /// Derives the session keys of `credentials` for one exchange.
    pub fn new(credentials: &[Credential], challenge: &str, nonce: &str) -> Responder {
        Responder(SessionKey::derive_all(credentials, challenge, nonce))
    }

    /// Returns the reply to `CLUSTER INVITE PROVE`, or `None` if no proof is valid.
    pub fn prove(&self, proofs: &str) -> Option<String> {
        let is_proven = |key: &&SessionKey| {
            let expected = key.tag("initiator", b"");
            proofs.split(',').take(MAX_CREDENTIALS).any(|proof| tags_match(proof, &expected))
        };
        self.0.iter().find(is_proven).map(|key| key.tag("responder", b""))
    }

    /// Decrypts the argument of `CLUSTER INVITE REQUEST`. Returns `None` if no credential fits.
    pub fn open(self, text: &str) -> Option<(MeetRequest, ResponseKey)> {
        let sealed = from_hex(text)?;
        self.0.into_iter().find_map(|key| Some((key.open("request", &sealed)?, ResponseKey(key))))
    }
}

impl ResponseKey {
    /// Encodes `response` and protects it with the session key.
    pub fn seal(&self, response: &MeetResponse) -> String {
        self.0.seal("response", response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(secrets: &[&str]) -> Vec<Credential> {
        secrets.iter().map(|secret| Credential::new((*secret).to_owned())).collect()
    }

    fn request() -> MeetRequest {
        MeetRequest::Check { process_id: "confidential".to_owned(), is_node: true }
    }

    /// Returns an initiator that has received the challenge `c`.
    fn challenged(secrets: &[&str]) -> Initiator {
        let mut initiator = Initiator::new(credentials(secrets), "n".to_owned(), request());
        assert!(initiator.on_reply(Ok(&challenge_reply("c"))).is_ok());
        initiator
    }

    #[test]
    fn one_common_credential_encrypts_the_exchange() {
        let mut initiator = challenged(&["a", "b"]);
        let responder = |challenge| Responder::new(&credentials(&["c", "b"]), challenge, "n");
        let proof = responder("c").prove(&initiator.command()[4]).expect("a common credential");
        assert!(initiator.on_reply(Ok(&proof)).is_ok());
        let sealed = initiator.command().remove(4);
        assert!(!sealed.contains(&hex(b"confidential")));
        assert!(responder("other connection").open(&sealed).is_none(), "a replay must fail");
        let flipped = if sealed.ends_with('0') { '1' } else { '0' };
        assert!(responder("c").open(&format!("{}{flipped}", &sealed[..sealed.len() - 1])).is_none());
        let (received, key) = responder("c").open(&sealed).expect("a valid request");
        assert_eq!(received, request());
        assert!(initiator.on_reply(Ok(&sealed)).is_err(), "a reflected request is no response");
        let progress = initiator.on_reply(Ok(&key.seal(&MeetResponse::Myself)));
        assert!(matches!(progress, Ok(Progress::Finished(MeetResponse::Myself))));
    }

    #[test]
    fn stranger_gets_neither_a_proof_nor_the_request() {
        let mut initiator = challenged(&["a"]);
        let proofs = initiator.command().remove(4);
        assert_eq!(Responder::new(&credentials(&["b"]), "c", "n").prove(&proofs), None);
        assert!(initiator.on_reply(Ok(&proofs)).is_err(), "a reflected proof must fail");
    }
}
