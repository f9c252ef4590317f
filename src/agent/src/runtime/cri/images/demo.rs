//! Builds the image `demo:1` from the programs of this host, so that a cluster without a registry has an image to run.
//! Its default command is a small HTTP server.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::json;

use super::archive::temporary_file;
use super::oci::{Image, Layer};
use super::store::{ImageStore, import};
use crate::error::AgentError;
use crate::runtime::cri::containerd::find_program;

/// The names of the image. The tag is not `latest`, which Pods would try to pull. The second name is for trying a
/// rolling update.
pub const DEMO_NAMES: [&str; 2] = ["demo:1", "demo:2"];
/// How long an import waits for the containerd of each agent, which may still be starting.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// The programs of the image. Each is copied if the host has it and busybox lacks it.
const PROGRAMS: &str = "sh bash cat chmod cp curl cut date df echo env false getent grep head hostname id kill ls mkdir mv \
                        printenv rm sed seq sleep sort tail tar tee touch tr true uname wc";

const FILES: [(&str, &str); 3] = [
    ("etc/passwd", "root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n"),
    ("etc/group", "root:x:0:\nnogroup:x:65534:\n"),
    ("etc/nsswitch.conf", "hosts: files dns\n"),
];

/// The first lines of the default command. After SIGTERM the command keeps serving for 2 s, until the Pod is no longer
/// an endpoint of its Services.
const PROLOGUE: &str = r#"#!/bin/sh
trap 'sleep 2; exit' TERM INT
read -r name < /proc/sys/kernel/hostname
echo "Serving HTTP on ports 80 and 8080"
"#;

/// The server for a host with busybox. It uses `/dev/shm`, which any user can write to, even with a read-only root.
const BUSYBOX_SERVER: &str = r#"mkdir -p /dev/shm/www
echo "Hello from $name" > /dev/shm/www/index.html
for port in 80 8080; do httpd -f -vv -p $port -h /dev/shm/www & done
wait
"#;

/// The server for a host with Perl. It uses no modules, which would have to be copied. So constants are numbers: 2 is
/// `AF_INET` and `SO_REUSEADDR`, 1 is `SOCK_STREAM` and `SOL_SOCKET`.
const PERL_SERVER: &str = r#"for port in 80 8080; do perl -e '
    ($port, $page) = ($ARGV[0], "Hello from $ARGV[1]\n");
    ($SIG{CHLD}, $|) = ("IGNORE", 1);
    socket(SERVER, 2, 1, 0) && setsockopt(SERVER, 1, 2, 1) && bind(SERVER, pack("S n x12", 2, $port)) && listen(SERVER, 128)
        or die "port $port: $!\n";
    while (1) {
        accept(CLIENT, SERVER) or next;
        if (fork // 1) { close CLIENT; next }
        alarm 10;
        $request = <CLIENT> // exit;
        while (<CLIENT>) { last if /^\r?$/ }
        print $request =~ s/[^ -~]//gr, "\n";
        print CLIENT "HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\nContent-Length: ", length $page, "\r\n\r\n";
        print CLIENT $page unless $request =~ /^HEAD/;
        exit;
    }' $port "$name" &
done
wait
"#;

/// Makes the image, and imports it into the agents with these data directories.
///
/// # Errors
/// The host has no program that can serve HTTP, or the import fails.
pub async fn import_demo(data_dirs: &[PathBuf]) -> Result<(), AgentError> {
    let image = build()?;

    let mut stores = Vec::new();
    for data_dir in data_dirs {
        stores.push(ImageStore::open(data_dir, OPEN_TIMEOUT).await?);
    }

    let Some(directory) = stores.first().map(|store| &store.paths.data) else { return Ok(()) };
    let written = temporary_file(directory).and_then(|mut file| {
        image.write_archive(&DEMO_NAMES.map(|name| format!("docker.io/library/{name}")), &file)?;
        file.rewind().map(|()| file)
    });

    import(&stores, written.map_err(AgentError::file(directory))?, Path::new(DEMO_NAMES[0]), None).await.map(drop)
}

fn build() -> Result<Image, AgentError> {
    let applets = find_program("busybox").map(|busybox| output(&busybox, "--list")).unwrap_or_default();
    let applets: BTreeSet<&str> = applets.lines().filter(|name| *name != "busybox").collect();

    let (server, interpreter) = if applets.contains("httpd") {
        (BUSYBOX_SERVER, None)
    } else if find_program("perl").is_some() {
        (PERL_SERVER, Some("perl"))
    } else {
        let problem = "the demonstration image needs busybox with httpd, or perl".to_owned();
        return Err(AgentError::Host { problem, cure: "install the package busybox-static".to_owned() });
    };

    let programs = PROGRAMS.split_whitespace().chain(interpreter).chain(["busybox"]);
    let config = json!({"Env": ["PATH=/bin"], "Cmd": ["serve"], "ExposedPorts": {"80/tcp": {}, "8080/tcp": {}}});
    let layer = build_layer(programs.filter(|name| !applets.contains(name)), &applets, server);
    layer.and_then(|layer| Image::new(layer, &config)).map_err(|error| AgentError::Host {
        problem: format!("cannot copy the programs of this host: {error}"),
        cure: "import another image with quiltd image import".to_owned(),
    })
}

fn build_layer<'a>(
    programs: impl Iterator<Item = &'a str>,
    applets: &BTreeSet<&str>,
    server: &str,
) -> io::Result<Layer> {
    let mut layer = Layer::new();
    layer.add_directory("tmp", 0o1777)?;
    layer.add_directory("root", 0o700)?;
    layer.add_link("usr/bin", "../bin")?;
    layer.add_file("bin/serve", 0o755, format!("{PROLOGUE}{server}").as_bytes())?;

    for (path, content) in FILES {
        layer.add_file(path, 0o644, content.as_bytes())?;
    }
    for applet in applets {
        layer.add_link(&format!("bin/{applet}"), "busybox")?;
    }

    let ldd = find_program("ldd");
    let mut libraries = BTreeSet::new();
    // Several names may be links to one program.
    let mut copied = BTreeMap::new();
    for (name, program) in programs.filter_map(|name| Some((name, find_program(name)?.canonicalize().ok()?))) {
        if let Some(first) = copied.get(&program).copied() {
            layer.add_link(&format!("bin/{name}"), first)?;
            continue;
        }

        layer.add_file(format!("bin/{name}"), 0o755, &std::fs::read(&program)?)?;
        let loaded = ldd.as_ref().map(|ldd| output(ldd, &program)).unwrap_or_default();
        libraries.extend(loaded.split_whitespace().filter_map(|word| word.strip_prefix('/')).map(str::to_owned));
        copied.insert(program, name);
    }

    // Copy the dynamic linker's cache too, by which the linker finds the libraries outside of the default directories.
    libraries.insert("etc/ld.so.cache".to_owned());
    for library in libraries.iter().filter(|library| Path::new("/").join(library).is_file()) {
        layer.add_file(library, 0o755, &std::fs::read(Path::new("/").join(library))?)?;
    }

    Ok(layer)
}

/// Runs a program and returns its output. The output is empty if the program fails, as `ldd` does for a static program.
fn output(program: &Path, argument: impl AsRef<std::ffi::OsStr>) -> String {
    let output = Command::new(program).arg(argument).output().ok().filter(|output| output.status.success());
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}
