//! Tests the packages that `cargo xtask dist` makes. The tests in this file pack a small script that calls the `quiltd`
//! under test, so that packing takes only seconds. The tests in `on_hosts` and `emulated` use the real packages.

mod emulated;
mod install_script;
mod on_hosts;

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;
use cluster_tests::pages::{self, Page};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Runs a script in `directory`, and compares all that it prints with `expected`, in which `…` matches any text.
/// `install.sh` installs into the subdirectory `root`.
fn expect_output(directory: &Path, script: &str, expected: &str) -> Result<()> {
    let output = Command::new("bash")
        .args(["-c", &format!("set -euo pipefail; exec 2>&1\n{script}")])
        .current_dir(directory)
        .envs([("SOURCES", SOURCES), ("no_proxy", "127.0.0.1"), ("LC_ALL", "C")])
        .env("QUILTD_ROOT", directory.join("root"))
        .env("QUILTD_BIN", binary::quiltd()?.canonicalize()?)
        .stdin(Stdio::null())
        .output()?;

    let status = output.status;
    let printed = String::from_utf8_lossy(&output.stdout);
    let is_expected = status.success() && pages::matches_output(expected, &printed);
    ensure!(is_expected, "{script}\n── {status}, and printed:\n{printed}── instead of:\n{expected}");
    Ok(())
}

/// Returns the page about installation without its first block, which builds the packages.
fn read_install_page() -> Result<Page> {
    let mut page = pages::load("docs/start/install.md")?;
    ensure!(page.blocks.remove(0).text == "cargo xtask dist\n");
    Ok(page)
}

#[test]
#[ignore = "needs clone, dpkg-deb, openssl"]
fn the_packages_are_complete_and_reproducible() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let expect = |script: &str, expected: &str| expect_output(directory.path(), script, expected);

    expect(
        r#"printf '#!/bin/sh\nexec env -u QUILTD_BIN "%s" "$@"\n' "$QUILTD_BIN" > program; chmod +x program
        echo 'echo chaos' > chaos
        pack() {
            env -C "$SOURCES" "${QUILTD_BIN%/*}/xtask" dist --binary "$PWD/program" --chaos-binary "$PWD/chaos" --out "$PWD/$1"
        }
        (umask 077; pack again)
        pack target/dist
        cd target/dist; diff SHA256SUMS ../../again; sha256sum --check SHA256SUMS; ls -A | wc -l"#,
        "…
        WARNING: …/program is not static…
        …
        install.sh: OK
        quiltd-….tar.gz: OK
        quiltd_….deb: OK
        quiltd-….oci.tar: OK
        cluster-tests-….tar.gz: OK
        6",
    )?;

    expect(
        "tar -xzf again/cluster-tests-*.tar.gz; cluster-tests/chaos
        grep -E '^(reqwest|rocksdb) v.*:' cluster-tests/THIRD-PARTY
        QUILTD_ROOT=$PWD/beside sh again/install.sh; cmp program beside/usr/local/bin/quiltd",
        "chaos\nreqwest v…\ninstalled quiltd …",
    )?;

    let page = read_install_page()?;
    // Take two blocks of commands from the manual's page on releasing: one makes a signing key, and the other verifies
    // the signed checksums.
    let releasing = pages::read("releasing.md", include_str!("../../../docs/extend/releasing.md")).0;
    let block = |words: &str| releasing.blocks.iter().find(|block| block.text.contains(words)).context("no such block");
    expect(&block("genpkey")?.text, "")?;

    let pack = r#"env -C "$SOURCES" "${QUILTD_BIN%/*}/xtask" dist --binary "$PWD/program" --out "$PWD/target/dist""#;
    expect(&format!("{pack} --arch armv7 || echo $?"), "error: … expected amd64 or arm64\n…\n2")?;
    expect(&format!("{pack} --arch amd64,arm64 || echo $?"), "--test and --binary take only one --arch\n1")?;
    expect(&format!("{pack} --signing-key $PWD/release.pub || echo $?"), "--signing-key: cannot sign with …\n…\n1")?;

    expect(&format!("{pack} --signing-key $PWD/release.key"), "…\n…/SHA256SUMS.sig")?;
    let verify = block("-verify")?;
    expect(&verify.text, verify.output.as_deref().unwrap_or_default())?;

    let install = page.blocks.first().context("the page installs nothing")?;
    expect(&install.text, install.output.as_deref().unwrap_or_default())?;

    expect("dpkg-deb --extract target/dist/*.deb deb", "")?;
    for (root, prefix, units) in [("root", "/usr/local", "share/quiltd"), ("deb", "/usr", "lib/systemd/system")] {
        expect(
            &format!(
                "cmp program {root}{prefix}/bin/quiltd; cd {root}{prefix}
                grep -h ^ExecStart= {units}/quiltd{{,-agent}}.service
                cd share
                for file in alerts.yaml dashboard.json; do cmp quiltd/$file \"$SOURCES/src/quiltd/monitoring/$file\"; done
                grep -l kubeconfig bash-completion/completions/quiltd fish/*/quiltd.fish zsh/*/_quiltd | wc -l
                grep -E '^(tokio|proptest) v.*:|, jemalloc/COPYING' doc/quiltd/THIRD-PARTY
                zcat man/man1/quiltd-operator-snapshot-save.1.gz | grep -x -e QUILTD_ADDRESS -e '.SH EXAMPLES'"
            ),
            &format!(
                "ExecStart={prefix}/bin/quiltd server
                ExecStart={prefix}/bin/quiltd agent
                3
                tokio v…: MIT
                tikv-jemalloc-sys v…, jemalloc/COPYING
                QUILTD_ADDRESS
                .SH EXAMPLES"
            ),
        )?;
    }

    expect(
        r#"tar -xf target/dist/*.oci.tar; cd blobs/sha256
        for blob in *; do echo "$blob  $blob"; done | sha256sum --check --quiet
        tar -tvf "$(ls -S | sed -n 1p)" usr/bin/quiltd tmp var/lib/quiltd"#,
        "-rwxr-xr-x 0/0 … usr/bin/quiltd
        drwxrwxrwt 0/0 … tmp/
        drwxr-xr-x 65532/65532 … var/lib/quiltd/",
    )
}

/// The program `chaos` runs on a host that has no clone of the source repository and no cargo, but has quiltd on its
/// `PATH`. It ignores the settings of a replica that is installed on that host.
#[test]
fn the_chaos_tests_run_without_a_clone() -> Result<()> {
    let directory = tempfile::tempdir()?;
    std::fs::copy(env!("CARGO_BIN_EXE_chaos"), directory.path().join("chaos"))?;

    expect_output(
        directory.path(),
        r#"mkdir -p host/etc/quiltd report; echo 'history-window: invalid' > host/etc/quiltd/config.yaml
        settings="QUILTD_ROOT=$PWD/host QUILTD_METRICS_LISTEN=invalid"
        echo kept > other; ln -s ../other report/calm-1.svg
        run() { env -i PATH="$PWD/bin" $settings ./chaos --out report --rate 80 --scenario "$1" || echo "exit code $?"; }
        run calm
        mkdir bin; ln -s "$QUILTD_BIN" bin/quiltd; ln -s "$(command -v grep)" bin
        run disk-full
        run calm,disk-full
        grep 'cannot inject' report/report.json
        cat other"#,
        r#"there is no quiltd on the PATH: …
        exit code 3
        NOT RUN  disk-full: …
        none of these scenarios can be run here …
        exit code 2
        …
        NOT RUN  disk-full: cannot inject "full disk of a replica": the packages have no fault shim…
        1 run in … s: 1 passed, 0 failed, 0 void, 1 not run; …
        "disk-full: cannot inject …
        kept"#,
    )
}

/// `cargo install --git` does not read `.cargo/config.toml`, so build settings there would make it build a different
/// program. The settings that remain are harmless: the `rustc-wrapper` changes only tests, and without
/// `ROCKSDB_LIB_DIR`, `librocksdb-sys` compiles the same RocksDB itself.
#[test]
fn the_configuration_of_cargo_has_no_build_settings() -> Result<()> {
    expect_output(
        Path::new(SOURCES),
        "grep -v '^#' .cargo/config.toml",
        "[alias]\nxtask = …\n[build]\nrustc-wrapper = \"scripts/rustc\"\n[env]\nPROPTEST_RNG_SEED = …\n\
         ROCKSDB_LIB_DIR = \"provided-by-quilt-build\"",
    )
}
