//! Writes the Debian package of a release. Its maintainer scripts are in `scripts/xtask/src/dist/debian/`.

use std::process::Command;

use anyhow::Result;
use quilt_build::command::{capture_output, run};

use super::files::{MODES, Tree};
use super::{Release, SUMMARY, UNITS, describe_commit};

const FILES: [(&str, &str); 3] = [
    ("usr/lib/sysusers.d/quiltd.conf", "u quiltd - \"quiltd replica\" /var/lib/quiltd\n"),
    ("usr/share/doc/quiltd/copyright", include_str!("debian/copyright")),
    ("usr/share/lintian/overrides/quiltd", include_str!("debian/lintian-overrides")),
];

/// Writes the package into `out`, with `work` as scratch space. Returns the name of the file.
pub(super) fn write_package(release: &Release, work: &Tree, out: &Tree) -> Result<String> {
    let Release { architecture, commit, .. } = release;
    // Write a pre-release such as `1.0.0-rc1` with a tilde, because Debian sorts `1.0.0~rc1` before `1.0.0`.
    let version = release.version.replace('-', "~");
    let maintainer = describe_commit(&release.sources, "%cn <%ce>")?;
    let date = describe_commit(&release.sources, "%cD")?;

    let tree = Tree::create(work.path("deb"))?;
    release.fill_prefix(&Tree(tree.path("usr")), "vendor-completions")?;
    for unit in UNITS {
        let text = release.read_unit(unit)?.replace("/usr/local/bin/", "/usr/bin/");
        tree.write(&format!("usr/lib/systemd/system/{unit}"), &text)?;
    }
    for (name, text) in FILES {
        tree.write(name, text)?;
    }

    let changelog = format!(
        "quiltd ({version}) unstable; urgency=medium\n\n  * Built from {commit}.\n\n -- {maintainer}  {date}\n"
    );
    tree.write("usr/share/doc/quiltd/changelog", &changelog)?;
    tree.compress("usr/share/doc/quiltd/changelog")?;

    let files = capture_output(Command::new("find").current_dir(&tree.0).args(["usr", "-type", "f"]))?;
    let mut files: Vec<&str> = files.lines().collect();
    files.sort_unstable();
    tree.write("DEBIAN/md5sums", &capture_output(Command::new("md5sum").current_dir(&tree.0).args(&files))?)?;

    let kib = files.iter().map(|name| Ok(tree.path(name).metadata()?.len().div_ceil(1024))).sum::<Result<u64>>()?;
    let control = format!(
        include_str!("debian/control"),
        version = version,
        architecture = architecture,
        maintainer = maintainer,
        kib = kib,
        summary = SUMMARY
    );
    tree.write("DEBIAN/control", &control)?;

    for script in ["postinst", "prerm", "postrm"] {
        let source = release.sources.join("scripts/xtask/src/dist/debian").join(script);
        tree.copy_program(&format!("DEBIAN/{script}"), &source)?;
    }
    run(Command::new("chmod").args(["--recursive", MODES]).arg(&tree.0))?;

    let name = format!("quiltd_{version}_{architecture}.deb");
    let mut dpkg = Command::new("dpkg-deb");
    dpkg.env("SOURCE_DATE_EPOCH", &release.time).args(["--root-owner-group", "-Zgzip", "-z6", "--build"]);
    run(dpkg.arg(&tree.0).arg(out.path(&name)))?;
    Ok(name)
}
