//! [`Document`]: a discovery or OpenAPI document, held as separately compressed parts.
//!
//! The parts can be concatenated to one gzip stream. So documents can share parts, and a change requires compressing
//! only the changed part.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use bytes::Bytes;
use flate2::{Compress, Compression, Crc, Decompress, FlushCompress, FlushDecompress};
use ring::digest::{Context, SHA256};

/// Header of a gzip file without a name or time.
const GZIP: &[u8] = &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// The last block of a deflate stream. It is empty.
const END: [u8; 2] = [3, 0];
const BUFFER_BYTES: usize = 32 << 10;

/// One compressed part of a document.
pub(super) struct Packed {
    deflated: Bytes,
    crc: Crc,
    /// The size before compression.
    length: usize,
    digest: ring::digest::Digest,
}

/// A writer that compresses its input into one part.
pub(super) struct Packer {
    compress: Compress,
    deflated: Vec<u8>,
    crc: Crc,
    length: usize,
    digest: Context,
}

impl Packer {
    /// Returns a packer behind a buffer, because JSON is written in very small pieces.
    pub(super) fn buffered() -> BufWriter<Self> {
        let packer = Self {
            compress: Compress::new(Compression::default(), false),
            deflated: Vec::new(),
            crc: Crc::new(),
            length: 0,
            digest: Context::new(&SHA256),
        };
        BufWriter::with_capacity(BUFFER_BYTES, packer)
    }

    fn deflate(&mut self, mut input: &[u8], flush: FlushCompress) -> io::Result<()> {
        loop {
            self.deflated.reserve(BUFFER_BYTES);
            let before = self.compress.total_in();
            self.compress.compress_vec(input, &mut self.deflated, flush)?;
            let read = usize::try_from(self.compress.total_in() - before).unwrap_or(usize::MAX);
            input = input.get(read..).unwrap_or_default();

            // If the buffer is full, there may be more output.
            if input.is_empty() && self.deflated.len() < self.deflated.capacity() {
                return Ok(());
            }
        }
    }

    fn finish(mut self) -> io::Result<Packed> {
        // After a full flush another part can follow: the stream is at a byte boundary, and later data does not refer
        // to earlier data.
        self.deflate(&[], FlushCompress::Full)?;
        self.deflated.shrink_to_fit();

        let Self { deflated, crc, length, digest, .. } = self;
        Ok(Packed { deflated: deflated.into(), crc, length, digest: digest.finish() })
    }
}

impl Write for Packer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.deflate(bytes, FlushCompress::None)?;
        self.crc.update(bytes);
        self.digest.update(bytes);
        self.length += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Clone)]
pub(super) struct Document {
    parts: Arc<[Arc<Packed>]>,
    /// The SHA-256 of the text, or of the parts' digests if there are several parts, in hexadecimal. It serves as the
    /// ETag and as OpenAPI's `hash`.
    digest: Arc<str>,
}

impl Document {
    pub(super) fn finish(packer: BufWriter<Packer>) -> io::Result<Self> {
        let packer = packer.into_inner().map_err(io::IntoInnerError::into_error)?;
        Ok(Self::from_parts(vec![Arc::new(packer.finish()?)]))
    }

    /// Returns a document with a short text that is not worth compressing, in deflate's *stored* blocks.
    pub(super) fn stored(text: &[u8]) -> Self {
        let mut deflated = Vec::with_capacity(text.len() + 8);
        for block in text.chunks(usize::from(u16::MAX)) {
            let length = u16::try_from(block.len()).unwrap_or(u16::MAX);
            deflated.push(0);
            deflated.extend(length.to_le_bytes());
            deflated.extend((!length).to_le_bytes());
            deflated.extend(block);
        }

        let mut crc = Crc::new();
        crc.update(text);
        let digest = ring::digest::digest(&SHA256, text);
        Self::from_parts(vec![Arc::new(Packed { deflated: deflated.into(), crc, length: text.len(), digest })])
    }

    /// Concatenates documents.
    pub(super) fn join<'a>(documents: impl IntoIterator<Item = &'a Self>) -> Self {
        Self::from_parts(documents.into_iter().flat_map(|document| document.parts.iter().cloned()).collect())
    }

    fn from_parts(parts: Vec<Arc<Packed>>) -> Self {
        let digest = match parts.as_slice() {
            [only] => only.digest,
            several => {
                let mut digest = Context::new(&SHA256);
                for part in several {
                    digest.update(part.digest.as_ref());
                }
                digest.finish()
            }
        };
        Self { parts: parts.into(), digest: hex::encode_upper(digest).into() }
    }

    pub(super) fn digest(&self) -> &Arc<str> {
        &self.digest
    }

    /// The size without compression, in bytes.
    pub(super) fn length(&self) -> usize {
        self.parts.iter().map(|part| part.length).sum()
    }

    /// The size in memory, in bytes.
    pub(super) fn packed_length(&self) -> usize {
        self.parts.iter().map(|part| part.deflated.len()).sum()
    }

    /// Returns the document as a gzip file, in pieces.
    pub(super) fn gzip(&self) -> Vec<Bytes> {
        let mut crc = Crc::new();
        let mut pieces = vec![Bytes::from_static(GZIP)];
        for part in &*self.parts {
            crc.combine(&part.crc);
            pieces.push(part.deflated.clone());
        }

        let tail = [&END[..], &crc.sum().to_le_bytes(), &crc.amount().to_le_bytes()].concat();
        pieces.push(tail.into());
        pieces
    }

    /// Returns an iterator that decompresses the document piece by piece.
    pub(super) fn plain(&self) -> PlainPieces {
        PlainPieces { document: self.clone(), part: 0, read: 0, decompress: Decompress::new(false) }
    }
}

pub(super) struct PlainPieces {
    document: Document,
    /// The index of the part that is being decompressed.
    part: usize,
    /// The compressed bytes of that part that have been read.
    read: usize,
    decompress: Decompress,
}

impl Iterator for PlainPieces {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut out = Vec::with_capacity(2 * BUFFER_BYTES);
        while out.len() < out.capacity() {
            let Some(part) = self.document.parts.get(self.part) else { break };
            let total_in_before = self.decompress.total_in();
            let length_before = out.len();
            let input = part.deflated.get(self.read..).unwrap_or_default();
            if let Err(error) = self.decompress.decompress_vec(input, &mut out, FlushDecompress::None) {
                self.part = usize::MAX;
                return Some(Err(error.into()));
            }
            let read = usize::try_from(self.decompress.total_in() - total_in_before).unwrap_or(usize::MAX);

            self.read += read;
            if self.read >= part.deflated.len() && out.len() < out.capacity() {
                self.part += 1;
                self.read = 0;
            } else if read == 0 && out.len() == length_before {
                self.part = usize::MAX;
                return Some(Err(io::Error::other("a compressed document ends early")));
            }
        }

        (!out.is_empty()).then(|| Ok(out.into()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn text(words: usize, seed: usize) -> String {
        (0..words).map(|at| format!("{} ", (at * 7919 + seed) % 1009)).collect()
    }

    fn pack(text: &str) -> Document {
        let mut packer = Packer::buffered();
        packer.write_all(text.as_bytes()).expect("packed");
        Document::finish(packer).expect("packed")
    }

    /// A joined document is the concatenation of its texts, for clients with and without gzip.
    #[test]
    fn parts_follow_each_other() {
        let texts = [text(3, 1), text(200_000, 2), String::new(), text(50_000, 3), text(1, 4)];
        let mut packed: Vec<Document> = texts.iter().map(|text| pack(text)).collect();
        let stored = text(30_000, 5);
        packed.insert(2, Document::stored(stored.as_bytes()));
        packed.push(Document::stored(b""));
        let joined = Document::join(&packed);
        let whole = [&*texts[0], &texts[1], &stored, &texts[2], &texts[3], &texts[4]].concat();

        assert_eq!(joined.length(), whole.len());
        let plain: Vec<u8> = joined.plain().flat_map(|piece| piece.expect("unpacked")).collect();
        assert!(plain == whole.as_bytes());

        let gzip = joined.gzip().concat();
        assert!(gzip.len() < whole.len() / 2);
        let mut read = String::new();
        let mut decoder = flate2::read::GzDecoder::new(&*gzip);
        decoder.read_to_string(&mut read).expect("a gzip file");
        assert!(read == whole);
    }

    /// The digest depends on the content of every part.
    #[test]
    fn digests() {
        let a = pack("a");
        let b = pack("b");
        assert_eq!(&**pack("a").digest(), "CA978112CA1BBDCAFAC231B39A23DC4DA786EFF8147C4E72B9807785AFEE48BB");
        assert_ne!(Document::join([&a, &b]).digest(), Document::join([&b, &a]).digest());
        assert_eq!(Document::join([&a, &b]).digest(), Document::join([&pack("a"), &pack("b")]).digest());
    }
}
