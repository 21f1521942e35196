//! Joins consecutive segments of a TCP stream into one frame for the kernel. Source: the conditions of `tcp_gro_receive`.

use super::frame::{
    ACK, CHECKSUM, FLAGS, HEADER_BYTES, IPV4_BYTES, IPV6_BYTES, Layout, PACKET_BYTES_MAX, PROTOCOL_TCP, PSH, SEQUENCE,
};

const DONT_FRAGMENT: u8 = 0x40;

/// The frame that is being built.
#[derive(Default)]
pub(super) struct Coalescer {
    frame: Vec<u8>,
    /// The first packet's layout and the size of its payload, if others may follow it.
    first: Option<(Layout, usize)>,
}

impl Coalescer {
    /// Adds a packet. Calls `write` with the frame so far if the packet does not continue it.
    pub fn push(&mut self, packet: &[u8], write: impl FnOnce(&[u8])) {
        let layout = plain_segment(packet);
        if let Some(layout) = layout.filter(|layout| self.is_continued_by(packet, *layout)) {
            self.frame[HEADER_BYTES + layout.tcp + FLAGS] = packet[layout.tcp + FLAGS];
            return self.frame.extend_from_slice(&packet[layout.payload..]);
        }

        self.flush(write);
        self.frame.resize(HEADER_BYTES, 0);
        self.frame.extend_from_slice(packet);
        self.first = layout.map(|layout| (layout, packet.len() - layout.payload));
    }

    pub fn flush(&mut self, write: impl FnOnce(&[u8])) {
        let Some((header, packet)) = self.frame.split_first_chunk_mut() else { return };
        if let Some((layout, segment_bytes)) = self.first.take()
            && packet.len() > layout.payload + segment_bytes
        {
            *header = layout.header(segment_bytes);
            layout.fit_headers(packet);
        }

        write(&self.frame);
        self.frame.clear();
    }

    fn is_continued_by(&self, next: &[u8], layout: Layout) -> bool {
        let Some((_, segment_bytes)) = self.first.filter(|first| first.0 == layout) else { return false };
        let Layout { is_ipv4, tcp, payload } = layout;
        let joined = &self.frame[HEADER_BYTES..];
        let has_ended = joined[tcp + FLAGS] & PSH != 0 || !(joined.len() - payload).is_multiple_of(segment_bytes);
        let fits = next.len() - payload <= segment_bytes.min(PACKET_BYTES_MAX.saturating_sub(joined.len()));
        let is_next = layout.sequence(next) == layout.sequence(joined).wrapping_add((joined.len() - payload) as u32);

        // All but the length, the identification, the sequence number, the flags and the checksums.
        let of_ip = if is_ipv4 { [0..2, 6..10, 12..tcp] } else { [0..4, 6..8, 8..tcp] };
        let of_tcp = [0..SEQUENCE, SEQUENCE + 4..FLAGS, FLAGS + 1..CHECKSUM, CHECKSUM + 2..payload - tcp];
        let mut fields = of_ip.into_iter().chain(of_tcp.map(|field| tcp + field.start..tcp + field.end));
        !has_ended && fits && is_next && fields.all(|field| joined[field.clone()] == next[field])
    }
}

/// The kernel does not verify the checksums of a joined frame, so a damaged segment stays alone.
fn plain_segment(packet: &[u8]) -> Option<Layout> {
    let tcp = match *packet {
        [0x45, _, _, _, _, _, DONT_FRAGMENT, 0, _, PROTOCOL_TCP, ..] => IPV4_BYTES,
        [0x60..=0x6f, _, _, _, _, _, PROTOCOL_TCP, ..] => IPV6_BYTES,
        _ => return None,
    };
    Layout::of(packet, tcp).filter(|layout| packet[tcp + FLAGS] & !PSH == ACK && layout.is_intact(packet))
}
