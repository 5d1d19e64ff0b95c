//! Queries the IP addresses of the local network interfaces.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ptr;

/// Returns true if `ip` belongs to this host. A successful `bind` is not proof, because
/// `net.ipv4.ip_nonlocal_bind` allows binding to any address.
pub fn is_local_ip(ip: IpAddr) -> bool {
    let mut first = ptr::null_mut();
    // SAFETY: the call writes only to `first`.
    if ip.is_loopback() || unsafe { libc::getifaddrs(&mut first) } != 0 {
        return ip.is_loopback();
    }
    let (mut next, mut found) = (first, false);
    // SAFETY: the list is null-terminated and stays valid until `freeifaddrs`.
    while let Some(interface) = unsafe { next.as_ref() } {
        // SAFETY: `ifa_addr` is null or points to a socket address of the size implied by its family.
        found |= unsafe { ip_of(interface.ifa_addr) } == Some(ip);
        next = interface.ifa_next;
    }
    // SAFETY: `first` came from `getifaddrs`, and no references into the list remain.
    unsafe { libc::freeifaddrs(first) };
    found
}

/// Extracts the IP address from a socket address. Returns `None` for null and for other address families.
///
/// # Safety
/// `address` must be null or point to a socket address of the size implied by its family.
unsafe fn ip_of(address: *const libc::sockaddr) -> Option<IpAddr> {
    // SAFETY: the caller guarantees that `address` is null or points to a valid socket address.
    let family = i32::from(unsafe { address.as_ref() }?.sa_family);
    // SAFETY: `address` is not null, and the caller guarantees that it is large enough for the struct of its
    // family.
    unsafe {
        match family {
            libc::AF_INET => {
                let ip = address.cast::<libc::sockaddr_in>().read_unaligned().sin_addr;
                Some(Ipv4Addr::from(ip.s_addr.to_ne_bytes()).into())
            }
            libc::AF_INET6 => {
                let ip = address.cast::<libc::sockaddr_in6>().read_unaligned().sin6_addr;
                Some(Ipv6Addr::from(ip.s6_addr).into())
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::UdpSocket;

    #[test]
    fn recognizes_local_addresses() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("an address");
        assert!(is_local_ip(ip("127.0.0.2")) && is_local_ip(ip("::1")));
        // These ranges are reserved for documentation.
        assert!(!is_local_ip(ip("192.0.2.1")) && !is_local_ip(ip("2001:db8::1")));
    }

    #[test]
    #[ignore = "needs default-route"]
    fn recognizes_the_address_of_an_interface() {
        // Connecting a UDP socket sends nothing, but the kernel picks a source address if there is a route.
        let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
        socket.connect("192.0.2.1:9").expect("this host has a default route");
        assert!(is_local_ip(socket.local_addr().expect("it is bound").ip()));
    }
}
