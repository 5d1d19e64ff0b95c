//! A TLS connection over any blocking or non-blocking stream. It is read and written like a socket, with one
//! rule: after `write` returns `WouldBlock`, the caller must pass the same bytes again. Those bytes may
//! already be encrypted, but they count as written only once their TLS record has been sent. Unsent replies
//! therefore stay in the client's output buffer, and the stream buffers at most one extra record for a client
//! that reads slowly.
//!
//! Records are encrypted and decrypted in buffers shared by all connections of a thread, so an idle
//! connection holds no buffer.

use super::TlsContext;
use super::names::INVALID_HOST;
use super::x509::{Certificate, describe_algorithm};
use crate::authority::Refusal;
use aikv_config::TlsAuthClientsUser;
use aikv_sys::alloc::ledger::{HandshakeMemory, InputMemory};
use aikv_sys::alloc::thresholds::ANONYMOUS_INPUT_BYTES;
use aikv_sys::util::text::io_error_text;
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::ServerName;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{
    ConnectionState, EncodeError, EncryptError, InsufficientSizeError, UnbufferedStatus,
};
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible};
use std::cell::RefCell;
use std::io::{self, ErrorKind, IoSlice, Read, Write};

/// Plaintext bytes encrypted at a time: one full record.
const RECORD_BYTES: usize = 16 * 1024;
/// Upper bound on the bytes that encryption adds to a record.
const RECORD_OVERHEAD_BYTES: usize = 320;
/// Limit on buffered incomplete records and handshake messages. The limits that rustls applies to a record or
/// a message are lower than this one.
const INCOMING_BYTES_MAX: usize = 128 * 1024;
/// An ordinary handshake never has more unprocessed bytes. The others share a budget, because anyone can
/// start thousands of them.
const ORDINARY_HANDSHAKE_BYTES: usize = 8 * 1024;
/// The largest record of TLS 1.2, with its header. After the handshake, no message of a client spans records.
const CIPHERTEXT_BYTES_MAX: usize = RECORD_BYTES + 2048 + 5;
/// The record type of a handshake, which is the first byte of every TLS connection.
const HANDSHAKE: u8 = 22;

enum Session {
    Server(UnbufferedServerConnection),
    Client(UnbufferedClientConnection),
}

/// A TLS connection over the stream `S`. See the module documentation for the rule on retrying writes.
pub struct TlsStream<S> {
    stream: S,
    session: Session,
    /// Received ciphertext that has not been processed, usually an incomplete record.
    incoming: Vec<u8>,
    /// Plaintext that did not fit in the caller's buffer.
    decrypted: Vec<u8>,
    /// Ciphertext that the stream has not accepted yet.
    outgoing: Vec<u8>,
    /// Plaintext bytes that are encrypted but not yet reported as written.
    unreported: usize,
    /// True if a read may return data without a new readiness event.
    may_have_more: bool,
    /// True if the peer has closed the connection.
    peer_closed: bool,
    /// True once the peer has sent the start of a handshake.
    handshake_started: bool,
    /// True once the session's handshake has ended and its last bytes have been sent.
    is_established: bool,
    handshake_memory: HandshakeMemory,
    /// Keeps `incoming` from causing eviction after the handshake, when the peer may still be a stranger.
    record_memory: InputMemory,
}

/// Per-thread buffers for the connection that is being served.
#[derive(Default)]
struct SharedBuffers {
    input: CiphertextIn,
    output: CiphertextOut,
}

thread_local! {
    static SHARED_BUFFERS: RefCell<SharedBuffers> = RefCell::default();
}

/// Received ciphertext that is being processed.
#[derive(Default)]
struct CiphertextIn {
    bytes: Vec<u8>,
    filled: usize,
}

impl CiphertextIn {
    /// Moves a connection's saved ciphertext into this buffer.
    fn load(&mut self, saved: &mut Vec<u8>) {
        self.filled = 0;
        if !saved.is_empty() {
            self.reserve(saved.len()).copy_from_slice(saved);
            self.filled = saved.len();
            *saved = Vec::new();
        }
    }

    /// Saves the unprocessed ciphertext in the connection.
    fn unload(&mut self, saved: &mut Vec<u8>) {
        if self.filled > 0 {
            *saved = self.bytes[..self.filled].to_vec();
        }
    }

    /// Returns space for `more` bytes after the filled part.
    fn reserve(&mut self, more: usize) -> &mut [u8] {
        let end = self.filled + more;
        if self.bytes.len() < end {
            self.bytes.resize(end, 0);
        }
        &mut self.bytes[self.filled..end]
    }

    /// Discards the first `used` bytes.
    fn consume(&mut self, used: usize) {
        self.bytes.copy_within(used..self.filled, 0);
        self.filled -= used;
    }
}

/// Encrypted records that are about to be sent.
#[derive(Default)]
struct CiphertextOut {
    bytes: Vec<u8>,
    filled: usize,
}

impl CiphertextOut {
    /// Appends the output of `write`. If `write` returns `Err(size)`, it is called again with that much
    /// space.
    fn add(&mut self, mut write: impl FnMut(&mut [u8]) -> Result<usize, usize>) {
        loop {
            match write(&mut self.bytes[self.filled..]) {
                Ok(written) => return self.filled += written,
                Err(needed) => self.bytes.resize(self.filled + needed, 0),
            }
        }
    }
}

/// Destination for plaintext: the caller's buffer first, then an overflow vector.
struct PlaintextSink<'a> {
    buffer: &'a mut [u8],
    filled: usize,
    overflow: &'a mut Vec<u8>,
}

impl PlaintextSink<'_> {
    fn put(&mut self, bytes: &[u8]) {
        let space = if self.overflow.is_empty() { self.buffer.len() - self.filled } else { 0 };
        let (now, later) = bytes.split_at(bytes.len().min(space));
        self.buffer[self.filled..self.filled + now.len()].copy_from_slice(now);
        self.filled += now.len();
        self.overflow.extend_from_slice(later);
    }

    fn is_full(&self) -> bool {
        !self.overflow.is_empty() || (self.filled > 0 && self.filled == self.buffer.len())
    }
}

/// Data to encrypt as soon as the session can send.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PendingWrite<'a> {
    Nothing,
    Bytes(&'a [u8]),
    /// A `close_notify` alert.
    CloseNotify,
}

/// The outcome of one step of the rustls state machine.
enum StepResult {
    /// Run the next step at once.
    Continue,
    /// The session is waiting either for ciphertext from the peer or for plaintext from the caller.
    NeedsData,
    /// The peer has sent `close_notify`. Run the next step.
    PeerClosed,
    /// Both directions are closed.
    Closed,
}

/// Handles one state of the session, encrypting `pending` if the state allows it. Returns the number of input
/// bytes consumed and the outcome.
fn handle_state<Side>(
    status: UnbufferedStatus<'_, '_, Side>,
    sink: &mut PlaintextSink<'_>,
    output: &mut CiphertextOut,
    pending: &mut PendingWrite<'_>,
) -> (usize, Result<StepResult, Error>) {
    let UnbufferedStatus { mut discard, state } = status;
    let next = match state {
        Err(error) => Err(error),
        Ok(ConnectionState::ReadTraffic(mut traffic)) => {
            while let Some(record) = traffic.next_record() {
                match record {
                    Ok(record) => {
                        discard += record.discard;
                        sink.put(record.payload);
                    }
                    Err(error) => return (discard, Err(error)),
                }
            }
            Ok(StepResult::Continue)
        }
        Ok(ConnectionState::EncodeTlsData(mut message)) => {
            output.add(|space| match message.encode(space) {
                Ok(written) => Ok(written),
                Err(EncodeError::InsufficientSize(InsufficientSizeError { required_size })) => {
                    Err(required_size)
                }
                Err(EncodeError::AlreadyEncoded) => Ok(0),
            });
            Ok(StepResult::Continue)
        }
        Ok(ConnectionState::TransmitTlsData(sent)) => {
            sent.done();
            Ok(StepResult::Continue)
        }
        Ok(ConnectionState::WriteTraffic(mut traffic)) => {
            let (mut exhausted, pending) = (false, std::mem::replace(pending, PendingWrite::Nothing));
            output.add(|space| {
                let written = match pending {
                    PendingWrite::Nothing => Ok(0),
                    PendingWrite::Bytes(bytes) => traffic.encrypt(bytes, space),
                    PendingWrite::CloseNotify => traffic.queue_close_notify(space),
                };
                written.or_else(|error| match error {
                    EncryptError::InsufficientSize(size) => Err(size.required_size),
                    EncryptError::EncryptExhausted => {
                        exhausted = true;
                        Ok(0)
                    }
                })
            });
            if exhausted { Err(Error::EncryptError) } else { Ok(StepResult::NeedsData) }
        }
        Ok(ConnectionState::BlockedHandshake) => Ok(StepResult::NeedsData),
        Ok(ConnectionState::PeerClosed) => Ok(StepResult::PeerClosed),
        Ok(ConnectionState::Closed) => Ok(StepResult::Closed),
        Ok(_) => Err(Error::General("unexpected early data".to_owned())),
    };
    (discard, next)
}

impl<S> TlsStream<S> {
    /// Creates the server side of a connection.
    ///
    /// # Errors
    /// Fails if rustls cannot create a session from `context`.
    pub fn accept(stream: S, context: &TlsContext) -> io::Result<TlsStream<S>> {
        let session = UnbufferedServerConnection::new(context.server.clone()).map_err(io::Error::other)?;
        Ok(TlsStream::new(stream, Session::Server(session)))
    }

    /// Creates the client side of a connection. `host` is sent for SNI, and `context` decides whether the
    /// server's certificate must have that name.
    ///
    /// # Errors
    /// Fails if rustls cannot create a session from `context`.
    pub fn connect(stream: S, context: &TlsContext, host: &str) -> io::Result<TlsStream<S>> {
        // An IPv6 address may have a zone.
        let host = host.split_once('%').map_or(host, |(address, _)| address);
        let name = ServerName::try_from(host.to_owned()).unwrap_or_else(|_| INVALID_HOST.into());
        let session =
            UnbufferedClientConnection::new(context.client.clone(), name).map_err(io::Error::other)?;
        Ok(TlsStream::new(stream, Session::Client(session)))
    }

    fn new(stream: S, session: Session) -> TlsStream<S> {
        TlsStream {
            stream,
            session,
            incoming: Vec::new(),
            decrypted: Vec::new(),
            outgoing: Vec::new(),
            unreported: 0,
            may_have_more: false,
            peer_closed: false,
            handshake_started: false,
            is_established: false,
            handshake_memory: HandshakeMemory::default(),
            record_memory: InputMemory::default(),
        }
    }

    /// Returns the underlying stream.
    pub fn stream(&self) -> &S {
        &self.stream
    }

    /// Returns the underlying stream, for registration with the event loop.
    pub fn stream_mut(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Returns true until [`TlsStream::handshake`] has returned true.
    pub fn is_handshaking(&self) -> bool {
        !self.is_established
    }

    fn is_session_handshaking(&self) -> bool {
        match &self.session {
            Session::Server(session) => session.is_handshaking(),
            Session::Client(session) => session.is_handshaking(),
        }
    }

    /// Returns true if a read may return data even though the socket will report no event.
    pub fn may_have_more(&self) -> bool {
        self.may_have_more
    }

    /// Returns the user names found in `field` of the peer's certificate. Returns `None` if the peer
    /// presented no certificate.
    pub fn peer_names(&self, field: TlsAuthClientsUser) -> Option<Vec<Vec<u8>>> {
        let certificates = match &self.session {
            Session::Server(session) => session.peer_certificates(),
            Session::Client(session) => session.peer_certificates(),
        };
        let leaf = certificates?.first()?;
        match field {
            TlsAuthClientsUser::Off => None,
            TlsAuthClientsUser::CommonName => Some(vec![Certificate::parse(leaf)?.common_name()?.to_vec()]),
            TlsAuthClientsUser::Uri => Certificate::parse(leaf)?.uris().ok(),
        }
    }

    /// Returns the heap usage of the connection's buffers in bytes, excluding the rustls session.
    #[cfg(test)]
    pub(crate) fn memory_bytes(&self) -> usize {
        self.incoming.capacity() + self.decrypted.capacity() + self.outgoing.capacity()
    }

    /// Runs the session over the buffered ciphertext and encrypts `pending`. Returns the number of plaintext
    /// bytes written to `buffer`.
    fn process_records(
        &mut self,
        buffers: &mut SharedBuffers,
        buffer: &mut [u8],
        mut pending: PendingWrite<'_>,
    ) -> Result<usize, Error> {
        let SharedBuffers { input, output } = buffers;
        let mut sink = PlaintextSink { buffer, filled: 0, overflow: &mut self.decrypted };
        let (mut used, mut failed) = (0, None);
        loop {
            let rest = &mut input.bytes[used..input.filled];
            let (discard, next) = match &mut self.session {
                Session::Server(session) => {
                    handle_state(session.process_tls_records(rest), &mut sink, output, &mut pending)
                }
                Session::Client(session) => {
                    handle_state(session.process_tls_records(rest), &mut sink, output, &mut pending)
                }
            };
            used += discard;
            match next {
                Ok(StepResult::NeedsData | StepResult::Closed) => break,
                Ok(StepResult::Continue) if sink.is_full() && pending == PendingWrite::Nothing => break,
                Ok(StepResult::Continue) => {}
                Ok(StepResult::PeerClosed) => self.peer_closed = true,
                Err(_) if failed.is_some() => break,
                Err(error) => failed = Some(error),
            }
            // After an error, continue only to encode an alert for the peer.
            let has_alert = match &self.session {
                Session::Server(session) => session.wants_write(),
                Session::Client(session) => session.wants_write(),
            };
            if failed.is_some() && !has_alert {
                break;
            }
        }
        input.consume(used);
        match failed {
            Some(error) => Err(error),
            None if pending != PendingWrite::Nothing => {
                Err(Error::General("the connection is closed".to_owned()))
            }
            None => Ok(sink.filled),
        }
    }
}

impl<S: Read + Write> TlsStream<S> {
    /// Advances the handshake and returns true once it is complete. [`describe_error`] formats a failure for
    /// the operator.
    ///
    /// # Errors
    /// Fails if the stream fails or ends, or with `InvalidData` on a TLS error such as a bad certificate.
    pub fn handshake(&mut self) -> io::Result<bool> {
        let is_complete = self.advance_handshake()?;
        let is_long = matches!(self.session, Session::Server(_))
            && self.is_session_handshaking()
            && self.incoming.len() > ORDINARY_HANDSHAKE_BYTES;
        self.handshake_memory.set(if is_long { self.incoming.len() } else { 0 });
        if is_long && HandshakeMemory::total_bytes() > ANONYMOUS_INPUT_BYTES {
            return Err(io::Error::other(
                "too many connections have sent a part of a long handshake message",
            ));
        }
        Ok(is_complete)
    }

    fn advance_handshake(&mut self) -> io::Result<bool> {
        self.with_buffers(|tls, buffers| {
            loop {
                let exchanged = tls.exchange(buffers, &mut [], PendingWrite::Nothing);
                let exchanged = exchanged.and_then(|_| match tls.flush() {
                    // Keep reading even if the pending output cannot be sent yet.
                    Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
                    flushed => flushed,
                });
                let is_reset = exchanged.as_ref().is_err_and(|error| {
                    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
                });
                if !tls.is_session_handshaking() && (exchanged.is_ok() || is_reset) {
                    // The peer may be waiting for the unsent bytes, and no write need follow that would send
                    // them. If the peer has disconnected, its requests can still be read.
                    tls.is_established |= tls.outgoing.is_empty() || is_reset;
                    tls.may_have_more = true;
                    return Ok(tls.is_established);
                }
                exchanged?;
                match tls.receive(&mut buffers.input, RECORD_BYTES) {
                    // A peer that closes without sending anything is just checking that the port is open.
                    Ok(0) if !tls.handshake_started => return Err(ErrorKind::ConnectionAborted.into()),
                    Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                    Ok(_) => {}
                    Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Reads plaintext. Returns `WouldBlock` during the handshake and 0 at EOF.
    ///
    /// # Errors
    /// Fails with the stream's error, including `WouldBlock`, or if a record is invalid.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.is_handshaking() {
            return Err(ErrorKind::WouldBlock.into());
        }
        if !self.decrypted.is_empty() {
            let n = buffer.len().min(self.decrypted.len());
            buffer[..n].copy_from_slice(&self.decrypted[..n]);
            self.decrypted.drain(..n);
            if self.decrypted.is_empty() {
                self.decrypted = Vec::new();
            }
            self.may_have_more = true;
            return Ok(n);
        }
        self.with_buffers(|tls, buffers| tls.read_with(buffers, buffer))
    }

    fn read_with(&mut self, buffers: &mut SharedBuffers, buffer: &mut [u8]) -> io::Result<usize> {
        let mut drained = false;
        loop {
            let filled = match buffers.input.filled {
                0 => 0,
                _ => self.exchange(buffers, buffer, PendingWrite::Nothing)?,
            };
            self.may_have_more = !drained || filled == buffer.len() || self.peer_closed;
            if filled > 0 || self.peer_closed {
                return Ok(filled);
            }
            // Request a full record even if `buffer` is smaller, because only complete records can be
            // decrypted.
            let wanted = buffer.len().max(RECORD_BYTES) + RECORD_OVERHEAD_BYTES;
            match self.receive(&mut buffers.input, wanted)? {
                0 => self.peer_closed = true,
                n => drained = n < wanted,
            }
        }
    }

    /// Encrypts and writes at most one record. After `WouldBlock`, the caller must pass the same bytes again.
    ///
    /// # Errors
    /// Fails with the stream's error, including `WouldBlock`, or if the session cannot encrypt.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.flush_record()? {
            0 => self.encrypt(&bytes[..bytes.len().min(RECORD_BYTES)]),
            flushed => Ok(self.report_written(flushed, bytes.len())),
        }
    }

    /// Like [`TlsStream::write`], but combines short slices into one record.
    ///
    /// # Errors
    /// Fails with the stream's error, including `WouldBlock`, or if the session cannot encrypt.
    pub fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match slices {
            [] => Ok(0),
            [only] => self.write(only),
            [first, ..] if first.len() >= RECORD_BYTES => self.write(first),
            _ => match self.flush_record()? {
                0 => {
                    let mut plaintext = Vec::with_capacity(RECORD_BYTES);
                    for slice in slices {
                        plaintext
                            .extend_from_slice(&slice[..slice.len().min(RECORD_BYTES - plaintext.len())]);
                    }
                    self.encrypt(&plaintext)
                }
                flushed => Ok(self.report_written(flushed, slices.iter().map(|slice| slice.len()).sum())),
            },
        }
    }

    /// Sends `close_notify` on a best-effort basis.
    pub fn close(&mut self) {
        if self.handshake_started && !self.is_handshaking() {
            let _best_effort =
                self.with_buffers(|tls, buffers| tls.exchange(buffers, &mut [], PendingWrite::CloseNotify));
        }
    }

    /// Returns the number of bytes to report as written. `flushed` is the number of bytes that an earlier
    /// call encrypted and that have now been sent. The caller may pass fewer bytes this time (`offered`), and
    /// a write cannot report more bytes than it was given. The excess is reported when the caller passes
    /// those bytes again.
    fn report_written(&mut self, flushed: usize, offered: usize) -> usize {
        let counted = flushed.min(offered);
        self.unreported = flushed - counted;
        counted
    }

    /// Sends the pending ciphertext. Returns the number of plaintext bytes that are now sent but not yet
    /// reported.
    fn flush_record(&mut self) -> io::Result<usize> {
        if self.is_handshaking() {
            return Err(ErrorKind::WouldBlock.into());
        }
        self.flush()?;
        Ok(std::mem::take(&mut self.unreported))
    }

    fn encrypt(&mut self, plaintext: &[u8]) -> io::Result<usize> {
        self.with_buffers(|tls, buffers| tls.exchange(buffers, &mut [], PendingWrite::Bytes(plaintext)))?;
        if self.outgoing.is_empty() {
            return Ok(plaintext.len());
        }
        self.unreported = plaintext.len();
        Err(ErrorKind::WouldBlock.into())
    }

    /// Runs `work` with the thread's shared buffers. This connection's unprocessed ciphertext is moved into
    /// those buffers before the call, and whatever remains is moved back afterward.
    fn with_buffers<T>(
        &mut self,
        work: impl FnOnce(&mut Self, &mut SharedBuffers) -> io::Result<T>,
    ) -> io::Result<T> {
        SHARED_BUFFERS.with_borrow_mut(|buffers| {
            buffers.input.load(&mut self.incoming);
            let result = work(self, buffers);
            buffers.input.unload(&mut self.incoming);
            if self.is_established {
                self.record_memory.set(self.incoming.len());
            }
            result
        })
    }

    /// Runs the session and sends the records that it produces. Returns the number of plaintext bytes written
    /// to `buffer`.
    fn exchange(
        &mut self,
        buffers: &mut SharedBuffers,
        buffer: &mut [u8],
        pending: PendingWrite<'_>,
    ) -> io::Result<usize> {
        if !self.handshake_started && buffers.input.filled > 0 {
            if buffers.input.bytes[0] != HANDSHAKE && matches!(self.session, Session::Server(_)) {
                return Err(Error::InvalidMessage(InvalidMessage::InvalidContentType).into_io());
            }
            self.handshake_started = true;
        }
        let processed = self.process_records(buffers, buffer, pending);
        let sent = self.send(&mut buffers.output);
        let read = processed.map_err(IntoIo::into_io)?;
        sent.map(|()| read)
    }

    /// Reads up to `wanted` bytes of ciphertext from the stream.
    fn receive(&mut self, input: &mut CiphertextIn, wanted: usize) -> io::Result<usize> {
        let max_bytes = match self.session {
            Session::Server(_) if self.is_established => CIPHERTEXT_BYTES_MAX,
            _ => INCOMING_BYTES_MAX,
        };
        if input.filled > max_bytes {
            return Err(Error::InvalidMessage(InvalidMessage::MessageTooLarge).into_io());
        }
        loop {
            match self.stream.read(input.reserve(wanted)) {
                Ok(n) => {
                    input.filled += n;
                    return Ok(n);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends the records in `output` and saves whatever the stream does not accept. That also applies after
    /// an error, so that no later record is sent behind a gap.
    fn send(&mut self, output: &mut CiphertextOut) -> io::Result<()> {
        let records = &output.bytes[..std::mem::take(&mut output.filled)];
        let (mut sent, mut result) = (0, Ok(()));
        while result.is_ok() && self.outgoing.is_empty() && sent < records.len() {
            match self.stream.write(&records[sent..]) {
                Ok(0) => result = Err(ErrorKind::WriteZero.into()),
                Ok(n) => sent += n,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => result = Err(error),
            }
        }
        self.outgoing.extend_from_slice(&records[sent..]);
        result
    }

    /// Sends the saved ciphertext.
    fn flush(&mut self) -> io::Result<()> {
        while !self.outgoing.is_empty() {
            match self.stream.write(&self.outgoing) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(n) if n == self.outgoing.len() => self.outgoing = Vec::new(),
                Ok(n) => drop(self.outgoing.drain(..n)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

trait IntoIo {
    fn into_io(self) -> io::Error;
}

impl IntoIo for Error {
    fn into_io(self) -> io::Error {
        io::Error::new(ErrorKind::InvalidData, self)
    }
}

/// Describes a connection error for the operator, naming the relevant options.
pub fn describe_error(error: &io::Error) -> String {
    let Some(error) = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) else {
        return match error.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionAborted => {
                "the peer closed the connection".to_owned()
            }
            ErrorKind::TimedOut => "timed out".to_owned(),
            _ => io_error_text(error),
        };
    };
    describe_tls_error(error)
}

fn describe_tls_error(error: &Error) -> String {
    let text: &str = match error {
        Error::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }) => {
            "the peer's certificate has expired. Renew it with: openssl x509 -req -in NAME.csr -CA ca.crt \
             -CAkey ca.key -copy_extensions copy -days 365"
        }
        Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => "the peer's certificate is not valid yet (check both clocks)",
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "the peer's certificate is not signed by a CA in tls-ca-cert-file or tls-ca-cert-dir. Add the CA \
             that this command shows: openssl x509 -noout -issuer -in NAME.crt"
        }
        Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        ) => {
            "the key usage of the peer's certificate does not fit its role. Issue it again with: \
             openssl x509 -req -in NAME.csr -CA ca.crt -CAkey ca.key \
             -extfile <(echo extendedKeyUsage=serverAuth,clientAuth)"
        }
        Error::InvalidCertificate(CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id,
            ..
        }) => &format!(
            "the peer's certificate has the unsupported signature {}. Sign it again with: openssl x509 -req \
             -in NAME.csr -CA ca.crt -CAkey ca.key -copy_extensions copy -sha256",
            describe_algorithm(signature_algorithm_id)
        ),
        Error::InvalidCertificate(CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
            signature_algorithm_id,
            public_key_algorithm_id,
        }) => &format!(
            "the peer's certificate has the signature {} from an unsupported key, {}. Issue it again from \
             a CA with an RSA, P-256, P-384 or Ed25519 key",
            describe_algorithm(signature_algorithm_id),
            describe_algorithm(public_key_algorithm_id)
        ),
        Error::InvalidCertificate(CertificateError::Other(cause)) if cause.0.is::<Refusal>() => {
            return cause.to_string();
        }
        Error::NoCertificatesPresented => "the peer sent no certificate, but tls-auth-clients requires one",
        Error::AlertReceived(
            AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::DecryptError,
        ) => "the peer does not trust this server's certificate (tls-cert-file, tls-client-cert-file)",
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "the peer reports that this server's certificate has expired"
        }
        Error::PeerIncompatible(
            PeerIncompatible::Tls12NotOfferedOrEnabled | PeerIncompatible::Tls12NotOffered,
        )
        | Error::AlertReceived(AlertDescription::ProtocolVersion) => {
            "no protocol version in common (tls-protocols)"
        }
        Error::PeerIncompatible(PeerIncompatible::NoCipherSuitesInCommon)
        | Error::AlertReceived(AlertDescription::HandshakeFailure) => {
            "no cipher suite in common (tls-ciphers, tls-ciphersuites)"
        }
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the peer is not using TLS; check that both sides use the right port"
        }
        other => return other.to_string(),
    };
    text.to_owned()
}
