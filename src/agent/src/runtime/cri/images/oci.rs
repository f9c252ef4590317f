//! Builds an image of one layer in memory, in the format of the Open Container Initiative (OCI). The same files always
//! give the same digest.

use std::io::{self, Write};
use std::path::Path;

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

/// The annotation with the full name of an image in an archive.
pub(super) const NAME_ANNOTATION: &str = "io.containerd.image.name";

/// A tar file in memory. Its paths are relative, and their parents are implied.
pub(crate) struct Layer(Builder<Vec<u8>>);

impl Layer {
    pub(crate) fn new() -> Self {
        Self(Builder::new(Vec::new()))
    }

    pub(crate) fn add_file(&mut self, path: impl AsRef<Path>, mode: u32, content: &[u8]) -> io::Result<()> {
        self.0.append_data(&mut header(EntryType::Regular, mode, content.len()), path, content)
    }

    pub(super) fn add_directory(&mut self, path: &str, mode: u32) -> io::Result<()> {
        self.0.append_data(&mut header(EntryType::Directory, mode, 0), path, io::empty())
    }

    pub(super) fn add_link(&mut self, path: &str, target: &str) -> io::Result<()> {
        self.0.append_link(&mut header(EntryType::Symlink, 0o777, 0), path, target)
    }
}

fn header(kind: EntryType, mode: u32, size: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size as u64);
    header
}

pub(crate) struct Blob {
    pub(crate) media_type: &'static str,
    pub(crate) digest: String,
    pub(crate) content: Vec<u8>,
}

impl Blob {
    fn new(media_type: &'static str, content: Vec<u8>) -> Self {
        Self { media_type, digest: format!("sha256:{}", hex::encode(digest(&SHA256, &content))), content }
    }

    fn descriptor(&self) -> Value {
        json!({"mediaType": self.media_type, "digest": self.digest, "size": self.content.len()})
    }
}

pub(crate) struct Image {
    pub(crate) manifest: Blob,
    config: Blob,
    layer: Blob,
}

impl Image {
    /// Builds an image. `config` has its default command and its environment.
    pub(crate) fn new(layer: Layer, config: &Value) -> io::Result<Self> {
        const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
        let layer = Blob::new("application/vnd.oci.image.layer.v1.tar", layer.0.into_inner()?);

        let config = json!({
            "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
            "os": "linux",
            "config": config,
            "rootfs": {"type": "layers", "diff_ids": [layer.digest]},
        });
        let config = Blob::new("application/vnd.oci.image.config.v1+json", config.to_string().into_bytes());

        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": config.descriptor(),
            "layers": [layer.descriptor()],
        });
        Ok(Self { manifest: Blob::new(MANIFEST, manifest.to_string().into_bytes()), config, layer })
    }

    pub(crate) fn blobs(&self) -> [&Blob; 3] {
        [&self.manifest, &self.config, &self.layer]
    }

    /// Writes the image as an OCI archive, under these names.
    pub(super) fn write_archive(&self, names: &[String], output: impl Write) -> io::Result<()> {
        let named = |name: &String| {
            let mut descriptor = self.manifest.descriptor();
            descriptor["annotations"][NAME_ANNOTATION] = name.as_str().into();
            descriptor
        };
        let index = json!({"schemaVersion": 2, "manifests": Vec::from_iter(names.iter().map(named))}).to_string();

        let mut archive = Builder::new(output);
        let mut add = |path: &str, content: &[u8]| {
            archive.append_data(&mut header(EntryType::Regular, 0o644, content.len()), path, content)
        };

        add("oci-layout", br#"{"imageLayoutVersion": "1.0.0"}"#)?;
        add("index.json", index.as_bytes())?;
        for blob in self.blobs() {
            add(&format!("blobs/{}", blob.digest.replace(':', "/")), &blob.content)?;
        }

        archive.finish()
    }
}
