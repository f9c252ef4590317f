//! `GET /quilt/history`: the changes of a cluster, the newest first, and `GET /quilt/commands`: the commands that made
//! them. A change is shown to whoever may list its kind now.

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
        respond_value(StatusCode::OK, Encoding::Json, &commands::list(&request, &view, &authorized, &query)?)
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
