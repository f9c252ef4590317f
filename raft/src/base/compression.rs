//! Compresses log entries. The controllers write whole objects, so one changed endpoint puts some 40 kB of repetitive
//! JSON into an entry, which each replica has to sync.
//!
//! The compressed form is the original length as four bytes, little-endian, and a zlib stream.

use std::ops::RangeInclusive;

use zlib_rs::{DeflateConfig, InflateConfig, ReturnCode};

/// The sizes that are compressed. A smaller entry would save at most one page of the disk, and a larger one would take
/// the Raft thread too long. The upper bound is part of the format: no longer result is decompressed.
const BYTES: RangeInclusive<usize> = 8 << 10..=256 << 10;
/// The fastest level of zlib.
const LEVEL: i32 = 1;

/// Returns `None` if the size is not one that is compressed, or if less than a quarter would be saved.
pub(crate) fn compress(bytes: &[u8]) -> Option<Vec<u8>> {
    if !BYTES.contains(&bytes.len()) {
        return None;
    }

    let length = u32::try_from(bytes.len()).ok()?.to_le_bytes();
    let mut room = vec![0; bytes.len() / 4 * 3];
    let (stream, code) = zlib_rs::compress_slice(&mut room, bytes, DeflateConfig::new(LEVEL));
    (code == ReturnCode::Ok).then(|| [&length[..], stream].concat())
}

/// Returns the length that [`decompress`] gives, or `None` if the bytes are damaged.
pub(crate) fn read_length(compressed: &[u8]) -> Option<usize> {
    let length = usize::try_from(u32::from_le_bytes(*compressed.first_chunk()?)).ok()?;
    (length <= *BYTES.end()).then_some(length)
}

/// Returns `None` if the bytes are damaged.
pub(crate) fn decompress(compressed: &[u8]) -> Option<Vec<u8>> {
    let length = read_length(compressed)?;
    let stream = compressed.get(size_of::<u32>()..)?;

    let mut bytes = vec![0; length];
    let (filled, code) = zlib_rs::decompress_slice(&mut bytes, stream, InflateConfig::default());
    let is_whole = code == ReturnCode::Ok && filled.len() == length;
    is_whole.then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_text(bytes: usize) -> Vec<u8> {
        let endpoints = (0..).flat_map(|number| format!(r#"{{"ip":"10.0.0.{number}","ready":true}},"#).into_bytes());
        endpoints.take(bytes).collect()
    }

    #[test]
    fn text_of_the_compressed_sizes_comes_back() {
        for bytes in [*BYTES.start(), 40_000, *BYTES.end()] {
            let text = make_text(bytes);
            let compressed = compress(&text).expect("it repeats itself");
            assert!(compressed.len() < bytes / 4, "{} of {bytes} bytes", compressed.len());
            assert_eq!(read_length(&compressed), Some(bytes));
            assert_eq!(decompress(&compressed), Some(text));
        }
    }

    #[test]
    fn other_sizes_and_random_bytes_are_left_alone() {
        let random = (0_u32..4_000).flat_map(|seed| xxhash_rust::xxh3::xxh3_64(&seed.to_le_bytes()).to_le_bytes());
        for bytes in [make_text(BYTES.start() - 1), make_text(BYTES.end() + 1), random.collect()] {
            assert_eq!(compress(&bytes), None, "{} bytes", bytes.len());
        }
    }

    #[test]
    fn damage_gives_no_other_bytes() {
        let text = make_text(*BYTES.start());
        let compressed = compress(&text).expect("it repeats itself");
        for at in 0..compressed.len() {
            assert_eq!(decompress(&compressed[..at]), None, "cut at {at}");

            let mut changed = compressed.clone();
            changed[at] ^= 0x41;
            assert!(decompress(&changed).is_none_or(|bytes| bytes == text), "changed at {at}");
        }
    }
}
