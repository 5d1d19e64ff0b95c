//! Sends to many sockets, or reads from them, in one system call, by io_uring: a sixth less time for each.
//! Nothing is left under way: each does what its socket allows at once, as `send` and `recv` do. An error is
//! told as no bytes: whoever goes on the plain way learns what is wrong. Knows no connection and no event.

use io_uring::{EnterFlags, IoUring, opcode, squeue, types};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Sockets of one call at most.
pub const SOCKETS_MAX: usize = 64;

/// Bytes that were moved, for each socket of a call.
pub type Lengths = [usize; SOCKETS_MAX];

/// The queues that are shared with the kernel.
pub struct Ring {
    /// Given up once the kernel has left work in it: its bytes may be gone by the next call.
    queues: Option<IoUring>,
}

impl Ring {
    /// Fails before Linux 5.18, and where io_uring is forbidden, as in most containers.
    pub fn new() -> io::Result<Ring> {
        let queues = IoUring::builder().dontfork().setup_submit_all().build(SOCKETS_MAX as u32)?;
        Ok(Ring { queues: Some(queues) })
    }

    /// Sends in order, and tells how many bytes each socket has taken.
    pub fn send<'a>(&mut self, sends: impl Iterator<Item = (BorrowedFd<'a>, &'a [u8])>) -> Lengths {
        let entries = sends.map(|(socket, bytes)| {
            let send = opcode::Send::new(types::Fd(socket.as_raw_fd()), bytes.as_ptr(), length_of(bytes));
            send.flags(libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL).build()
        });
        // SAFETY: sockets and bytes are borrowed to the end of this function.
        unsafe { self.run(entries) }
    }

    /// Reads in order, and tells how many bytes each socket has given.
    pub fn receive<'a>(&mut self, reads: impl Iterator<Item = (BorrowedFd<'a>, &'a mut [u8])>) -> Lengths {
        let entries = reads.map(|(socket, room)| {
            let (socket, len) = (types::Fd(socket.as_raw_fd()), length_of(room));
            opcode::Recv::new(socket, room.as_mut_ptr(), len).flags(libc::MSG_DONTWAIT).build()
        });
        // SAFETY: sockets and rooms are borrowed to the end of this function, the rooms exclusively.
        unsafe { self.run(entries) }
    }

    /// # Safety
    /// What the entries point to is theirs until this returns.
    unsafe fn run(&mut self, entries: impl Iterator<Item = squeue::Entry>) -> Lengths {
        let mut lengths = [0; SOCKETS_MAX];
        let Some(queues) = &mut self.queues else { return lengths };
        for (number, entry) in entries.enumerate() {
            // SAFETY: at the end the kernel is done with what it has taken; the rest goes with the queues.
            unsafe { queues.submission().push(&entry.user_data(number as u64)) }.expect("there is room");
        }
        let taken = queues.submit().unwrap_or(0);
        while queues.completion().len() < taken {
            let flags = EnterFlags::GETEVENTS.bits();
            // SAFETY: it submits nothing and has no argument.
            let _asked_again = unsafe { queues.submitter().enter::<()>(0, taken as u32, flags, None) };
        }
        for done in queues.completion() {
            lengths[done.user_data() as usize] = done.result().max(0) as usize;
        }
        if self.queues.take_if(|queues| !queues.submission().is_empty()).is_some() {
            log::warn!(target: "aikv", "io_uring has failed: sockets are served one by one from now on");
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
    fn full_and_broken_sockets_hold_up_no_other() {
        let Ok(mut ring) = Ring::new().inspect_err(|error| println!("no io_uring here: {error}")) else {
            return;
        };
        let [(full, _unread), (broken, gone), (good, reader)] = [(); 3].map(|()| UnixStream::pair().unwrap());
        gone.shutdown(std::net::Shutdown::Both).unwrap();
        let much = vec![0; 64 << 20];
        let sends = [(full.as_fd(), &much[..]), (broken.as_fd(), b"lost"), (good.as_fd(), b"ok")];
        let first = ring.send(sends.into_iter());
        assert!((1..much.len()).contains(&first[0]) && first[1..3] == [0, 2], "{first:?}");
        assert_eq!(ring.send(sends.into_iter())[..3], [0, 0, 2]);
        let mut rooms = [[0; 5]; 3];
        let reads = [&full, &broken, &reader].map(AsFd::as_fd).into_iter();
        assert_eq!(ring.receive(reads.zip(rooms.iter_mut().map(|room| &mut room[..])))[..3], [0, 0, 4]);
        assert_eq!(&rooms[2], b"okok\0");
    }
}
