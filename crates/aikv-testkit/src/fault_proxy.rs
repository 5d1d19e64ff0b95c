//! A TCP proxy that can cut its connections on demand. Replicas connect through the proxy, because its port
//! stays the same when the server restarts on another port. The proxy's threads run until the test process
//! exits.

use crate::retry_interrupted;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

/// Budget value that disables the scheduled cut.
const UNLIMITED: u64 = u64::MAX;

/// A TCP proxy for injecting connection failures.
pub struct FaultProxy {
    /// The port on which the proxy listens.
    pub port: u16,
    state: Arc<ProxyState>,
}

struct ProxyState {
    /// The server port to which new connections are forwarded.
    target: AtomicU16,
    /// How many more bytes the server may send before all connections are cut.
    byte_budget: AtomicU64,
    open: Mutex<Vec<TcpStream>>,
}

impl FaultProxy {
    /// Starts a proxy. Call [`FaultProxy::set_target`] before connecting to it.
    pub fn start() -> FaultProxy {
        let port = super::port::free_port();
        let listener = TcpListener::bind(("127.0.0.1", port)).expect("a free port");
        let state = ProxyState {
            target: AtomicU16::new(0),
            byte_budget: AtomicU64::new(UNLIMITED),
            open: Mutex::default(),
        };
        let state = Arc::new(state);
        let thread_state = Arc::clone(&state);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                thread_state.accept(client);
            }
        });
        FaultProxy { port, state }
    }

    /// Forwards new connections to this port.
    pub fn set_target(&self, port: u16) {
        self.state.target.store(port, Ordering::SeqCst);
    }

    /// Closes all connections. New ones are accepted immediately.
    pub fn cut(&self) {
        self.state.cut();
    }

    /// Closes all connections after the server has sent `bytes` more bytes.
    pub fn cut_after(&self, bytes: u64) {
        self.state.byte_budget.store(bytes, Ordering::SeqCst);
    }

    /// Cancels the cut that [`FaultProxy::cut_after`] scheduled.
    pub fn cancel_cut(&self) {
        self.state.byte_budget.store(UNLIMITED, Ordering::SeqCst);
    }
}

impl ProxyState {
    fn open(&self) -> MutexGuard<'_, Vec<TcpStream>> {
        self.open.lock().expect("lock is not poisoned")
    }

    fn cut(&self) {
        for stream in self.open().drain(..) {
            let _already_closed = stream.shutdown(Shutdown::Both);
        }
    }

    fn accept(self: &Arc<Self>, client: TcpStream) {
        let Ok(server) = TcpStream::connect(("127.0.0.1", self.target.load(Ordering::SeqCst))) else {
            return;
        };
        let copy = |stream: &TcpStream| stream.try_clone().expect("clone socket");
        for stream in [&client, &server] {
            stream.set_nodelay(true).expect("a socket option");
            self.open().push(copy(stream));
        }
        let (to_server, to_client) = ((copy(&client), copy(&server)), (server, client));
        for ((from, to), from_server) in [(to_server, false), (to_client, true)] {
            let state = Arc::clone(self);
            thread::spawn(move || state.forward(from, to, from_server));
        }
    }

    fn forward(&self, mut from: TcpStream, mut to: TcpStream, from_server: bool) {
        let mut chunk = [0; 16 * 1024];
        while let Ok(len @ 1..) = retry_interrupted(|| from.read(&mut chunk)) {
            let left = if from_server { self.consume_budget(len as u64) } else { UNLIMITED };
            let passed = len.min(usize::try_from(left).unwrap_or(usize::MAX));
            if to.write_all(&chunk[..passed]).is_err() {
                break;
            }
            if left <= len as u64 {
                self.cut();
            }
        }
        let _already_closed = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
    }

    /// Subtracts `bytes` from the budget and returns the previous budget. An exhausted budget becomes
    /// unlimited.
    fn consume_budget(&self, bytes: u64) -> u64 {
        let order = (Ordering::SeqCst, Ordering::SeqCst);
        let previous = self.byte_budget.fetch_update(order.0, order.1, |left| match left {
            UNLIMITED => None,
            left if left <= bytes => Some(UNLIMITED),
            left => Some(left - bytes),
        });
        previous.unwrap_or(UNLIMITED)
    }
}
