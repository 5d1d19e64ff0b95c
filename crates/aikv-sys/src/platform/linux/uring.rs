//! The io_uring behind [`crate::uring`].

use crate::log;
use crate::uring::{SOCKETS_MAX, TransferLengths};
use io_uring::{EnterFlags, IoUring, opcode, squeue, types};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// An io_uring instance for synchronous batches of socket operations.
pub struct UringBatch {
    /// `None` once a submission has left unsubmitted entries in the queue. The ring cannot be reused after
    /// that, because those entries point to buffers that may be freed before the next call.
    uring: Option<IoUring>,
}

impl UringBatch {
    /// Creates the ring.
    ///
    /// # Errors
    /// Fails before Linux 5.18 and where io_uring is forbidden, as in most containers.
    pub fn new() -> io::Result<UringBatch> {
        let uring = IoUring::builder().dontfork().setup_submit_all().build(SOCKETS_MAX as u32)?;
        Ok(UringBatch { uring: Some(uring) })
    }

    /// Sends in order and returns the number of bytes that each socket accepted.
    pub fn send<'a>(&mut self, sends: impl Iterator<Item = (BorrowedFd<'a>, &'a [u8])>) -> TransferLengths {
        let entries = sends.map(|(socket, bytes)| {
            let send = opcode::Send::new(types::Fd(socket.as_raw_fd()), bytes.as_ptr(), length_of(bytes));
            send.flags(libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL).build()
        });
        // SAFETY: the sockets and buffers stay borrowed until this function returns.
        unsafe { self.run(entries) }
    }

    /// Receives in order and returns the number of bytes read from each socket.
    pub fn receive<'a>(
        &mut self,
        reads: impl Iterator<Item = (BorrowedFd<'a>, &'a mut [u8])>,
    ) -> TransferLengths {
        let entries = reads.map(|(socket, buffer)| {
            let (socket, len) = (types::Fd(socket.as_raw_fd()), length_of(buffer));
            opcode::Recv::new(socket, buffer.as_mut_ptr(), len).flags(libc::MSG_DONTWAIT).build()
        });
        // SAFETY: the sockets and buffers stay borrowed until this function returns, and the borrows of the
        // buffers are exclusive.
        unsafe { self.run(entries) }
    }

    /// Submits the entries and waits for their completions.
    ///
    /// # Safety
    /// The descriptors and buffers of the entries must stay valid, and reserved for the kernel, until this
    /// function returns.
    unsafe fn run(&mut self, entries: impl Iterator<Item = squeue::Entry>) -> TransferLengths {
        let mut lengths = [0; SOCKETS_MAX];
        let Some(uring) = &mut self.uring else { return lengths };
        for (index, entry) in entries.enumerate() {
            // SAFETY: the caller keeps the buffers valid until this function returns. By then every submitted
            // entry has completed, and any unsubmitted entry has been dropped with the ring.
            unsafe { uring.submission().push(&entry.user_data(index as u64)) }.expect("batch fits queue");
        }
        let submitted = uring.submit().unwrap_or(0);
        while uring.completion().len() < submitted {
            let flags = EnterFlags::GETEVENTS.bits();
            // SAFETY: this call submits no entries and passes no argument pointer.
            let _retried_by_loop = unsafe { uring.submitter().enter::<()>(0, submitted as u32, flags, None) };
        }
        for completion in uring.completion() {
            lengths[completion.user_data() as usize] = completion.result().max(0) as usize;
        }
        if self.uring.take_if(|uring| !uring.submission().is_empty()).is_some() {
            log::warn!("io_uring submission failed; falling back to one system call per socket");
        }
        lengths
    }
}

fn length_of(bytes: &[u8]) -> u32 {
    bytes.len().min(i32::MAX as usize) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    #[test]
    #[ignore = "needs io_uring"]
    fn full_or_broken_socket_does_not_block_others() {
        let mut ring = UringBatch::new().expect("the kernel allows io_uring");
        let [(full, _unread), (broken, gone), (good, reader)] = [(); 3].map(|()| UnixStream::pair().unwrap());
        gone.shutdown(std::net::Shutdown::Both).unwrap();
        let large = vec![0; 64 << 20];
        let sends = [(full.as_fd(), &large[..]), (broken.as_fd(), b"lost"), (good.as_fd(), b"ok")];
        let first = ring.send(sends.into_iter());
        assert!((1..large.len()).contains(&first[0]) && first[1..3] == [0, 2], "{first:?}");
        assert_eq!(ring.send(sends.into_iter())[..3], [0, 0, 2]);
        let mut buffers = [[0; 5]; 3];
        let reads = [&full, &broken, &reader].map(AsFd::as_fd).into_iter();
        assert_eq!(ring.receive(reads.zip(buffers.iter_mut().map(|buffer| &mut buffer[..])))[..3], [0, 0, 4]);
        assert_eq!(&buffers[2], b"okok\0");
    }
}
