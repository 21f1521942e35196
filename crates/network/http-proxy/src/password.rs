//! Compares a password with a hash of an htpasswd file.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{Algorithm, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};

/// About a quarter of a second. Each step doubles the time.
const BCRYPT_COST_MAX: u32 = 12;
const SHA_CRYPT_ROUNDS_MAX: usize = 100_000;
const SHA1_BYTES: usize = 20;
const CRYPT_ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// A hash of an unknown kind matches no password.
pub(crate) fn matches(password: &[u8], hash: &str) -> bool {
    let equal = |a: &[u8], b: &[u8]| verify_slices_are_equal(a, b).is_ok();
    if let Some(plain) = hash.strip_prefix("{PLAIN}") {
        return equal(password, plain.as_bytes());
    }
    if let Some(encoded) = hash.strip_prefix("{SHA}").or_else(|| hash.strip_prefix("{SSHA}")) {
        let decoded = STANDARD.decode(encoded).unwrap_or_default();
        let Some((sum, salt)) = decoded.split_at_checked(SHA1_BYTES) else { return false };
        return equal(sum, digest(&SHA1_FOR_LEGACY_USE_ONLY, &[password, salt].concat()).as_ref());
    }
    match Vec::from_iter(hash.splitn(4, '$'))[..] {
        ["", kind @ ("apr1" | "1"), salt, sum] if salt.len() <= 8 => {
            equal(sum.as_bytes(), &md5_crypt(password, format!("${kind}$").as_bytes(), salt.as_bytes()))
        }
        ["", "2a" | "2b" | "2y", cost, _] if cost.parse().is_ok_and(|cost: u32| cost <= BCRYPT_COST_MAX) => {
            bcrypt::verify(password, hash).unwrap_or(false)
        }
        ["", kind @ ("5" | "6"), first, rest] => {
            let (rounds, (salt, sum)) =
                first.strip_prefix("rounds=").zip(rest.split_once('$')).unwrap_or(("5000", (first, rest)));
            let algorithm = if kind == "5" { &SHA256 } else { &SHA512 };
            let rounds =
                rounds.parse::<usize>().ok().filter(|rounds| *rounds <= SHA_CRYPT_ROUNDS_MAX && salt.len() <= 16);
            rounds.is_some_and(|rounds| equal(sum.as_bytes(), &sha_crypt(algorithm, password, salt.as_bytes(), rounds)))
        }
        _ => false,
    }
}

/// Source: Ulrich Drepper's "Unix crypt using SHA-256 and SHA-512".
fn sha_crypt(algorithm: &'static Algorithm, password: &[u8], salt: &[u8], rounds: usize) -> Vec<u8> {
    let sha = |parts: &[&[u8]]| digest(algorithm, &parts.concat()).as_ref().to_vec();
    let cycled = |sum: &[u8], length: usize| Vec::from_iter(sum.iter().copied().cycle().take(length));
    let alternate = sha(&[password, salt, password]);
    let bits = (0..usize::BITS - password.len().leading_zeros()).map(|bit| (password.len() >> bit) & 1);
    let tail = Vec::from_iter(bits.map(|bit| if bit == 1 { &alternate[..] } else { password })).concat();
    let mut sum = sha(&[password, salt, &cycled(&alternate, password.len()), &tail]);

    let password = &cycled(&sha(&[&password.repeat(password.len())]), password.len())[..];
    let salt = &cycled(&sha(&[&salt.repeat(16 + usize::from(sum[0]))]), salt.len())[..];
    for round in 0..rounds {
        sum = sha(&round_input(round, password, salt, &sum));
    }

    // Each group has one byte of each third, in an order that rotates.
    let third = sum.len() / 3;
    let turn = if sum.len() == 32 { 2 } else { 1 };
    let groups = (0..third).map(|group| Vec::from_iter((0..3).map(|at| group + (at + group * turn) % 3 * third)));
    groups.chain([Vec::from_iter((3 * third..sum.len()).rev())]).flat_map(|group| encode(&sum, &group)).collect()
}

fn round_input<'a>(round: usize, password: &'a [u8], salt: &'a [u8], sum: &'a [u8]) -> [&'a [u8]; 4] {
    let (first, last) = if round % 2 == 1 { (password, sum) } else { (sum, password) };
    [
        first,
        if round.is_multiple_of(3) { &[] } else { salt },
        if round.is_multiple_of(7) { &[] } else { password },
        last,
    ]
}

/// Encodes the bytes at some positions.
fn encode(sum: &[u8], group: &[usize]) -> Vec<u8> {
    let value = group.iter().fold(0, |value, at| (value << 8) | usize::from(sum[*at]));
    (0..=group.len()).map(|digit| CRYPT_ALPHABET[(value >> (6 * digit)) & 63]).collect()
}

/// The algorithm of FreeBSD's `crypt`, which Apache uses with another magic string.
fn md5_crypt(password: &[u8], magic: &[u8], salt: &[u8]) -> Vec<u8> {
    let md5 = |parts: &[&[u8]]| -> [u8; 16] { Md5::digest(parts.concat()).into() };
    let alternate = Vec::from_iter(md5(&[password, salt, password]).into_iter().cycle().take(password.len()));
    let bits = (0..usize::BITS - password.len().leading_zeros()).map(|bit| (password.len() >> bit) & 1);
    let tail = Vec::from_iter(bits.map(|bit| if bit == 1 { 0 } else { password[0] }));
    let mut sum = md5(&[password, magic, salt, &alternate, &tail]);
    for round in 0..1000 {
        sum = md5(&round_input(round, password, salt, &sum));
    }
    let groups: [&[usize]; 6] = [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    groups.into_iter().flat_map(|group| encode(&sum, group)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashes come from `openssl passwd`, and from Python's `crypt` and `hashlib`.
    #[test]
    fn knows_the_hashes_of_htpasswd() {
        for hash in [
            "$apr1$saltsalt$kZB5.nqAdweEaXSAjLXvD1",
            "$1$saltsalt$BANIpbs0odoJu7do7O/T3/",
            "$2y$04$abcdefghijklmnopqrstuuenF1b4vya0nd.CKyTHkg5mjM.qO5U4S",
            "$5$saltsalt$Li4k/ANCyC5MEb6Ve4gbqf2ORNDuXcl6PMs8qxS7tU1",
            "$6$rounds=1000$saltsalt$0SCPkqNWC1AiqUh9ti2imfWbMi3aGAtTOa5UvsTZrtG4zlhRHJ0wgsVnduq/UZA7oBF6doCZegsr2dKnmb/Sh0",
            "{SHA}Ue98MT/+Asm6keu1EDPXapRA9y4=",
            "{SSHA}7L6eo64mwa1qFhIh76cJ2r/MXKFzYWx0",
            "{PLAIN}a password of more than 16 bytes",
        ] {
            assert!(matches(b"a password of more than 16 bytes", hash), "{hash}");
            assert!(!matches(b"another", hash) && !matches(b"", hash), "{hash}");
        }
        let costly = "$2y$31$abcdefghijklmnopqrstuuabcdefghijklmnopqrstuvwxyzABCDE";
        for hash in ["", "secret", "{SHA}", "$apr1$", "$2y$04$é", costly] {
            assert!(!matches(b"secret", hash) && !matches(b"", hash), "{hash}");
        }
    }
}
