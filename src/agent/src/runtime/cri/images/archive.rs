//! Reads archives of images, as `docker save`, `podman save` and `ctr images export` write them.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::Path;

use flate2::bufread::MultiGzDecoder;
use serde_json::Value;

use super::oci::NAME_ANNOTATION;
use super::reference::Reference;

const GZIP: &[u8] = b"\x1f\x8b";
/// The magic bytes of other compression formats, each with the program that reads it.
const OTHER_COMPRESSIONS: [(&[u8], &str); 3] = [(b"\x28\xb5\x2f\xfd", "zstd"), (b"\xfd7zXZ", "xz"), (b"BZh", "bzip2")];
const INDEX_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Creates a file that disappears when it is closed.
pub(super) fn temporary_file(directory: &Path) -> io::Result<File> {
    let path = directory.join(format!("import-{}", std::process::id()));
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
    std::fs::remove_file(path).map(|()| file)
}

/// Returns an uncompressed tar file that can be read several times: the input itself, or a temporary copy in
/// `directory`.
pub(super) fn decompress(input: File, directory: &Path) -> io::Result<File> {
    let mut reader = BufReader::new(input);
    let head = reader.fill_buf()?;
    if let Some((_, program)) = OTHER_COMPRESSIONS.iter().find(|(magic, _)| head.starts_with(magic)) {
        let advice = format!("it is compressed with {program}: use {program} -dc FILE | quiltd image import -");
        return Err(io::Error::other(advice));
    }

    let is_gzip = head.starts_with(GZIP);
    if !is_gzip && reader.get_ref().metadata()?.is_file() {
        return Ok(reader.into_inner());
    }

    let mut copy = temporary_file(directory)?;
    if is_gzip {
        io::copy(&mut MultiGzDecoder::new(reader), &mut copy)?;
    } else {
        io::copy(&mut reader, &mut copy)?;
    }
    Ok(copy)
}

/// The names of the images in an archive.
#[derive(Debug, PartialEq)]
pub(super) struct ArchiveNames {
    /// The names that containerd stores in the fully qualified form that CRI looks for.
    pub(super) complete: Vec<Reference>,
    /// The names that containerd would store in their short form, under which no Pod finds them.
    pub(super) short: Vec<Reference>,
    pub(super) image_count: usize,
}

pub(super) fn read_names(mut file: &File) -> io::Result<ArchiveNames> {
    let invalid = || io::Error::other("it is not a complete archive from docker save, nor one in the OCI format");
    let length = file.metadata()?.len();
    file.rewind()?;

    let mut docker = Value::Null;
    let mut oci = Value::Null;
    let mut archive = tar::Archive::new(file);
    for entry in archive.entries_with_seek()? {
        let entry = entry.ok().filter(|entry| entry.raw_file_position().saturating_add(entry.size()) <= length);
        let entry = entry.ok_or_else(invalid)?;
        let index = match &*entry.path_bytes() {
            b"manifest.json" | b"./manifest.json" => &mut docker,
            b"index.json" | b"./index.json" => &mut oci,
            _ => continue,
        };
        *index = serde_json::from_reader(BufReader::new(entry.take(INDEX_BYTES_MAX))).map_err(|_| invalid())?;
    }

    names(&docker, &oci).ok_or_else(invalid)
}

/// Extracts the names from Docker's `manifest.json` or from the OCI `index.json`. As in containerd, the latter takes
/// precedence.
fn names(docker: &Value, oci: &Value) -> Option<ArchiveNames> {
    let Some(manifests) = oci["manifests"].as_array() else {
        let images = docker.as_array()?;
        let tags = images.iter().filter_map(|image| image["RepoTags"].as_array()).flatten();
        let complete = tags.filter_map(|tag| Reference::parse(tag.as_str()?).ok()).collect();
        return Some(ArchiveNames { complete, short: Vec::new(), image_count: images.len() });
    };

    let mut names = ArchiveNames { complete: Vec::new(), short: Vec::new(), image_count: manifests.len() };
    for annotations in manifests.iter().map(|manifest| &manifest["annotations"]) {
        // Use the standard annotation only if it looks like a whole name, because it often has only a tag.
        let standard =
            annotations["org.opencontainers.image.ref.name"].as_str().filter(|name| name.contains([':', '/']));
        let Some(name) = annotations[NAME_ANNOTATION].as_str().or(standard) else { continue };
        match Reference::parse(name) {
            Ok(reference) if reference.to_string() == name => names.complete.push(reference),
            Ok(reference) => names.short.push(reference),
            Err(_) => {}
        }
    }
    Some(names)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use serde_json::json;

    use super::*;
    use crate::runtime::cri::images::oci::{Image, Layer};

    fn references(names: &[&str]) -> Vec<Reference> {
        names.iter().map(|name| Reference::parse(name).expect("a name")).collect()
    }

    #[test]
    fn plain_and_compressed_archives_are_read_and_others_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let read = |content: &[u8]| {
            std::fs::write(directory.path().join("input"), content)?;
            read_names(&decompress(File::open(directory.path().join("input"))?, directory.path())?)
        };

        let mut plain = Vec::new();
        let image = Image::new(Layer::new(), &json!({})).expect("an image");
        image.write_archive(&["example.com/app:1".to_owned()], &mut plain).expect("writes");
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&plain).expect("compresses");

        for content in [&plain, &encoder.finish().expect("compresses")] {
            assert_eq!(read(content).expect("valid").complete, references(&["example.com/app:1"]));
        }

        for content in [b"".as_slice(), b"text", &[b'x'; 2048], &plain[..plain.len() - 1500]] {
            let error = read(content).expect_err("invalid").to_string();
            assert!(error.contains("not a complete archive"), "{error}");
        }
        assert!(read(b"\x28\xb5\x2f\xfd....").expect_err("zstd").to_string().contains("zstd -dc"));
    }

    #[test]
    fn names_come_from_either_index() {
        let docker = json!([{"RepoTags": ["app:1", "example.com/app:2"]}, {"RepoTags": null}]);
        let complete = references(&["app:1", "example.com/app:2"]);
        assert_eq!(names(&docker, &Value::Null), Some(ArchiveNames { complete, short: Vec::new(), image_count: 2 }));

        let manifests = ["1.0", "app:1", "localhost/app:1"]
            .map(|name| json!({"annotations": {"org.opencontainers.image.ref.name": name}}));
        let complete = references(&["localhost/app:1"]);
        let short = references(&["app:1"]);
        assert_eq!(
            names(&docker, &json!({"manifests": manifests})),
            Some(ArchiveNames { complete, short, image_count: 3 })
        );
    }
}
