//! Turns a frame from the kernel into the packets that a network card would send.

use super::frame::{self, CHECKSUM, FIN, FLAGS, IDENTIFICATION, Layout, Offload, PSH, SEQUENCE};

/// Visits each packet. Overwrites the frame, and returns `None` if it is malformed.
pub(super) fn split(frame: &mut [u8], mut visit: impl FnMut(&[u8])) -> Option<()> {
    let (header, packet) = frame.split_first_chunk_mut()?;
    let Offload { transport, partial_checksum, segment_bytes } = Offload::parse(header);
    if segment_bytes == 0 {
        if let Some(at) = partial_checksum {
            frame::complete_checksum(packet.get_mut(transport..)?, at)?;
        }
        visit(packet);
        return Some(());
    }

    let layout = Layout::of(packet, if partial_checksum.is_some() { transport } else { ip_header_bytes(packet)? })?;
    let headers = packet[..layout.payload].to_vec();
    let length = packet.len();
    for (index, offset) in (0..length - layout.payload).step_by(segment_bytes).enumerate() {
        // The headers take the place of what was visited already, so no payload is copied.
        let end = length.min(offset + layout.payload + segment_bytes);
        let segment = &mut packet[offset..end];
        segment[..layout.payload].copy_from_slice(&headers);

        let sequence = layout.sequence(&headers).wrapping_add(offset as u32);
        segment[layout.tcp + SEQUENCE..][..4].copy_from_slice(&sequence.to_be_bytes());
        if end < length {
            segment[layout.tcp + FLAGS] &= !(FIN | PSH);
        }
        if layout.is_ipv4 {
            frame::set(segment, IDENTIFICATION, frame::get(&headers, IDENTIFICATION).wrapping_add(index as u16));
        }

        layout.fit_headers(segment);
        frame::complete_checksum(&mut segment[layout.tcp..], CHECKSUM)?;
        visit(segment);
    }
    Some(())
}

/// The kernel does not say where TCP starts in segments that a network card has joined and verified.
fn ip_header_bytes(packet: &[u8]) -> Option<usize> {
    packet.first().map(|first| if first >> 4 == 4 { usize::from(first & 0x0f) * 4 } else { frame::IPV6_BYTES })
}
