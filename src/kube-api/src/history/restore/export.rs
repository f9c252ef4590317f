//! Exports the objects of a cluster or a namespace as a Kubernetes `List`, in the order in which a restore writes them.

use quilt_api_types::restore::Export;
use quilt_raft::View;
use quilt_values::field;
use serde_json::{Value, json};

use super::not_found;
use super::select::{CallerAccess, Scope, Selection};
use super::source::ObjectSource;
use crate::http::problem::Problem;
use crate::store::directory::{self, Cluster};
use crate::store::seal::RootKey;

/// The JSON of an export ends with this, because `items` is its last field.
const END: &[u8] = b"]}";

/// Exports a cluster from any view of the replicated state, such as one read from a backup. It blocks its thread, and
/// checks no permissions.
///
/// # Errors
/// 404 if there is no such cluster or namespace, 413 if it is too large, 500 if `root` does not decrypt its Secrets.
pub fn export_cluster(view: &View, root: &RootKey, cluster: &str, namespace: Option<&str>) -> Result<Export, Problem> {
    let entry =
        directory::find(view, cluster)?.ok_or_else(|| not_found(&format!("there is no cluster \"{cluster:.64}\"")))?;
    let scope = Scope { namespace: namespace.map(str::to_owned), ..Scope::default() };

    let (head, items) = read_export(view, root, &entry.cluster, &scope, None)?;
    Ok(Export { items: items.collect::<Result<_, _>>()?, ..head })
}

/// Returns an export as JSON. Only one of its objects is parsed at a time.
pub(super) fn render_export(
    view: &View,
    root: &RootKey,
    cluster: &Cluster,
    scope: &Scope,
    reader: CallerAccess<'_>,
) -> Result<Vec<u8>, Problem> {
    let failed = |error: serde_json::Error| Problem::internal(&error.to_string());
    let (head, items) = read_export(view, root, cluster, scope, Some(reader))?;

    let mut body = serde_json::to_vec(&head).map_err(failed)?;
    body.truncate(body.len() - END.len());
    for (position, item) in items.enumerate() {
        if position > 0 {
            body.push(b',');
        }
        serde_json::to_writer(&mut body, &item?).map_err(failed)?;
    }
    body.extend_from_slice(END);

    body.shrink_to_fit();
    Ok(body)
}

/// Returns an export without its items, and an iterator that parses them one by one.
fn read_export(
    view: &View,
    root: &RootKey,
    cluster: &Cluster,
    scope: &Scope,
    reader: Option<CallerAccess<'_>>,
) -> Result<(Export, impl Iterator<Item = Result<Value, Problem>> + use<>), Problem> {
    let source = ObjectSource::stored(view, root, &cluster.id)?;
    let selection = Selection::read(&source, scope, reader, None)?;
    if let Some(namespace) = &scope.namespace
        && selection.objects.is_empty()
    {
        return Err(Problem::not_found(crate::store::NAMESPACES.kind(), namespace));
    }

    let head = Export {
        api_version: "v1".into(),
        kind: "List".into(),
        // The stored record of the cluster has all fields of the export's `cluster`, and more.
        cluster: Some(serde_json::from_value(json!(cluster)).map_err(|error| Problem::internal(&error.to_string()))?),
        namespace: scope.namespace.clone(),
        revision: view.revision().get(),
        notes: selection.notes(),
        items: Vec::new(),
    };
    let items = selection.into_ordered().into_iter().map(move |(key, content)| {
        let mut object = content.into_object(&source, &key)?;
        field::remove(&mut object, &["metadata", "resourceVersion"]);
        Ok(object)
    });
    Ok((head, items))
}
