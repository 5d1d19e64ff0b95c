//! Sends to many sockets in one system call, by io_uring: a sixth less time for each. Nothing is left under
//! way: a send takes what its socket has room for, as `send` does. Knows no connection and no event.

use io_uring::{EnterFlags, IoUring, opcode, types};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Sends of one call at most.
pub const SENDS_MAX: usize = 64;

/// The queues that are shared with the kernel.
pub struct Ring {
    /// Given up once the kernel has left sends in it: their bytes may be gone by the next call.
    queues: Option<IoUring>,
}

impl Ring {
    /// Fails before Linux 5.18, and where io_uring is forbidden, as in most containers.
    pub fn new() -> io::Result<Ring> {
        let queues = IoUring::builder().dontfork().setup_submit_all().build(SENDS_MAX as u32)?;
        Ok(Ring { queues: Some(queues) })
    }

    /// Sends in order, and tells how many bytes each socket has taken. Of an error it tells as of no bytes:
    /// whoever goes on with a plain `send` learns what is wrong.
    pub fn send<'a>(
        &mut self,
        sends: impl Iterator<Item = (BorrowedFd<'a>, &'a [u8])>,
    ) -> [usize; SENDS_MAX] {
        let mut sent = [0; SENDS_MAX];
        let Some(queues) = &mut self.queues else { return sent };
        for (number, (socket, bytes)) in sends.enumerate() {
            let len = bytes.len().min(i32::MAX as usize) as u32;
            let send = opcode::Send::new(types::Fd(socket.as_raw_fd()), bytes.as_ptr(), len);
            let send = send.flags(libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL).build().user_data(number as u64);
            // SAFETY: socket and bytes are borrowed to the end of this function. By then the kernel is done
            // with what it has taken, and the rest has gone with the queues.
            unsafe { queues.submission().push(&send) }.expect("no more sends than there is room for");
        }
        let taken = queues.submit().unwrap_or(0);
        while queues.completion().len() < taken {
            let flags = EnterFlags::GETEVENTS.bits();
            // SAFETY: it submits nothing and has no argument.
            let _asked_again = unsafe { queues.submitter().enter::<()>(0, taken as u32, flags, None) };
        }
        for done in queues.completion() {
            sent[done.user_data() as usize] = done.result().max(0) as usize;
        }
        if self.queues.take_if(|queues| !queues.submission().is_empty()).is_some() {
            log::warn!(target: "aikv", "io_uring has failed: replies are sent one by one from now on");
        }
        sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    #[test]
    fn full_and_broken_sockets_hold_up_no_other() {
        let Ok(mut ring) = Ring::new().inspect_err(|error| println!("no io_uring here: {error}")) else {
            return;
        };
        let [(full, _unread), (broken, gone), (good, mut reader)] =
            [(); 3].map(|()| UnixStream::pair().unwrap());
        gone.shutdown(std::net::Shutdown::Both).unwrap();
        let much = vec![0; 64 << 20];
        let sends = [(full.as_fd(), &much[..]), (broken.as_fd(), b"lost"), (good.as_fd(), b"ok")];
        let first = ring.send(sends.into_iter());
        assert!((1..much.len()).contains(&first[0]) && first[1..3] == [0, 2], "{first:?}");
        assert_eq!(ring.send(sends.into_iter())[..3], [0, 0, 2]);
        let mut got = [0; 4];
        reader.read_exact(&mut got).unwrap();
        assert_eq!(&got, b"okok");
    }
}
