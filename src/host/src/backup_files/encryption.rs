//! Encrypts and decrypts backups. An encrypted backup has this format:
//!
//! ```text
//! "QLTCRYP1" | plain length | length, manifest | length, sealed file key | chunks | SHA-256 of all before it
//! ```
//!
//! Lengths have 8 bytes, big-endian. The *manifest* is the backup's unencrypted description, such as its list of files.
//! A chunk is 64 KiB of the plain backup under AES-256-GCM, with its offset as the nonce. The file key is random. It is
//! *sealed* (encrypted) with the control plane's *root key*, with the preceding header as associated data, so no part
//! can be changed, moved or left out. The checksum reveals damage without the root key.

use std::io::{self, Cursor, Read, Write};

use anyhow::{Context as _, anyhow, ensure};
use quilt_kube_api::{RootKey, seal};
use quilt_storage::Manifest;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use ring::rand::{SecureRandom, SystemRandom};

use super::content::{join_chunks, read_up_to};

const MAGIC: &[u8; 8] = b"QLTCRYP1";
const CHUNK_BYTES: u64 = 64 << 10;
const TAG_BYTES: u64 = 16;
/// The size limit of a field in the header. It is the size limit of a manifest, the largest field.
const FIELD_BYTES_MAX: u64 = 16 << 20;

/// Returns the length of the encrypted backup, and its bytes. `plain` has `length` bytes.
pub fn encrypt<R: Read>(
    root: &RootKey,
    manifest: &Manifest,
    length: u64,
    mut plain: R,
) -> anyhow::Result<(u64, impl Read + use<R>)> {
    let mut file_key = [0; 32];
    SystemRandom::new().fill(&mut file_key).map_err(|_| anyhow!("the system provides no random numbers"))?;

    let manifest = Manifest { root_key: Some(seal::fingerprint(root)), ..manifest.clone() };
    let mut header = encode_description(length, &manifest.encode());
    header.extend(encode_field(&seal::seal(root, &header, &file_key)?));
    let total = (header.len() + SHA256_OUTPUT_LEN) as u64 + length + length.div_ceil(CHUNK_BYTES) * TAG_BYTES;

    let key = import_key(&file_key)?;
    let mut sum = Context::new(&SHA256);
    sum.update(&header);

    // The final `None` stands for the checksum.
    let chunks = list_chunks(length).map(Some).chain([None]).map(move |next| {
        let Some((nonce, size)) = next else { return Ok(sum.clone().finish().as_ref().to_vec().into()) };
        let mut chunk = read_exactly(&mut plain, size)?;
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut chunk)
            .map_err(|_| io::Error::other("cannot encrypt"))?;
        sum.update(&chunk);
        Ok(chunk.into())
    });

    Ok((total, Cursor::new(header).chain(join_chunks(chunks))))
}

/// An encrypted backup whose header was read.
pub struct Encrypted<R> {
    pub manifest: Manifest,
    length: u64,
    /// The part of the header that precedes the sealed key.
    description: Vec<u8>,
    sealed_key: Vec<u8>,
    rest: R,
}

impl<R: Read> Encrypted<R> {
    /// Reads the header. Returns `None` if the input does not begin like an encrypted backup.
    pub fn open(mut rest: R) -> anyhow::Result<Option<Self>> {
        if read_up_to(&mut rest, MAGIC.len() as u64)? != MAGIC {
            return Ok(None);
        }

        let length = read_length(&mut rest)?;
        let manifest = read_field(&mut rest)?;
        let sealed_key = read_field(&mut rest)?;
        let description = encode_description(length, &manifest);
        Ok(Some(Self { manifest: Manifest::decode(&manifest)?, length, description, sealed_key, rest }))
    }

    /// Writes the plain backup to `to`. After an error, the output is incomplete.
    pub fn decrypt(self, root: &RootKey, mut to: impl Write) -> anyhow::Result<()> {
        let key = seal::open(root, &self.description, &self.sealed_key).ok();
        let key = import_key(&key.context("its header is damaged, or it was encrypted with another root key")?)?;
        self.visit_chunks(|nonce, chunk| {
            let plain = key.open_in_place(nonce, Aad::empty(), chunk).ok().context("its content is damaged")?;
            to.write_all(plain).context("cannot write the decrypted copy")
        })
    }

    pub fn verify_checksum(self) -> anyhow::Result<()> {
        self.visit_chunks(|_, _| Ok(()))
    }

    /// Calls `visit` with each encrypted chunk, and then verifies the checksum.
    fn visit_chunks(mut self, mut visit: impl FnMut(Nonce, &mut [u8]) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut sum = Context::new(&SHA256);
        sum.update(&self.description);
        sum.update(&encode_field(&self.sealed_key));

        for (nonce, size) in list_chunks(self.length) {
            let mut chunk = read_exactly(&mut self.rest, size + TAG_BYTES)?;
            sum.update(&chunk);
            visit(nonce, &mut chunk)?;
        }

        let end = read_up_to(&mut self.rest, SHA256_OUTPUT_LEN as u64 + 1)?;
        ensure!(end == sum.finish().as_ref(), "it is damaged: its checksum does not match");
        Ok(())
    }
}

/// Returns the nonce and the plain size of each chunk.
fn list_chunks(length: u64) -> impl Iterator<Item = (Nonce, u64)> {
    (0..length).step_by(CHUNK_BYTES as usize).map(move |offset| {
        let mut nonce = [0; NONCE_LEN];
        nonce[4..].copy_from_slice(&offset.to_be_bytes());
        (Nonce::assume_unique_for_key(nonce), CHUNK_BYTES.min(length - offset))
    })
}

fn import_key(bytes: &[u8]) -> anyhow::Result<LessSafeKey> {
    UnboundKey::new(&AES_256_GCM, bytes).map(LessSafeKey::new).ok().context("its key has a wrong length")
}

fn encode_description(length: u64, manifest: &[u8]) -> Vec<u8> {
    [&MAGIC[..], &length.to_be_bytes(), &encode_field(manifest)].concat()
}

fn encode_field(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u64).to_be_bytes(), bytes].concat()
}

fn read_field(from: &mut impl Read) -> anyhow::Result<Vec<u8>> {
    let length = read_length(from)?;
    ensure!(length <= FIELD_BYTES_MAX, "its header is damaged");
    Ok(read_exactly(from, length)?)
}

fn read_length(from: &mut impl Read) -> anyhow::Result<u64> {
    Ok(u64::from_be_bytes(read_exactly(from, 8)?.as_slice().try_into()?))
}

fn read_exactly(from: &mut impl Read, length: u64) -> io::Result<Vec<u8>> {
    let bytes = read_up_to(from, length)?;
    if bytes.len() as u64 == length { Ok(bytes) } else { Err(io::Error::other("it is incomplete")) }
}

#[cfg(test)]
mod tests {
    use quilt_test_support::Rng;

    use super::*;

    const CHUNK: usize = CHUNK_BYTES as usize;

    fn encrypted(plain: &[u8]) -> Vec<u8> {
        let (length, mut reader) =
            encrypt(&RootKey::new([7; 32]), &Manifest::default(), plain.len() as u64, plain).expect("encrypts");
        let file = read_up_to(&mut reader, u64::MAX).expect("reads");
        assert_eq!(file.len() as u64, length);
        file
    }

    fn decrypted(file: &[u8], key: u8) -> Option<Vec<u8>> {
        let mut plain = Vec::new();
        Encrypted::open(file).ok()??.decrypt(&RootKey::new([key; 32]), &mut plain).ok().map(|()| plain)
    }

    fn has_checksum(file: &[u8]) -> bool {
        Encrypted::open(file).ok().flatten().is_some_and(|file| file.verify_checksum().is_ok())
    }

    #[test]
    fn only_the_root_key_decrypts() {
        for length in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK] {
            let plain = vec![b'x'; length];
            let file = encrypted(&plain);

            assert!(has_checksum(&file));
            assert!(!file.windows(8).any(|part| part == b"xxxxxxxx"));
            assert_ne!(file, encrypted(&plain));
            assert_eq!(decrypted(&file, 7), Some(plain));
            assert_eq!(decrypted(&file, 8), None);
        }
    }

    /// A changed file does not decrypt even if its checksum was recomputed.
    #[test]
    fn every_change_is_refused() {
        let mut rng = Rng::new(1);
        let file = encrypted(&rng.bytes(2 * CHUNK));
        let (body, sum) = file.split_at(file.len() - SHA256_OUTPUT_LEN);
        let chunk = CHUNK + TAG_BYTES as usize;
        let header = body.len() - 2 * chunk;

        let refuse = |changed: &[u8]| {
            assert!(!has_checksum(&[changed, sum].concat()));
            assert_eq!(decrypted(&[changed, ring::digest::digest(&SHA256, changed).as_ref()].concat(), 7), None);
        };

        for at in (0..=header).chain([header + chunk]).chain((0..50).map(|_| rng.index(body.len()))) {
            let mut changed = body.to_vec();
            changed[at] ^= 1 << (at % 8);
            refuse(&changed);
            refuse(&body[..at]);
        }

        refuse(&[&body[..header], &body[header + chunk..], &body[header..header + chunk]].concat());
        refuse(&file);
    }
}
