//! Parses the path and query of an `exec` or `attach` request, in the form that a kubelet accepts.

use quilt_streams::Wanted;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct StreamRequest {
    pub(super) namespace: String,
    pub(super) pod: String,
    pub(super) uid: String,
    pub(super) container: String,
    /// The command to run. `None` to attach to the container itself.
    pub(super) arguments: Option<Vec<String>>,
    pub(super) wanted: Wanted,
}

impl StreamRequest {
    /// Parses `/exec/{namespace}/{pod}/{uid}/{container}?command=…`, or the same with `attach`. Returns `None` for any
    /// other path. The error is the message of a response with status 400.
    pub(super) fn parse(path: &str, query: &str) -> Option<Result<Self, String>> {
        let parts: Vec<&str> = path.split('/').collect();
        let ["", action @ ("exec" | "attach"), namespace, pod, uid, container] = parts.as_slice() else { return None };
        let mut request = Self {
            namespace: (*namespace).to_owned(),
            pod: (*pod).to_owned(),
            uid: (*uid).to_owned(),
            container: (*container).to_owned(),
            ..Self::default()
        };

        let mut arguments = Vec::new();
        let wanted = &mut request.wanted;
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match &*name {
                "command" => arguments.push(value.into_owned()),
                "input" => wanted.stdin = value == "1",
                "output" => wanted.stdout = value == "1",
                "error" => wanted.stderr = value == "1",
                "tty" => wanted.terminal = value == "1",
                // Ignore unknown parameters, which a newer control plane may send.
                _ => {}
            }
        }

        // A terminal has only one output.
        wanted.stderr = wanted.stderr && !wanted.terminal;
        if !(wanted.stdin || wanted.stdout || wanted.stderr) {
            return Some(Err("you must specify at least 1 of stdin, stdout, stderr".to_owned()));
        }

        if *action == "exec" {
            if arguments.is_empty() {
                return Some(Err("you must specify at least 1 command".to_owned()));
            }
            request.arguments = Some(arguments);
        }

        Some(Ok(request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_keep_all_their_arguments() {
        let query = "input=1&output=1&error=1&tty=1&command=sh&command=-c&command=echo+a%26b&command=";
        let request = StreamRequest::parse("/exec/default/web/u-1/main", query).expect("the path").expect("valid");

        assert_eq!(request.pod, "web");
        assert_eq!(request.uid, "u-1");
        assert_eq!(request.container, "main");
        assert_eq!(request.arguments, Some(["sh", "-c", "echo a&b", ""].map(str::to_owned).to_vec()));
        let wanted = Wanted { stdin: true, stdout: true, stderr: false, terminal: true };
        assert_eq!(request.wanted, wanted, "a terminal has no standard error of its own");
    }

    #[test]
    fn other_requests_are_refused() {
        let refused = |query: &str| StreamRequest::parse("/exec/a/b/c/d", query).expect("the path").expect_err(query);
        assert!(refused("command=ls").contains("at least 1 of stdin"));
        assert!(refused("output=1").contains("at least 1 command"));

        let attach = StreamRequest::parse("/attach/a/b/c/d", "output=1").expect("the path").expect("valid");
        assert_eq!(attach.arguments, None);

        for path in ["/exec/a/b/c", "/exec/a/b/c/d/e", "/run/a/b/c/d", "/"] {
            assert_eq!(StreamRequest::parse(path, "command=ls&output=1"), None, "{path}");
        }
    }
}
