//! TLS session resumption with stateless tickets. Clients store the tickets, which only this server can
//! decrypt, so sessions take no server memory. Ticket keys rotate periodically and whenever the certificates
//! are reloaded.

use rustls::Error;
use rustls::crypto::GetRandomFailed;
use rustls::crypto::ring::Ticketer;
use rustls::server::ProducesTickets;
use rustls::ticketer::TicketRotator;
use std::sync::Arc;

/// Returns a ticket producer whose tickets are valid for at least `seconds` and at most twice as long.
pub(super) fn rotating_ticketer(seconds: u32) -> Result<Arc<dyn ProducesTickets>, Error> {
    let fresh = || match Ticketer::new() {
        Ok(tickets) => Ok(Box::new(TicketerAdapter(tickets)) as Box<dyn ProducesTickets>),
        Err(_) => Err(GetRandomFailed),
    };
    Ok(Arc::new(TicketRotator::new(seconds, fresh)?))
}

/// Adapts the default rustls ticketer for use in a [`TicketRotator`], which limits the lifetime of tickets to
/// the configured time.
#[derive(Debug)]
struct TicketerAdapter(Arc<dyn ProducesTickets>);

impl ProducesTickets for TicketerAdapter {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        self.0.lifetime()
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.0.encrypt(plain)
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        self.0.decrypt(ticket)
    }
}
