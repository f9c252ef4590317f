//! [`HeaderReader`] decompresses and parses the headers of SPDY streams. All header blocks of a connection form one
//! zlib stream, with a preset dictionary that both sides know.

use std::sync::LazyLock;

use bytes::{Buf, BufMut};
use zlib_rs::{Inflate, InflateError, InflateFlush};

use crate::spdy::frame::FrameError;

/// The maximum size of a decompressed block. The blocks of real clients have about a hundred bytes, and each open
/// stream keeps its headers.
const BLOCK_MAX: usize = 4 * 1024;

/// The words of the dictionary that are prefixed with their length. `|` stands for a space.
const WORDS: &str = "options head post put delete trace accept accept-charset accept-encoding accept-language \
    accept-ranges age allow authorization cache-control connection content-base content-encoding content-language \
    content-length content-location content-md5 content-range content-type date etag expect expires from host if-match \
    if-modified-since if-none-match if-range if-unmodified-since last-modified location max-forwards pragma \
    proxy-authenticate proxy-authorization range referer retry-after server te trailer transfer-encoding upgrade \
    user-agent vary via warning www-authenticate method get status 200|OK version HTTP/1.1 url public set-cookie \
    keep-alive origin";
/// The rest of the dictionary.
const TEXT: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505\
    203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden\
    404 Not Found500 Internal Server Error501 Not Implemented503 Service Unavailable\
    Jan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMT\
    chunked,text/html,image/png,image/jpg,image/gif,application/xml,application/xhtml+xml,text/plain,text/javascript,\
    publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0.";

/// The dictionary of SPDY/3.
pub(super) static DICTIONARY: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut dictionary = Vec::new();
    for word in WORDS.split(' ') {
        let length = u32::try_from(word.len()).unwrap_or_default();
        dictionary.extend_from_slice(&length.to_be_bytes());
        dictionary.extend_from_slice(word.replace('|', " ").as_bytes());
    }
    dictionary.extend_from_slice(TEXT.as_bytes());
    dictionary
});

/// The headers of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Headers(pub(crate) Vec<(String, String)>);

impl Headers {
    /// Returns the first value of a header. `name` must be in lower case.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        let (_, values) = self.0.iter().find(|(found, _)| found == name)?;
        values.split('\0').next()
    }

    /// Encodes the headers as an uncompressed block.
    pub(super) fn block(&self) -> Vec<u8> {
        let mut block = Vec::new();
        block.put_u32(u32::try_from(self.0.len()).unwrap_or_default());
        for text in self.0.iter().flat_map(|(name, value)| [name, value]) {
            block.put_u32(u32::try_from(text.len()).unwrap_or_default());
            block.put_slice(text.as_bytes());
        }
        block
    }

    fn parse(mut block: &[u8]) -> Result<Self, FrameError> {
        let count = block.try_get_u32().map_err(|_short| FrameError::Headers)?;
        let mut headers = Self::default();
        for _ in 0..count {
            let name = text(&mut block)?;
            let value = text(&mut block)?;
            if name != name.to_lowercase() || headers.get(&name).is_some() {
                return Err(FrameError::Headers);
            }
            headers.0.push((name, value));
        }

        if block.is_empty() { Ok(headers) } else { Err(FrameError::Headers) }
    }
}

/// Reads a text that is prefixed with its length.
fn text(block: &mut &[u8]) -> Result<String, FrameError> {
    let length = block.try_get_u32().map_err(|_short| FrameError::Headers)?;
    let length = usize::try_from(length).map_err(|_long| FrameError::Headers)?;
    let (text, rest) = block.split_at_checked(length).ok_or(FrameError::Headers)?;
    *block = rest;
    String::from_utf8(text.to_vec()).map_err(|_binary| FrameError::Headers)
}

pub(super) struct HeaderReader {
    inflate: Inflate,
}

impl HeaderReader {
    pub(super) fn new() -> Self {
        Self { inflate: Inflate::new(true, 15) }
    }

    /// Reads the next block of the connection.
    pub(super) fn read(&mut self, mut compressed: &[u8]) -> Result<Headers, FrameError> {
        let mut block = Vec::new();
        let mut chunk = [0; 4096];
        loop {
            let read = self.inflate.total_in();
            let written = self.inflate.total_out();
            let result = self.inflate.decompress(compressed, &mut chunk, InflateFlush::NoFlush);
            let read = usize::try_from(self.inflate.total_in() - read).map_err(|_never| FrameError::Headers)?;
            let written = usize::try_from(self.inflate.total_out() - written).map_err(|_never| FrameError::Headers)?;
            compressed = compressed.get(read..).unwrap_or_default();

            match result {
                Ok(_) => {}
                Err(InflateError::NeedDict { .. }) => {
                    self.inflate.set_dictionary(&DICTIONARY).map_err(|_other| FrameError::Headers)?;
                    continue;
                }
                Err(_) => return Err(FrameError::Headers),
            }

            block.extend_from_slice(chunk.get(..written).unwrap_or_default());
            if block.len() > BLOCK_MAX {
                return Err(FrameError::TooLarge);
            }

            // The block is complete only if the chunk was not filled. After a full chunk, more output may follow.
            if written < chunk.len() {
                return if compressed.is_empty() { Headers::parse(&block) } else { Err(FrameError::Headers) };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The Adler-32 checksum identifies the dictionary on the wire.
    #[test]
    fn the_dictionary_is_that_of_spdy_3() {
        let sums = DICTIONARY.iter().fold((1_u32, 0_u32), |(a, b), byte| {
            let a = (a + u32::from(*byte)) % 65_521;
            (a, (b + a) % 65_521)
        });
        assert_eq!(DICTIONARY.len(), 1423);
        assert_eq!(sums.1 << 16 | sums.0, 0xe3c6_a7c2);
    }

    #[test]
    fn malformed_blocks_are_refused() {
        let field = |name: &str, value: &str| {
            let length = |text: &str| u32::try_from(text.len()).expect("short").to_be_bytes();
            [&length(name)[..], name.as_bytes(), &length(value), value.as_bytes()].concat()
        };
        let block = |count: u32, fields: &[Vec<u8>]| [&count.to_be_bytes()[..], &fields.concat()].concat();

        let port = field("port", "80\x0081");
        let upper = field("Port", "80");
        let headers = Headers::parse(&block(1, std::slice::from_ref(&port))).expect("headers");
        assert_eq!(headers.get("port"), Some("80"));
        assert_eq!(headers.get("streamtype"), None);

        for malformed in [
            Vec::new(),
            block(1, &[]),
            block(u32::MAX, std::slice::from_ref(&port)),
            block(0, std::slice::from_ref(&port)),
            block(2, &[port.clone(), port.clone()]),
            block(1, &[upper]),
            block(1, &[vec![0xff; 8]]),
            block(1, &[vec![0, 0, 0, 1, 0xff, 0, 0, 0, 0]]),
        ] {
            assert!(matches!(Headers::parse(&malformed), Err(FrameError::Headers)), "{malformed:?}");
        }
    }
}
