//! Tests `scripts/install.sh` with fake releases, whose program is a script that prints its arguments and its input.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use anyhow::{Context, Result};
use tempfile::TempDir;

use super::expect_output;

/// Makes the releases `1`, `2` (which is signed) and `broken` (whose program fails), each in a directory of that name.
const RELEASES: &str = r#"
for version in 1 2 broken; do
    mkdir -p $version files/bin files/share/quiltd
    echo $version > files/share/quiltd/version
    printf '%s\n' '#!/bin/sh' "[ $version != broken ] || exit 1" "[ \$1 != --version ] || exec echo quiltd $version" \
        'printf "<%s>" "$@"; cat; exit 7' > files/bin/quiltd
    chmod +x files/bin/quiltd
    for machine in amd64 arm64; do tar -czf $version/quiltd-$version-linux-$machine.tar.gz files; done
    (cd $version; cp "$SOURCES/scripts/install.sh" .; sha256sum * > SHA256SUMS)
done
for key in releaser other; do
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out $key.key
    openssl pkey -in $key.key -pubout -out $key.pub
done
openssl dgst -sha256 -sign releaser.key -out 2/SHA256SUMS.sig 2/SHA256SUMS"#;

/// Serves the releases over HTTP on loopback, and returns their directory and its URL.
fn serve_releases() -> Result<(TempDir, String)> {
    let directory = tempfile::Builder::new().prefix("with space").tempdir()?;
    expect_output(directory.path(), RELEASES, "")?;

    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", listener.local_addr()?);
    let root = directory.path().to_owned();
    std::thread::spawn(move || listener.incoming().try_for_each(|stream| send_file(&stream?, &root)));
    Ok((directory, url))
}

/// Answers one request with a file. For paths below `/cut`, the connection ends in the middle of a tarball.
fn send_file(mut stream: &TcpStream, root: &Path) -> Result<()> {
    let head: Vec<_> =
        BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1)).context("no request")?;

    let file = std::fs::read(root.join(path.trim_start_matches("/cut").trim_start_matches('/')));
    let (status, body) = file.map_or_else(|_| ("404 Not Found", Vec::new()), |body| ("200 OK", body));
    let is_cut = path.starts_with("/cut") && path.ends_with(".gz");

    write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len())?;
    Ok(stream.write_all(&body[..if is_cut { body.len() / 2 } else { body.len() }])?)
}

#[test]
#[ignore = "needs curl, openssl"]
fn it_installs_from_every_kind_of_source() -> Result<()> {
    let (directory, url) = serve_releases()?;
    for command in [
        "sh 2/install.sh",
        "cd 2; sh install.sh",
        "sh 1/install.sh --from \"$PWD/2/\"",
        "cd 2; sh ../1/install.sh --from=quiltd-2-linux-amd64.tar.gz",
        &format!("sh 1/install.sh --from {url}/2/quiltd-2-linux-amd64.tar.gz"),
        &format!("cat 1/install.sh | sh -s -- --from {url}/2"),
        r"sed -i '1d; s/^[^ ]*/\U&/; s/  / */; s/$/ \r/; 2s/^/\xef\xbb\xbf/' 2/SHA256SUMS; sh 2/install.sh",
    ] {
        expect_output(
            directory.path(),
            &format!(
                "rm -rf root; (umask 077; {command}); stat -c %a root/usr/local/{{bin/quiltd,share/quiltd/version}}"
            ),
            "installed quiltd 2 as …/root/usr/local/bin/quiltd\n755\n644",
        )?;
    }
    Ok(())
}

#[test]
#[ignore = "needs curl, openssl"]
fn it_verifies_a_signature() -> Result<()> {
    let (directory, url) = serve_releases()?;
    for arguments in ["--key releaser.pub", "--key <(cat releaser.pub)", &format!("--key=releaser.pub --from {url}/2")]
    {
        let script = format!("rm -rf root; sh 2/install.sh {arguments}");
        expect_output(directory.path(), &script, "SHA256SUMS is signed with the key in …\ninstalled quiltd 2 as …")?;
    }
    Ok(())
}

#[test]
#[ignore = "needs curl, openssl"]
fn a_second_run_keeps_the_program_and_an_upgrade_leaves_the_open_file() -> Result<()> {
    expect_output(
        serve_releases()?.0.path(),
        "sh 1/install.sh; ln root/usr/local/bin/quiltd running
        sh 1/install.sh; [ running -ef root/usr/local/bin/quiltd ]
        sh 2/install.sh; ./running --version; root/usr/local/bin/quiltd --version",
        "installed quiltd 1 as …
        quiltd 1 is already installed as …
        installed quiltd 2 as …
        nothing was restarted; …
        quiltd 1
        quiltd 2",
    )
}

#[test]
#[ignore = "needs curl, openssl"]
fn setup_gets_the_arguments_and_streams_and_decides_the_exit_code() -> Result<()> {
    expect_output(
        serve_releases()?.0.path(),
        "echo token | sh 1/install.sh agent --join-file - --from 'a b' 2> /dev/null || echo $?",
        "<setup><agent><--join-file><-><--from><a b>token\n7",
    )
}

#[test]
#[ignore = "needs curl, openssl"]
fn a_failure_changes_nothing() -> Result<()> {
    let (directory, url) = serve_releases()?;
    let prepare = "sh 1/install.sh; cp -r root before; mkdir tmp empty both
        cp -r 2 wrong; for file in wrong/*.gz; do cp 1/*amd64.tar.gz $file; done
        touch empty/SHA256SUMS; cat {1,2}/SHA256SUMS > both/SHA256SUMS
        cp -r 1 forged; cp 2/SHA256SUMS.sig forged";
    expect_output(directory.path(), prepare, "installed …")?;

    for (arguments, error, code) in [
        ("--from $url/wrong", "quiltd-2-… has the checksum …, but SHA256SUMS has …", 1),
        ("--from $url/cut/2", "cannot download ….tar.gz; nothing was installed", 1),
        ("--from $url/missing", "cannot download …/SHA256SUMS; nothing was installed", 1),
        ("--from missing", "missing/SHA256SUMS does not exist…", 1),
        ("--from empty", "empty/SHA256SUMS does not list …", 1),
        ("--from both", "SHA256SUMS lists quiltd-1-… and quiltd-2-…", 2),
        ("--from broken", "the program in … does not run on this host…", 1),
        ("--from 2/SHA256SUMS", "--from: expected a .tar.gz file…", 2),
        ("--key other.pub", "SHA256SUMS is not signed with the key in other.pub…", 1),
        ("--key releaser.pub --from forged", "SHA256SUMS is not signed with the key in releaser.pub…", 1),
        ("--key releaser.pub --from $url/1", "cannot download …/SHA256SUMS.sig; nothing was installed", 1),
        ("--key 2/SHA256SUMS", "--key: expected a file with a public key in PEM…", 2),
        ("--key releaser.pub --from 1", "1/SHA256SUMS.sig does not exist: the release is not signed…", 1),
        ("agent --key releaser.pub", "--key goes before agent…", 2),
        ("--key ''", "--key needs a file", 2),
        ("--key=", "--key needs a file", 2),
        ("sever", "unexpected argument 'sever'…", 2),
    ] {
        expect_output(
            directory.path(),
            &format!(
                "url={url}; TMPDIR=$PWD/tmp sh 2/install.sh {arguments} server || echo $?; diff -r before root; ls tmp"
            ),
            &format!("…\nerror: {error}\n{code}"),
        )?;
    }
    Ok(())
}
