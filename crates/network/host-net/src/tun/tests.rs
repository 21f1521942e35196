//! The rule: splitting what was joined gives the same packets, whatever they are.

use super::coalesce::Coalescer;
use super::frame::{self, ACK, CHECKSUM, IDENTIFICATION, Layout, PSH};
use super::segment::split;

/// Returns a frame whose sequence numbers wrap around.
fn stream(is_ipv4: bool, payload_bytes: usize, segment_bytes: usize) -> (Layout, Vec<u8>) {
    let ip = match is_ipv4 {
        true => vec![0x45, 0, 0, 0, 0xff, 0xff, 0x40, 0, 64, 6, 0, 0, 10, 0, 1, 2, 10, 0, 2, 2],
        false => [&[0x60, 0, 0, 0, 0, 0, 6, 64][..], &[0xfd; 32]].concat(),
    };
    let tcp = [0x80, 0, 0, 80, 0xff, 0xff, 0xff, 0xf0, 0, 0, 0, 1, 0x60, ACK | PSH, 1, 0, 0, 0, 0, 0, 1, 1, 1, 1];
    let payload = Vec::from_iter((0..payload_bytes).map(|index| (index % 251) as u8));

    let mut packet = [&ip[..], &tcp, &payload].concat();
    let layout = Layout::of(&packet, ip.len()).expect("a TCP packet");
    layout.fit_headers(&mut packet);
    (layout, [&layout.header(segment_bytes)[..], &packet].concat())
}

fn packets_of(frames: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut packets = Vec::new();
    for frame in frames {
        split(&mut frame.clone(), |packet| packets.push(packet.to_vec()));
    }
    packets
}

fn frames_of(packets: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut coalescer = Coalescer::default();
    let mut frames = Vec::new();
    packets.iter().for_each(|packet| coalescer.push(packet, |frame| frames.push(frame.to_vec())));
    coalescer.flush(|frame| frames.push(frame.to_vec()));
    frames
}

#[test]
fn a_stream_is_joined_into_the_frame_that_it_came_from() {
    for is_ipv4 in [true, false] {
        for (payload_bytes, segment_bytes) in [(2, 1), (100, 7), (2800, 1400), (65_000, 1401)] {
            let frames = [stream(is_ipv4, payload_bytes, segment_bytes).1];
            let packets = packets_of(&frames);
            assert_eq!(packets.len(), payload_bytes.div_ceil(segment_bytes));
            assert_eq!(frames_of(&packets), frames);
        }
    }
}

#[test]
fn no_altered_or_truncated_segment_is_changed_by_joining() {
    for is_ipv4 in [true, false] {
        let (layout, frame) = stream(is_ipv4, 30, 10);
        let packets = packets_of(&[frame]);
        let check = |middle: &[u8]| {
            let sent = [packets[0].clone(), middle.to_vec(), packets[2].clone()];
            assert_eq!(packets_of(&frames_of(&sent)), sent);
        };

        for (at, bit) in (0..packets[1].len() * 8).map(|bit| (bit / 8, bit % 8)) {
            let mut altered = packets[1].clone();
            altered[at] ^= 1 << bit;
            check(&altered);
            check(&altered[..at]);

            // The identification of a packet that is never fragmented means nothing. Source: RFC 6864.
            if !(IDENTIFICATION..IDENTIFICATION + 2).contains(&at) {
                layout.fit_headers(&mut altered);
                frame::complete_checksum(&mut altered[layout.tcp..], CHECKSUM);
                check(&altered);
            }
        }
    }
}

#[test]
fn no_frame_gives_a_packet_that_is_longer() {
    let frame = stream(true, 30, 10).1;
    for (at, value) in (0..frame.len()).flat_map(|at| (0..=u8::MAX).map(move |value| (at, value))) {
        let mut altered = frame.clone();
        altered[at] = value;
        assert!(packets_of(&[altered[..=at].to_vec(), altered]).iter().all(|packet| packet.len() < frame.len()));
    }
}
