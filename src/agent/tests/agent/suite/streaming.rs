//! Tests `exec` and `attach` over the WebSocket protocol of kubectl.

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::suite::{Plane, is_running_with, wait_until};
use crate::support::{FakeControlPlane, LIMIT, content};

every_real_runtime!(
    a_command_has_streams_and_an_exit_code,
    a_command_has_a_terminal,
    commands_end_with_their_terminal_and_container,
    a_command_outlives_its_client,
    attached_clients_lose_nothing,
    clients_attach_to_containers,
    refused_requests
);

// The channels of the protocol. The first byte of each message names its channel.
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;

/// A minimal WebSocket client that speaks `v5.channel.k8s.io`.
struct WebSocketClient(reqwest::Upgraded);

/// Everything that a client has received until the connection was closed.
struct Received {
    stdout: String,
    stderr: String,
    status: Value,
}

/// Asks the kubelet endpoint to upgrade a request for the path `tail` to a WebSocket. `arguments` is the command to
/// run.
async fn request_upgrade(plane: &FakeControlPlane, tail: &str, arguments: &[&str]) -> reqwest::Response {
    let mut url = reqwest::Url::parse(&plane.log_url(tail).await).expect("a URL");
    url.query_pairs_mut().extend_pairs(arguments.iter().map(|argument| ("command", argument)));

    let request = plane.log_client(Some(&plane.authority)).get(url);
    let request = request.header("connection", "Upgrade").header("upgrade", "websocket");
    let request = request.header("sec-websocket-version", "13").header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==");
    request.header("sec-websocket-protocol", "other, v5.channel.k8s.io").send().await.expect("a response")
}

impl WebSocketClient {
    async fn open(plane: &FakeControlPlane, tail: &str, arguments: &[&str]) -> Self {
        let answer = request_upgrade(plane, tail, arguments).await;
        assert_eq!(answer.status(), 101);
        // The request's `sec-websocket-key` and this answer to it are the example of RFC 6455.
        assert_eq!(answer.headers()["sec-websocket-accept"], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        assert_eq!(answer.headers()["sec-websocket-protocol"], "v5.channel.k8s.io");

        Self(answer.upgrade().await.expect("a WebSocket"))
    }

    async fn send(&mut self, channel: u8, payload: &[u8]) {
        let length = u64::try_from(payload.len() + 1).expect("fits").to_be_bytes();
        // A final binary frame with a 64-bit length. Its mask is zero, so the payload stays as it is.
        let frame = [&[0x82, 0x80 | 127][..], &length, &[0, 0, 0, 0, channel], payload].concat();
        self.0.write_all(&frame).await.expect("sent");
        self.0.flush().await.expect("sent");
    }

    /// Closes the WebSocket, and waits for the server to do the same, as Python's client does.
    async fn leave(mut self) {
        self.0.write_all(&[0x88, 0x80, 0, 0, 0, 0]).await.expect("sent");
        self.0.flush().await.expect("sent");
        let _without_close_notify = timeout(LIMIT, self.0.read_to_end(&mut Vec::new())).await.expect("it is closed");
    }

    /// Reads the next frame, and returns its opcode and its payload.
    async fn read_frame(&mut self) -> (u8, Vec<u8>) {
        let kind = self.0.read_u8().await.expect("a frame") & 0x0f;
        let length = match self.0.read_u8().await.expect("a length") {
            126 => u64::from(self.0.read_u16().await.expect("a length")),
            127 => self.0.read_u64().await.expect("a length"),
            short => u64::from(short),
        };

        let mut payload = vec![0; usize::try_from(length).expect("fits")];
        self.0.read_exact(&mut payload).await.expect("the payload");
        (kind, payload)
    }

    /// Reads until the server closes the WebSocket.
    async fn finish(mut self) -> Received {
        let mut channels = vec![Vec::new(); 4];
        let receive = async {
            loop {
                // Opcode 2 is a binary frame, 8 closes the WebSocket, and 9 and 10 are ping and pong.
                match self.read_frame().await {
                    (2, payload) => channels[usize::from(payload[0])].extend_from_slice(&payload[1..]),
                    (8, _) => return,
                    (9 | 10, _) => {}
                    (kind, _) => panic!("a frame of kind {kind}"),
                }
            }
        };
        timeout(LIMIT, receive).await.expect("the command ends");

        let text = |channel: u8| String::from_utf8(channels[usize::from(channel)].clone()).expect("text");
        Received {
            stdout: text(STDOUT),
            stderr: text(STDERR),
            status: serde_json::from_str(&text(STATUS)).expect("a Status"),
        }
    }
}

/// Starts a Pod whose container runs `script`, and has the fields of `extras`.
async fn start_script(plane: &Plane, name: &str, script: &str, extras: Value) {
    let mut container = extras;
    container["name"] = json!("main");
    container["command"] = json!(["/bin/sh", "-c", script]);

    plane.place_spec(name, json!({"restartPolicy": "Never", "containers": [container]}), json!({}));
    plane.report(name, "running", |report| report["state"] == "running").await;
}

/// Starts a Pod like [`start_script`], and returns a client that gets the whole answer to its input.
///
/// containerd passes on a client's input before it has attached the outputs, and attaches the standard error last. So
/// with that runtime, the container first prints dots on its standard error until the client has seen one.
async fn start_attached(plane: &Plane, name: &str, script: &str, extras: Value) -> WebSocketClient {
    let tty = if extras["tty"] == true { "&tty=1" } else { "" };
    let tail = format!("/attach/default/{name}/uid-{name}/main?input=1&output=1&error=1{tty}");
    if !plane.isolates() {
        start_script(plane, name, script, extras).await;
        return WebSocketClient::open(plane, &tail, &[]).await;
    }

    let attached = plane.directory.path().join(format!("{name}-is-attached"));
    let script = format!("until [ -e {} ]; do printf . >&2; sleep 0.02; done; {script}", attached.display());
    start_script(plane, name, &script, extras).await;

    let mut client = WebSocketClient::open(plane, &tail, &[]).await;
    let receive_dot = async { while !client.read_frame().await.1.ends_with(b".") {} };
    timeout(LIMIT, receive_dot).await.expect("the output is attached");

    std::fs::write(attached, "").expect("a file");
    client
}

const EXEC_WITH_PIPES: &str = "/exec/default/p/uid-p/main?input=1&output=1&error=1";
const EXEC_WITH_TERMINAL: &str = "/exec/default/p/uid-p/main?input=1&output=1&error=1&tty=1";

/// A command sees the environment of its container and all input of the client, followed by the end of the input. The
/// client gets both outputs and the exit code.
async fn a_command_has_streams_and_an_exit_code(plane: &Plane) {
    let agent = plane.start_agent_with_pod().await;

    let mut client =
        WebSocketClient::open(plane, EXEC_WITH_PIPES, &["sh", "-c", "cat; echo \"$GREETING\"; echo bad >&2; exit 3"])
            .await;
    client.send(STDIN, b"hello ").await;
    client.send(CLOSE, &[STDIN]).await;
    let received = client.finish().await;
    assert_eq!(received.stdout, "hello good day\n");
    assert_eq!(received.stderr, "bad\n");
    assert_eq!(received.status["details"]["causes"], json!([{"reason": "ExitCode", "message": "3"}]));

    let large =
        WebSocketClient::open(plane, EXEC_WITH_PIPES, &["head", "-c", "3000000", "/dev/zero"]).await.finish().await;
    assert_eq!(large.stdout.len(), 3_000_000);
    assert_eq!(large.status["status"], "Success");

    let missing = WebSocketClient::open(plane, EXEC_WITH_PIPES, &["no-such-program"]).await.finish().await;
    let message = missing.status["message"].as_str().expect("a message");
    assert!(message.contains("executable file not found in $PATH"), "{message}");
    agent.stop().await.expect("stops");
}

/// A command in a terminal sees the size of the client's window, and what the user types.
async fn a_command_has_a_terminal(plane: &Plane) {
    let agent = plane.start_agent_with_pod().await;
    let script = "until [ \"$(stty size)\" = '40 100' ]; do sleep 0.02; done; tty; read -r line; echo \"<$line>\" >&2";

    let mut client = WebSocketClient::open(plane, EXEC_WITH_TERMINAL, &["sh", "-c", script]).await;
    client.send(RESIZE, br#"{"Width":100,"Height":40}"#).await;
    client.send(STDIN, b"typed\n").await;
    let received = client.finish().await;

    assert!(received.stdout.contains("/dev/pts/"), "{:?}", received.stdout);
    assert!(received.stdout.ends_with("<typed>\r\n"), "{:?}", received.stdout);
    assert_eq!(received.status["status"], "Success");
    agent.stop().await.expect("stops");
}

/// A command keeps running after its client has disconnected. Only then does it write more output than a pipe holds,
/// and read the input that the client has sent.
async fn a_command_outlives_its_client(plane: &Plane) {
    let agent = plane.start_agent_with_pod().await;
    let left = plane.directory.path().join("left");
    let result = plane.directory.path().join("result");
    let script = format!(
        "until [ -e {} ]; do sleep 0.02; done; head -c 1000000 /dev/zero && wc -c > {}",
        left.display(),
        result.display()
    );

    let mut client = WebSocketClient::open(plane, EXEC_WITH_PIPES, &["sh", "-c", &script]).await;
    client.send(STDIN, &vec![7; 60_000]).await;
    client.leave().await;

    std::fs::write(&left, "").expect("a file");
    assert_eq!(content(&result).await, "60000\n");
    agent.stop().await.expect("stops");
}

/// One container writes as fast as it can and exits, and its client gets all output. The client of another container
/// leaves right after sending, and all its input arrives.
async fn attached_clients_lose_nothing(plane: &Plane) {
    let agent = plane.start_agent();
    let result = plane.directory.path().join("result");
    // The `exit` keeps the shell running and the output open. When the output ends, containerd detaches every client.
    let count = format!("wc -c > {}; exit", result.display());
    let once = json!({"stdin": true, "stdinOnce": true});
    start_script(plane, "reads", &count, once.clone()).await;

    let mut slow = start_attached(plane, "writes", "read -r go; head -c 20000000 /dev/zero", once).await;
    slow.send(STDIN, b"go\n").await;

    let mut leaving = WebSocketClient::open(plane, "/attach/default/reads/uid-reads/main?input=1&output=1", &[]).await;
    leaving.send(STDIN, &vec![7; 3_000_000]).await;
    leaving.leave().await;

    assert_eq!(content(&result).await, "3000000\n");
    assert_eq!(slow.finish().await.stdout.len(), 20_000_000);
    agent.stop().await.expect("stops");
}

/// A command ends with its container, and also when its terminal is hung up. The test skips the second case for the
/// `cri` runtime, because CRI cannot hang up a terminal.
async fn commands_end_with_their_terminal_and_container(plane: &Plane) {
    let agent = plane.start_agent_with_pod().await;
    // Put the test's process id in the script, so that no other process of the machine has the script as an argument.
    let script = format!("sleep 1000; exit {}", std::process::id());
    let tails = if plane.isolates() { &[EXEC_WITH_PIPES][..] } else { &[EXEC_WITH_TERMINAL, EXEC_WITH_PIPES] };

    for tail in tails {
        let client = WebSocketClient::open(plane, tail, &["sh", "-c", &script]).await;

        wait_until("the command runs", || is_running_with(&script)).await;
        if *tail == EXEC_WITH_TERMINAL {
            drop(client);
        } else {
            plane.terminate("p");
            let causes = client.finish().await.status["details"]["causes"].clone();
            assert_eq!(causes, json!([{"reason": "ExitCode", "message": "137"}]));
        }
        wait_until("the command ends", || !is_running_with(&script)).await;
    }
    agent.stop().await.expect("stops");
}

/// An attached client sees the container's output from then on, and writes to its standard input. With `stdinOnce`, the
/// standard input ends when the client ends its input.
async fn clients_attach_to_containers(plane: &Plane) {
    let agent = plane.start_agent();
    let until_sized = "until [ \"$(stty size)\" = '40 100' ]; do sleep 0.02; done";
    for (name, script, extras) in [
        ("once", "cat; echo end >&2".to_owned(), json!({"stdin": true, "stdinOnce": true})),
        ("typed", format!("{until_sized}; read -r line; echo \"<$line>\""), json!({"stdin": true, "tty": true})),
    ] {
        let mut client = start_attached(plane, name, &script, extras).await;
        client.send(RESIZE, br#"{"Width":100,"Height":40}"#).await;
        client.send(STDIN, b"hello\n").await;
        client.send(CLOSE, &[STDIN]).await;

        let received = client.finish().await;
        assert_eq!(received.status["status"], "Success");
        if name == "once" {
            assert_eq!(received.stdout, "hello\n");
            assert_eq!(received.stderr.trim_start_matches('.'), "end\n");
        } else {
            assert!(received.stdout.ends_with("<hello>\r\n"), "{:?}", received.stdout);
        }

        let report = plane.report(name, "ended", |report| report["pod_status"]["phase"] == "Succeeded").await;
        assert_eq!(report["pod_status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"], 0, "{report}");
    }
    agent.stop().await.expect("stops");
}

/// The agent's kubelet endpoint refuses invalid requests with the texts that kubectl shows.
async fn refused_requests(plane: &Plane) {
    let agent = plane.start_agent_with_pod().await;

    for (tail, status, text) in [
        ("/exec/default/p/uid-other/main?output=1", 404, "pod does not exist"),
        ("/exec/default/p/uid-p/other?output=1", 404, "container not found (\"other\")"),
        ("/exec/default/p/uid-p/main", 400, "you must specify at least 1 of stdin, stdout, stderr"),
        ("/exec/default/p/main?output=1", 404, "404 page not found"),
    ] {
        let answer = request_upgrade(plane, tail, &["true"]).await;
        assert_eq!(answer.status(), status, "{tail}");
        assert_eq!(answer.text().await.expect("text"), text);
    }
    agent.stop().await.expect("stops");
}
