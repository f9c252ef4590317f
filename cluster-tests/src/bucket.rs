//! [`Mock`]: an in-memory S3 server with one bucket, named `b`. Tests can inspect its objects and make requests fail.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use reqwest::Url;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::files;

/// The content of the bucket, and the fault that a test has injected.
#[derive(Default)]
pub struct State {
    pub objects: BTreeMap<String, Vec<u8>>,
    /// Requests whose request line starts with this text fail with this HTTP status.
    pub fault: Option<(&'static str, u16)>,
    pub aborted_uploads: usize,
    /// The parts of each multipart upload, indexed by the upload's ID and keyed by the part number.
    uploads: Vec<BTreeMap<usize, Vec<u8>>>,
}

#[derive(Clone)]
pub struct Mock {
    pub endpoint: String,
    state: Arc<Mutex<State>>,
}

impl Mock {
    pub async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mock = Self { endpoint: format!("http://{}", listener.local_addr()?), state: Arc::default() };

        let server = mock.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(server.clone().serve(BufReader::new(stream)));
            }
        });

        Ok(mock)
    }

    /// Starts a server whose bucket has a copy of the files below `root`.
    pub async fn start_with_files(root: &Path) -> Result<Self> {
        let mock = Self::start().await?;
        for file in files::walk(root)?.iter().filter(|path| path.is_file()) {
            let key = file.strip_prefix(root)?.display().to_string();
            mock.state().objects.insert(key, std::fs::read(file)?);
        }
        Ok(mock)
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic")
    }

    /// Returns the object keys that contain `part`.
    pub fn keys_with(&self, part: &str) -> Vec<String> {
        self.state().objects.keys().filter(|key| key.contains(part)).cloned().collect()
    }

    /// Answers the one request of a connection.
    async fn serve(self, mut stream: BufReader<TcpStream>) -> Result<()> {
        let mut head = String::new();
        // The head ends with an empty line, which is only "\r\n".
        while stream.read_line(&mut head).await? > 2 {}

        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap_or("0");
        let mut body = vec![0; length.parse()?];
        stream.read_exact(&mut body).await?;

        let (mut status, mut body) = self.state().answer(&head, body).context("a request")?;
        let mut fields = "etag: \"1\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nconnection: close".to_owned();
        let range = if status == 200 { find_range(&head, body.len()) } else { None };
        match range {
            Some(range) if range.is_empty() => {
                status = 416;
                body = "<Error><Code>InvalidRange</Code></Error>".into();
            }
            Some(range) => {
                status = 206;
                fields = format!("{fields}\r\ncontent-range: bytes {}-{}/{}", range.start(), range.end(), body.len());
                body = body[range].to_vec();
            }
            None => {}
        }

        let mut response =
            format!("HTTP/1.1 {status} X\r\n{fields}\r\ncontent-length: {}\r\n\r\n", body.len()).into_bytes();
        if !head.starts_with("HEAD ") {
            response.extend(body);
        }
        Ok(stream.write_all(&response).await?)
    }
}

/// Returns the byte range that a request asks for, limited to an object of `length` bytes.
fn find_range(head: &str, length: usize) -> Option<RangeInclusive<usize>> {
    let (first, last) = head.lines().find_map(|line| line.strip_prefix("range: bytes="))?.split_once('-')?;
    let first: usize = first.parse().ok()?;
    let last: usize = last.parse().ok()?;
    Some(first..=last.min(length.checked_sub(1)?))
}

impl State {
    /// Lists the objects below the prefix in `query`. With a delimiter, each directory is one entry.
    fn list(&self, query: &str) -> Option<String> {
        let url = Url::parse(&format!("s3://b/{query}")).ok()?;
        let parameters: BTreeMap<String, String> = url.query_pairs().into_owned().collect();
        let prefix = parameters.get("prefix").map_or("", String::as_str);

        let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
        let mut entries = BTreeSet::new();
        for (key, bytes) in &self.objects {
            let Some(rest) = key.strip_prefix(prefix) else { continue };
            entries.insert(match rest.split_once('/') {
                Some((directory, _)) if parameters.contains_key("delimiter") => {
                    format!("<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>")
                }
                _ => format!("<Contents><Key>{key}</Key><Size>{}</Size>{time}</Contents>", bytes.len()),
            });
        }

        Some(format!("<ListBucketResult>{}</ListBucketResult>", entries.into_iter().collect::<String>()))
    }

    /// Executes a request, and returns the status and the body of the response. Returns `None` for a malformed request.
    fn answer(&mut self, head: &str, body: Vec<u8>) -> Option<(u16, Vec<u8>)> {
        if let Some((start, status)) = self.fault
            && head.starts_with(start)
        {
            // The error quotes the request, as those of Amazon S3 do.
            let error = format!("<Error><Code>Fault</Code><Message>planted</Message><Request>{head}</Request></Error>");
            return Some((status, error.into()));
        }

        let (method, rest) = head.split_once(" /b")?;
        let key = rest.split(' ').next()?.trim_start_matches('/');

        if let Some(source) = head.lines().find_map(|line| line.strip_prefix("x-amz-copy-source: b/")) {
            let Some(content) = self.objects.get(source).cloned() else { return Some((404, Vec::new())) };
            self.objects.insert(key.to_owned(), content);
            return Some((200, "<CopyObjectResult/>".into()));
        }

        let url = Url::parse(&format!("s3://b/{key}")).ok()?;
        let number = |name: &str| url.query_pairs().find(|pair| pair.0 == name)?.1.parse::<usize>().ok();
        let answer = match method {
            "GET" if key.starts_with('?') => self.list(key)?.into_bytes(),
            "GET" | "HEAD" => {
                return Some(self.objects.get(key).map_or_else(|| (404, Vec::new()), |bytes| (200, bytes.clone())));
            }
            "POST" if key.contains("uploadId=") => {
                let parts = std::mem::take(self.uploads.get_mut(number("uploadId")?)?);
                self.objects.insert(key.split('?').next()?.to_owned(), Vec::from_iter(parts.into_values()).concat());
                "<Result><ETag>1</ETag></Result>".into()
            }
            "POST" => {
                self.uploads.push(BTreeMap::new());
                format!("<Result><UploadId>{}</UploadId></Result>", self.uploads.len() - 1).into()
            }
            // Like a bucket with Object Lock, the mock demands a signed `Content-MD5` header.
            "PUT" if !head.contains(&format!("content-md5: {}\r\n", STANDARD.encode(Md5::digest(&body)))) => {
                return Some((400, "<Error><Code>InvalidRequest</Code></Error>".into()));
            }
            "PUT" if !head.contains("SignedHeaders=content-md5;") => {
                return Some((403, "<Error><Code>AccessDenied</Code></Error>".into()));
            }
            "PUT" if key.contains("uploadId=") => {
                self.uploads.get_mut(number("uploadId")?)?.insert(number("partNumber")?, body);
                Vec::new()
            }
            "PUT" => {
                self.objects.insert(key.to_owned(), body);
                Vec::new()
            }
            // DELETE, of an object or of a multipart upload.
            _ => {
                if let Some(id) = number("uploadId") {
                    self.uploads.get_mut(id)?.clear();
                    self.aborted_uploads += 1;
                }
                self.objects.remove(key);
                Vec::new()
            }
        };

        Some((200, answer))
    }
}
