//! [`Mock`]: an S3 store in memory with the bucket `b`, which fails on request.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

#[derive(Default)]
pub(super) struct State {
    pub(super) objects: BTreeMap<String, Vec<u8>>,
    /// The start of request lines, and the status that they get.
    pub(super) fault: Option<(&'static str, u16)>,
    pub(super) aborted_uploads: usize,
}

#[derive(Clone)]
pub(crate) struct Mock {
    pub(super) endpoint: String,
    state: Arc<Mutex<State>>,
}

impl Mock {
    pub(super) async fn start() -> Result<Self> {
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

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic")
    }

    pub(super) fn keys_with(&self, part: &str) -> Vec<String> {
        self.state().objects.keys().filter(|key| key.contains(part)).cloned().collect()
    }

    async fn serve(self, mut stream: BufReader<TcpStream>) -> Result<()> {
        let mut head = String::new();
        while stream.read_line(&mut head).await? > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap_or("0");
        let mut body = vec![0; length.parse()?];
        stream.read_exact(&mut body).await?;
        let (status, body) = self.state().answer(&head, body).context("a request")?;
        let fields = "etag: \"1\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nconnection: close";
        let head = format!("HTTP/1.1 {status} X\r\n{fields}\r\ncontent-length: {}\r\n\r\n", body.len());
        Ok(stream.write_all(&[head.into_bytes(), body].concat()).await?)
    }
}

impl State {
    fn answer(&mut self, head: &str, body: Vec<u8>) -> Option<(u16, Vec<u8>)> {
        if let Some((_, status)) = self.fault.filter(|(start, _)| head.starts_with(start)) {
            // Amazon's errors repeat the request too.
            let error = format!("<Error><Code>Fault</Code><Message>planted</Message><Request>{head}</Request></Error>");
            return Some((status, error.into()));
        }
        let (method, rest) = head.split_once(" /b")?;
        let key = rest.split(' ').next()?.trim_start_matches('/');
        let answer = match method {
            "GET" if key.starts_with('?') => {
                let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
                let objects = self.objects.iter().map(|(key, bytes)| (key, bytes.len()));
                let all = objects
                    .map(|(key, size)| format!("<Contents><Key>{key}</Key><Size>{size}</Size>{time}</Contents>"));
                format!("<ListBucketResult>{}</ListBucketResult>", all.collect::<String>()).into()
            }
            "GET" => {
                return Some(self.objects.get(key).map_or_else(|| (404, Vec::new()), |bytes| (200, bytes.clone())));
            }
            "POST" => "<Result><UploadId>1</UploadId></Result>".into(),
            // As a bucket with Object Lock.
            "PUT" if !head.contains(&format!("content-md5: {}\r\n", STANDARD.encode(Md5::digest(&body)))) => {
                return Some((400, "<Error><Code>InvalidRequest</Code></Error>".into()));
            }
            "PUT" if !head.contains("SignedHeaders=content-md5;") => {
                return Some((403, "<Error><Code>AccessDenied</Code></Error>".into()));
            }
            "PUT" => {
                self.objects.insert(key.to_owned(), body);
                Vec::new()
            }
            _ => {
                self.aborted_uploads += usize::from(key.contains("?uploadId="));
                self.objects.remove(key);
                Vec::new()
            }
        };
        Some((200, answer))
    }
}
