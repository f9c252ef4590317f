//! `pods/{name}/log`: the replica that received the request streams the log from the Pod's node.

use axum::body::Body;
use futures::StreamExt;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, StatusCode};
use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::status::{Resource, Status};

use crate::http::problem::Problem;
use crate::http::query::ReadAt;
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::{permission, pod_location};

/// The boolean query parameters that are forwarded to the node.
const FLAGS: [&str; 3] = ["follow", "previous", "timestamps"];
/// The numeric query parameters that are forwarded to the node.
const NUMBERS: [&str; 3] = ["tailLines", "sinceSeconds", "limitBytes"];

pub(crate) async fn get(request: &KubeRequest) -> Result<Response<Body>, Problem> {
    let query = log_query(request)?;
    let (view, authorized) = request.authorized_view(ReadAt::Latest).await?;
    let pod = pod_location::pod(request, &view)?;
    let container = pod_location::container(request, &pod)?;
    let node = pod_location::node(request, &view, &pod)?;

    // Send the Pod's uid, because a user may have given the Node the address of another cluster's node, which may run a
    // Pod of the same name. A Quilt agent, this project's alternative to the kubelet, serves the log only if its Pod
    // has this uid. A kubelet ignores the parameter.
    let uid = field::text_or_empty(&pod, &["metadata", "uid"]);
    let path = format!("/containerLogs/{}/{}/{container}?uid={uid}{query}", request.namespace, request.name);
    let (parts, body) = node.send(&request.api.writer.outbound, Request::get(path)).await?.into_parts();

    if parts.status == StatusCode::OK {
        // A log may be followed for days, so it ends when the client loses its permission.
        let refused = Box::pin(permission::lost(request.common.clone(), authorized, view.revision()));
        let mut response = Response::new(Body::from_stream(Body::new(body).into_data_stream().take_until(refused)));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        return Ok(response);
    }

    let text = axum::body::to_bytes(Body::new(body), 64 << 10).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&text).trim().to_owned();
    Err(match parts.status {
        StatusCode::BAD_REQUEST => Problem::bad_request(text),
        StatusCode::NOT_FOUND => Problem::not_found(&request.kind, &request.name).with_cause("NotFound", &text, ""),
        other => node.refusal(other, &text),
    })
}

/// Checks the parameters of the request and builds the rest of the query for the node.
fn log_query(request: &KubeRequest) -> Result<String, Problem> {
    if request.query.get("stream").is_some_and(|stream| !["", "All"].contains(&stream)) {
        let options = Resource { kind: "PodLogOptions", ..(&*request.kind).into() };
        let error = FieldError::forbidden(&Path::new("stream"), "may not be specified");
        return Err(Status::invalid(options, &request.name, &[error]).into());
    }

    let mut parts = Vec::new();
    for name in FLAGS {
        if request.query.flag(name)? {
            parts.push(format!("{name}=true"));
        }
    }
    for name in NUMBERS {
        if let Some(number) = request.query.number(name)? {
            if number == 0 && name != "tailLines" {
                return Err(Problem::bad_request(format!("query parameter {name} must be greater than 0")));
            }
            parts.push(format!("{name}={number}"));
        }
    }

    if let Some(time) = request.query.get("sinceTime") {
        let parsed: jiff::Timestamp = time
            .parse()
            .map_err(|_| Problem::bad_request(format!("query parameter sinceTime is {time:?}, expected RFC 3339")))?;
        if request.query.get("sinceSeconds").is_some() {
            return Err(Problem::bad_request("at most one of sinceTime or sinceSeconds may be specified"));
        }
        parts.push(format!("sinceTime={parsed}"));
    }

    Ok(parts.iter().map(|part| format!("&{part}")).collect())
}
