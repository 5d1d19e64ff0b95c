//! Reads from or writes to several clients with one system call, for the main thread and the I/O threads. A
//! transfer that fails has the length 0. The ordinary path then repeats it, and so finds the cause.

use super::connection::Connection;
use super::poller::Poller;
use aikv_db::client_id::ClientIndex;
use aikv_sys::uring::{SOCKETS_MAX, TransferLengths};

/// Input of up to this many bytes counts as short. A short input holds too few requests to overlap their
/// cache misses, so prefetching the keys of just one such input gains little.
pub(super) const SHORT_INPUT: usize = 256;
/// Buffer size per client in a batched read.
pub(super) const BATCH_READ_BYTES: usize = 2048;
/// A single transfer is cheaper without a batch.
const BATCH_MIN: usize = 2;

/// Reads from those of up to `N` clients that `find` returns, and that have probably sent only a short
/// request. Returns the input for each position in `indexes`, or `None` without a batch. The caller must pass
/// the length of each input that is not empty to [`Connection::record_read`].
#[inline]
pub(super) fn receive<'a, 'b, P: Poller<Socket: 'a>, const N: usize>(
    poller: &mut P,
    indexes: &[ClientIndex],
    buffers: &'b mut [u8],
    find: impl Fn(ClientIndex) -> Option<&'a Connection<P::Socket>>,
) -> Option<[&'b [u8]; N]> {
    if indexes.len() < BATCH_MIN || !poller.can_batch() {
        return None;
    }
    debug_assert!(
        indexes.iter().enumerate().all(|(i, a)| indexes[..i].iter().all(|b| a.position() != b.position())),
        "two reads of one socket would reorder its input"
    );
    let (mut sockets, mut count) = ([None; N], 0);
    for (socket, index) in sockets.iter_mut().zip(indexes) {
        *socket = find(*index).filter(|it| it.expects_short_input()).and_then(Connection::batchable_socket);
        count += usize::from(socket.is_some());
    }
    if count < BATCH_MIN {
        return None;
    }
    let reads = sockets.iter().flatten().zip(buffers.chunks_mut(BATCH_READ_BYTES));
    let lengths = poller.receive(reads.map(|(socket, buffer)| (&**socket, buffer)));
    let mut inputs = buffers.chunks(BATCH_READ_BYTES).zip(&lengths).map(|(buffer, len)| &buffer[..*len]);
    Some(sockets.map(|socket| socket.and_then(|_| inputs.next()).unwrap_or_default()))
}

/// Sends the first of `count` outputs, as far as `output_at` returns them and their connections allow it.
/// Each must have a connection of its own. Returns the size of the batch and the bytes sent of each output,
/// or `None` without a batch.
#[inline]
pub(super) fn send<'a, P: Poller<Socket: 'a>>(
    poller: &mut P,
    count: usize,
    output_at: impl Fn(usize) -> Option<(&'a Connection<P::Socket>, &'a [u8])>,
) -> Option<(usize, TransferLengths)> {
    let send_at =
        |i| output_at(i).and_then(|(connection, bytes)| Some((connection.batchable_socket()?, bytes)));
    if count < BATCH_MIN || !poller.can_batch() || !(0..BATCH_MIN).all(|i| send_at(i).is_some()) {
        return None;
    }
    let mut batched = 0;
    let sent = poller.send((0..count.min(SOCKETS_MAX)).map_while(send_at).inspect(|_| batched += 1));
    Some((batched, sent))
}
