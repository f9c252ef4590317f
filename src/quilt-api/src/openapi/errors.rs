//! The error codes of the Quilt API, and what causes them.

use quilt_kube_api::http::problem::Code;

/// Each error code with its cause as the API documentation states it, in the order of their HTTP status.
pub(crate) const ERRORS: [(Code, &str); 20] = [
    (Code::BadRequest, "the body is not a JSON object, or a header is malformed"),
    (Code::ValidationFailed, "a value is out of range, or not one of the allowed ones"),
    (Code::Unauthorized, "the credential is missing, unknown, expired, revoked or used up"),
    (
        Code::Forbidden,
        "the key has a lower role than the route needs, or the request asks to act as somebody else (`Impersonate-*`)",
    ),
    (
        Code::BudgetExceeded,
        "the write needs more than is left of the budget of the tenant, which an operator can raise",
    ),
    (Code::NotFound, "it does not exist, was deleted, or belongs to another tenant; or there is no such route"),
    (Code::MethodNotAllowed, "`Allow` lists the methods"),
    (Code::BodyTimeout, "the body did not arrive in time"),
    (Code::NameTaken, "the name is in use"),
    (Code::Conflict, "the state of a node or a volume forbids what its agent asks for"),
    (Code::PodCidrExhausted, "the cluster has no free subnet for another node"),
    (Code::IdempotencyKeyReused, "the `Idempotency-Key` was used for another request"),
    (Code::ManagedByKubernetes, "the workload comes from a Kubernetes object: change that one"),
    (Code::BuiltIn, "the cluster and the tenant `default` cannot be deleted"),
    (Code::PayloadTooLarge, "a body or value is larger than its limit"),
    (Code::UnprocessableEntity, "a field is missing or has the wrong JSON type"),
    (Code::RateLimited, "a limit of this replica is reached for the moment"),
    (Code::HeaderTooLarge, "the header is larger than its limit"),
    (Code::Internal, "a bug; the log of the replica has the cause under the request id"),
    (
        Code::NoLeader,
        "no leader responded in time, or the request cannot be served now for the reason in the message. Nothing was \
         changed, unless the bucket for backups of volumes has failed during a change",
    ),
];
