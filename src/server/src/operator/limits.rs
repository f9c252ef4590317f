//! The operator routes below `/api/admin/limits`, which show and change the request limits of users and the rules for
//! particular users, groups and namespaces.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use quilt_api_types::operators::{LimitChanges, NewRule};
use quilt_kube_api::limits::{ChangeError, Rule, Settings, change};
use quilt_raft::ProposeError;

use super::body::AdminBody;
use super::refusal::Refusal;
use super::{LINEARIZABLE_READ_TIMEOUT, Operator};

fn apply_changes(changes: &LimitChanges, settings: &mut Settings) {
    settings.enabled = changes.enabled.unwrap_or(settings.enabled);

    let numbers = [
        (&mut settings.window_secs, changes.window_secs),
        (&mut settings.list, changes.list),
        (&mut settings.get, changes.get),
        (&mut settings.write, changes.write),
        (&mut settings.delete, changes.delete),
        (&mut settings.nodes, changes.nodes),
        (&mut settings.controllers, changes.controllers),
        (&mut settings.watches, changes.watches),
        (&mut settings.queue, changes.queue),
    ];
    for (current, changed) in numbers {
        *current = changed.unwrap_or(*current);
    }
}

pub(super) async fn show(State(operator): State<Operator>, headers: HeaderMap) -> Result<Json<Settings>, Refusal> {
    let (view, _) = operator.viewer(&headers).await?;
    Ok(Json(Settings::read(&view)?))
}

pub(super) async fn set(
    State(operator): State<Operator>,
    AdminBody(changes): AdminBody<LimitChanges>,
) -> Result<Json<Settings>, Refusal> {
    change_settings(&operator, |settings| {
        apply_changes(&changes, settings);
        Ok(())
    })
    .await
}

/// Appends a rule, or replaces the rule that has this name.
pub(super) async fn put_rule(
    State(operator): State<Operator>,
    Path(name): Path<String>,
    AdminBody(NewRule { users, groups, namespaces, requests }): AdminBody<NewRule>,
) -> Result<Json<Settings>, Refusal> {
    let rule = Rule { name, users, groups, namespaces, requests };
    change_settings(&operator, |settings| {
        match settings.rules.iter_mut().find(|known| known.name == rule.name) {
            Some(known) => known.clone_from(&rule),
            None => settings.rules.push(rule.clone()),
        }
        Ok(())
    })
    .await
}

pub(super) async fn remove_rule(
    State(operator): State<Operator>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Settings>, Refusal> {
    operator.admin(&headers).await?;

    change_settings(&operator, |settings| {
        let before = settings.rules.len();
        settings.rules.retain(|rule| rule.name != name);
        if settings.rules.len() == before { Err(format!("there is no rule '{name}'")) } else { Ok(()) }
    })
    .await
}

async fn change_settings(
    operator: &Operator,
    edit: impl Fn(&mut Settings) -> Result<(), String>,
) -> Result<Json<Settings>, Refusal> {
    Ok(Json(change(&operator.api.store, &operator.api.limits, LINEARIZABLE_READ_TIMEOUT, edit).await?))
}

impl From<ChangeError> for Refusal {
    fn from(error: ChangeError) -> Self {
        let text = error.to_string();
        match error {
            ChangeError::Invalid(_) => Self::invalid(text, "quiltd operator limits show prints the present limits"),
            ChangeError::Propose(ProposeError::Unknown) => Self::unavailable(&"the outcome of the change is unknown"),
            ChangeError::Read(_) | ChangeError::Propose(_) | ChangeError::Deadline => Self::unavailable(&text),
        }
    }
}
