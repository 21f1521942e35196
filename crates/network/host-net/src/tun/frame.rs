//! The headers of what a TUN device carries: `virtio_net_hdr`, IP and TCP. Source: `linux/virtio_net.h`, RFC 1071.

pub(super) const HEADER_BYTES: usize = 10;
pub(super) const PACKET_BYTES_MAX: usize = 65_535;
/// The length in an IPv6 header does not count that header.
pub(super) const BYTES_MAX: usize = HEADER_BYTES + IPV6_BYTES + PACKET_BYTES_MAX;
/// The sizes of headers without options.
pub(super) const IPV4_BYTES: usize = 20;
pub(super) const IPV6_BYTES: usize = 40;
const TCP_BYTES: usize = 20;
pub(super) const PROTOCOL_TCP: u8 = 6;

/// Offsets in the IPv4 header.
pub(super) const IDENTIFICATION: usize = 4;
const IPV4_CHECKSUM: usize = 10;
/// Offsets in the TCP header.
pub(super) const SEQUENCE: usize = 4;
const DATA_OFFSET: usize = 12;
pub(super) const FLAGS: usize = 13;
pub(super) const CHECKSUM: usize = 16;
/// TCP's flags.
pub(super) const FIN: u8 = 0x01;
pub(super) const PSH: u8 = 0x08;
pub(super) const ACK: u8 = 0x10;

const NEEDS_CHECKSUM: u8 = 1;
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;

/// The work that the sender of a frame has left undone.
pub(super) struct Offload {
    /// Where the transport header starts.
    pub transport: usize,
    /// Where in that header a checksum is that covers only the pseudo header so far.
    pub partial_checksum: Option<usize>,
    /// The payload of each TCP segment, or 0 for a single packet.
    pub segment_bytes: usize,
}

impl Offload {
    pub fn parse(header: &[u8; HEADER_BYTES]) -> Self {
        let field = |at: usize| usize::from(u16::from_ne_bytes([header[at], header[at + 1]]));
        let partial_checksum = (header[0] & NEEDS_CHECKSUM != 0).then(|| field(8));
        Self { transport: field(6), partial_checksum, segment_bytes: field(4) }
    }
}

/// Where the parts of a TCP packet start.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Layout {
    pub is_ipv4: bool,
    pub tcp: usize,
    pub payload: usize,
}

impl Layout {
    /// Returns `None` unless the packet has both headers whole, and a payload.
    pub fn of(packet: &[u8], tcp: usize) -> Option<Self> {
        let is_ipv4 = packet.first()? >> 4 == 4;
        let payload = tcp + usize::from(packet.get(tcp + DATA_OFFSET)? >> 4) * 4;
        let has_ip_header = tcp >= if is_ipv4 { IPV4_BYTES } else { IPV6_BYTES };
        (has_ip_header && (tcp + TCP_BYTES..packet.len()).contains(&payload)).then_some(Self { is_ipv4, tcp, payload })
    }

    /// Returns the header of a frame that stands for several segments.
    pub fn header(self, segment_bytes: usize) -> [u8; HEADER_BYTES] {
        let kind = if self.is_ipv4 { GSO_TCPV4 } else { GSO_TCPV6 };
        let fields = [self.payload, segment_bytes, self.tcp, CHECKSUM].map(|field| (field as u16).to_ne_bytes());
        let mut header = [NEEDS_CHECKSUM, kind, 0, 0, 0, 0, 0, 0, 0, 0];
        header[2..].copy_from_slice(fields.as_flattened());
        header
    }

    pub fn sequence(self, packet: &[u8]) -> u32 {
        (u32::from(get(packet, self.tcp + SEQUENCE)) << 16) | u32::from(get(packet, self.tcp + SEQUENCE + 2))
    }

    /// Makes the IP header state the packet's length, and TCP's checksum cover the pseudo header alone.
    pub fn fit_headers(self, packet: &mut [u8]) {
        let length = packet.len();
        if self.is_ipv4 {
            set(packet, 2, length as u16);
            set(packet, IPV4_CHECKSUM, 0);
            let checksum = !sum(&packet[..self.tcp]);
            set(packet, IPV4_CHECKSUM, checksum);
        } else {
            set(packet, 4, (length - IPV6_BYTES) as u16);
        }

        let partial = self.pseudo_header_sum(packet);
        set(packet, self.tcp + CHECKSUM, partial);
    }

    /// Returns whether the length and the checksums are right.
    pub fn is_intact(self, packet: &[u8]) -> bool {
        let has_valid_ip_header = match self.is_ipv4 {
            true => usize::from(get(packet, 2)) == packet.len() && sum(&packet[..self.tcp]) == u16::MAX,
            false => usize::from(get(packet, 4)) + IPV6_BYTES == packet.len(),
        };
        has_valid_ip_header && add(self.pseudo_header_sum(packet), sum(&packet[self.tcp..])) == u16::MAX
    }

    fn pseudo_header_sum(self, packet: &[u8]) -> u16 {
        let addresses = if self.is_ipv4 { &packet[12..IPV4_BYTES] } else { &packet[8..IPV6_BYTES] };
        add(add(sum(addresses), PROTOCOL_TCP.into()), (packet.len() - self.tcp) as u16)
    }
}

/// Extends the partial checksum at `at` over the transport header and the payload.
pub(super) fn complete_checksum(transport: &mut [u8], at: usize) -> Option<()> {
    // To UDP, zero means that there is no checksum.
    let checksum = Some(!sum(transport)).filter(|checksum| *checksum != 0).unwrap_or(u16::MAX);
    transport.get_mut(at..at + 2)?.copy_from_slice(&checksum.to_be_bytes());
    Some(())
}

pub(super) fn get(packet: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([packet[at], packet[at + 1]])
}

pub(super) fn set(packet: &mut [u8], at: usize, value: u16) {
    packet[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

/// The one's complement sum of the 16-bit words.
fn sum(bytes: &[u8]) -> u16 {
    let (words, rest) = bytes.as_chunks::<8>();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);

    let widen = |word: &[u8; 8]| u128::from(u64::from_ne_bytes(*word));
    let mut total = words.iter().map(widen).sum::<u128>() + widen(&last);
    while total > u128::from(u16::MAX) {
        total = (total >> 16) + (total & u128::from(u16::MAX));
    }
    u16::from_be(total as u16)
}

fn add(one: u16, other: u16) -> u16 {
    let (total, carry) = one.overflowing_add(other);
    total + u16::from(carry)
}
