//! Writes the container image of a release: an OCI archive with one layer, which also has the manifest that `docker
//! load` reads.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use quilt_build::command::{capture_output, run};
use serde_json::{Value, json};

use super::files::{Tree, list_directory, read_text};
use super::{Release, SUMMARY, describe_commit};

/// The user and group `nonroot` of distroless images.
const USER: &str = "65532";

const VOLUME: &str = "var/lib/quiltd";

const MEDIA_TYPE: &str = "application/vnd.oci.image";

/// Returns Mozilla's CA certificates, with which quiltd verifies S3 stores and issuers of tokens. The machine's own
/// bundle is not used, since it may also have private CAs.
pub(super) fn read_public_certificates() -> Result<String> {
    let files = list_directory(Path::new("/usr/share/ca-certificates/mozilla"));
    files.context("the image needs public CAs: install ca-certificates")?.iter().map(|path| read_text(path)).collect()
}

/// Writes the image into `out`, with `work` as scratch space. Returns the name of the file.
pub(super) fn write_image(release: &Release, certificates: &str, work: &Tree, out: &Tree) -> Result<String> {
    let layout = Tree::create(work.path("image"))?;
    write_layer(release, certificates, work)?;
    let config = describe_image(release, &compute_digest(&work.path("layer.tar"))?)?;
    run(Command::new("gzip").arg("--no-name").arg(work.path("layer.tar")))?;
    let (layer_path, layer) = store_blob(&layout, &work.path("layer.tar.gz"), "layer.v1.tar+gzip")?;

    let store_json = |value: Value, kind: &str| {
        work.write("blob", &value.to_string())?;
        store_blob(&layout, &work.path("blob"), kind)
    };
    let (config_path, config) = store_json(config, "config.v1+json")?;
    let media_type = format!("{MEDIA_TYPE}.manifest.v1+json");
    let manifest = json!({ "schemaVersion": 2, "mediaType": media_type, "config": config, "layers": [layer] });
    let (_, mut manifest) = store_json(manifest, "manifest.v1+json")?;

    // Without a host in the image's name, a runtime that lacks the image would ask a public registry for it.
    let reference = format!("localhost/quiltd:{}", release.version);
    manifest["annotations"] =
        json!({ "io.containerd.image.name": reference, "org.opencontainers.image.ref.name": release.version });

    let name = format!("{}.oci.tar", release.stem());
    let mut tar = layout.prepare_tar(&out.path(&name), &release.time);
    tar.args(["--create", "blobs"]);
    for (file, value) in [
        ("index.json", json!({ "schemaVersion": 2, "manifests": [manifest] })),
        ("manifest.json", json!([{ "Config": config_path, "RepoTags": [reference], "Layers": [layer_path] }])),
        ("oci-layout", json!({ "imageLayoutVersion": "1.0.0" })),
    ] {
        layout.write(file, &value.to_string())?;
        tar.arg(file);
    }
    run(&mut tar)?;

    Ok(name)
}

/// Writes `layer.tar`.
fn write_layer(release: &Release, certificates: &str, work: &Tree) -> Result<()> {
    let root = Tree::create(work.path("layer"))?;
    root.copy_program("usr/bin/quiltd", &release.program)?;
    root.write("usr/share/doc/quiltd/LICENSE", &release.read_source("LICENSE")?)?;
    root.write("usr/share/doc/quiltd/THIRD-PARTY", &release.notices)?;

    let copyright = "usr/share/doc/ca-certificates/copyright";
    root.write(copyright, &read_text(&Path::new("/").join(copyright))?)?;
    root.write("etc/ssl/certs/ca-certificates.crt", certificates)?;
    root.write("etc/passwd", &format!("quiltd:x:{USER}:{USER}::/{VOLUME}:/sbin/nologin\n"))?;
    root.write("etc/group", &format!("quiltd:x:{USER}:\n"))?;
    root.create_parent(VOLUME)?;

    let tar = || root.prepare_tar(&work.path("layer.tar"), &release.time);
    run(tar().args(["--create", "etc", "usr", "var"]))?;
    for (directory, owner, mode) in [("tmp", "0", "1777"), (VOLUME, USER, "755")] {
        Tree::create(root.path(directory))?;
        run(tar().args(["--append", "--owner", owner, "--group", owner, "--mode", mode, directory]))?;
    }
    Ok(())
}

fn describe_image(release: &Release, layer_digest: &str) -> Result<Value> {
    Ok(json!({
        "created": describe_commit(&release.sources, "%cI")?,
        "architecture": release.architecture,
        "os": "linux",
        "config": {
            "User": format!("{USER}:{USER}"),
            "Entrypoint": ["/usr/bin/quiltd"],
            "Cmd": ["server"],
            // Put the data in a subdirectory of the volume. A replica refuses a data directory that other users can
            // read, and they can usually read the root of a volume.
            "Env": ["PATH=/usr/bin", format!("QUILTD_DATA_DIR=/{VOLUME}/data")],
            "Volumes": { format!("/{VOLUME}"): {} },
            "ExposedPorts": { "6443/tcp": {}, "7443/tcp": {} },
            "Labels": {
                "org.opencontainers.image.title": "quiltd",
                "org.opencontainers.image.description": SUMMARY,
                "org.opencontainers.image.version": release.version,
                "org.opencontainers.image.revision": release.commit,
            },
        },
        "rootfs": { "type": "layers", "diff_ids": [layer_digest] },
    }))
}

/// Moves a file into the directory of the OCI image layout, and returns its path there and its descriptor.
fn store_blob(layout: &Tree, file: &Path, kind: &str) -> Result<(String, Value)> {
    let digest = compute_digest(file)?;
    let size = file.metadata()?.len();
    let path = format!("blobs/{}", digest.replace(':', "/"));
    std::fs::rename(file, layout.create_parent(&path)?).with_context(|| format!("cannot move {}", file.display()))?;
    Ok((path, json!({ "mediaType": format!("{MEDIA_TYPE}.{kind}"), "digest": digest, "size": size })))
}

fn compute_digest(file: &Path) -> Result<String> {
    let line = capture_output(Command::new("sha256sum").stdin(std::fs::File::open(file)?))?;
    Ok(format!("sha256:{}", line.split(' ').next().unwrap_or_default()))
}
