//! The kernel memory of sockets, which counts toward a container's limit.

use std::ffi::c_int;
use std::os::fd::RawFd;

/// The bytes that the kernel allocates for an idle connection: the socket, its file and its epoll entry.
pub const CONNECTION: u64 = 4096;

/// The least that the kernel charges for a packet. Every connection can receive one at the same instant, for example
/// when an application exits.
pub const PACKET: u64 = 4096;

/// The bytes that the kernel has allocated for a socket's unread and unacknowledged data, or 0 if it does not say.
#[must_use]
#[cfg(target_os = "linux")]
pub fn queued_bytes(socket: RawFd) -> usize {
    let mut values = [0_u32; 8];
    let mut length = size_of_val(&values) as libc::socklen_t;
    #[expect(unsafe_code, reason = "the kernel checks the descriptor, and writes at most `length` bytes")]
    unsafe {
        libc::getsockopt(
            socket,
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            values.as_mut_ptr().cast(),
            &raw mut length,
        );
    }
    let value = |index: c_int| values.get(index as usize).map_or(0, |bytes| *bytes as usize);
    value(libc::SK_MEMINFO_RMEM_ALLOC) + value(libc::SK_MEMINFO_WMEM_QUEUED)
}

/// Only Linux has cgroups.
#[must_use]
#[cfg(not(target_os = "linux"))]
pub fn queued_bytes(_: RawFd) -> usize {
    0
}

/// Limits the unsent data that the kernel accepts for a socket. It would otherwise grow to several megabytes for each
/// slow reader. Data in flight is not limited, so this costs no throughput.
pub fn limit_send_queue(socket: RawFd) {
    const BYTES: c_int = 192 << 10;
    #[cfg(target_os = "linux")]
    set_option(socket, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, &BYTES);
}

/// Makes the kernel free a socket's queues as soon as it is closed, instead of trying to send them for minutes.
pub fn discard_on_close(socket: RawFd) {
    set_option(socket, libc::SOL_SOCKET, libc::SO_LINGER, &libc::linger { l_onoff: 1, l_linger: 0 });
}

/// Errors are ignored, because the socket may not be a TCP socket.
fn set_option<T>(socket: RawFd, level: c_int, name: c_int, value: &T) {
    #[expect(unsafe_code, reason = "the kernel checks the descriptor, and reads only the bytes of `value`")]
    unsafe {
        libc::setsockopt(
            socket,
            level,
            name,
            std::ptr::from_ref(value).cast(),
            size_of::<T>() as libc::socklen_t,
        );
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn a_peer_that_does_not_read_occupies_a_limited_queue() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (receiver, _) = listener.accept().unwrap();
        assert_eq!(queued_bytes(sender.as_raw_fd()), 0);
        limit_send_queue(sender.as_raw_fd());
        sender.set_nonblocking(true).unwrap();
        while sender.write(&[0; 4096]).is_ok() {}
        receiver.peek(&mut [0]).unwrap();
        assert!((4096..1 << 20).contains(&queued_bytes(sender.as_raw_fd())));
        assert!(queued_bytes(receiver.as_raw_fd()) >= 4096);
    }
}
