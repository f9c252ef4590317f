//! The history of a cluster: who changed which object, and how to take changes back.
//!
//! `GET /quilt/history` lists single changes, the newest first. `GET /quilt/commands` groups them into *commands*, such
//! as one run of kubectl. A change is shown only to a caller who may list its kind now. [`restore`] undoes commands,
//! and restores and exports objects.

mod commands;
mod kinds;
mod page;
mod point;
pub mod restore;
mod runs;
mod unparsed;

use axum::body::Body;
use http::{Response, StatusCode};
use quilt_api_types::history::{CommandsQuery, HistoryQuery};

pub(crate) use self::kinds::find_kind;
pub(crate) use self::point::revision_at;
use crate::http::negotiate::Encoding;
use crate::http::problem::Problem;
use crate::http::query::{Query, ReadAt};
use crate::http::route::Target;
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::kubernetes::render::respond_value;

/// The largest `limit` that a request may ask for.
const CHANGES_MAX: usize = 1_000;

pub(crate) async fn serve(request: ClusterRequest, target: Target) -> Result<Response<Body>, Problem> {
    let (view, authorized) = request.authorized_view(ReadAt::Latest).await?;
    let query = parse_query(&request.query)?;

    let place = request.api.store.parsers.place(Some(request.cluster.id.as_str()), usize::MAX);
    let response = place.run(async move {
        if !matches!(target, Target::Commands) {
            let page = page::read(&request, &view, &authorized, &query).await?;
            return respond_value(StatusCode::OK, Encoding::Json, &page);
        }

        let automatic = request.query.flag("automatic")?;
        let query = CommandsQuery { namespace: query.namespace, limit: query.limit, automatic };
        let commands = commands::list(&request, &view, &authorized, &query)?;
        respond_value(StatusCode::OK, Encoding::Json, &commands)
    });
    response.await.unwrap_or_else(|| Err(Problem::unavailable("this replica is stopping")))
}

fn parse_query(query: &Query) -> Result<HistoryQuery, Problem> {
    let text = |name| query.get(name).map(str::to_owned);
    let limit = query.number("limit")?.map(|limit| usize::try_from(limit).unwrap_or(usize::MAX));
    if let Some(limit) = limit.filter(|limit| !(1..=CHANGES_MAX).contains(limit)) {
        return Err(Problem::bad_request(format!("query parameter limit is {limit}, expected 1 to {CHANGES_MAX}")));
    }

    Ok(HistoryQuery {
        resource: text("resource"),
        namespace: text("namespace"),
        name: text("name"),
        since: text("since"),
        before: query.number("before")?,
        limit,
        status: query.flag("status")?,
        created: query.flag("created")?,
        system: query.flag("system")?,
    })
}
