//! [`Case`]: the measurements of the Kubernetes API benchmark, and the names of the rows that each adds to the result.
//!
//! A *row* is one measured quantity in the table of results. A *slice* is a few seconds of load on one set of servers.

use super::super::case::{
    self, Case as Size, Quantity, client_cpu_us, cpu_us, matches, p50, p99, per_second, quantities,
};
use super::super::client::Freshness;
use super::super::load::Work;

/// What a case measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum What {
    /// New `ConfigMaps`, compared with puts in etcd.
    Create,
    /// GET of a `ConfigMap`, compared with linearizable reads in etcd.
    Get,
    /// New objects of a kind whose schema has CEL validation rules, compared with `ConfigMaps`.
    Rules,
    /// New `ConfigMaps` of a user whom RBAC limits, compared with those of the admin.
    Roles,
    /// The time from a custom resource definition to the first object of its kind.
    FirstObject,
    /// The time to create a Kubernetes cluster with the objects of another one in the same control plane.
    Clone,
    /// LIST of many objects.
    List,
    /// A client's latency while another client writes and uses schemas that are costly to validate.
    Hostile,
    /// A client's latency while another tenant floods the replica with requests.
    Floods,
    /// Many kinds with large schemas.
    LargeKinds,
    /// A client's latency while a backup is taken.
    Backup,
}

#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub what: What,
    /// The number of clients, and the size of the text in each object.
    pub size: Size,
}

const fn case(what: What, clients: usize, value_bytes: usize) -> Case {
    let work = if matches!(what, What::Get) { Work::Get(Freshness::Linear) } else { Work::Put };
    Case { what, size: Size { what: case::What::Load(work), clients, value_bytes } }
}

const KIB: usize = 1_024;

/// All cases, in the order in which they run. The last ones leave the most data in the servers.
pub const ALL: [Case; 12] = [
    case(What::Create, 256, 256),
    case(What::Create, 256, KIB),
    case(What::Get, 64, 5 * KIB),
    case(What::Rules, 256, KIB),
    case(What::Roles, 256, KIB),
    case(What::FirstObject, 1, 256),
    case(What::List, 1, KIB),
    case(What::Floods, 1, KIB),
    case(What::Hostile, 1, KIB),
    case(What::LargeKinds, 1, KIB * KIB),
    case(What::Clone, 1, KIB),
    case(What::Backup, 1, KIB),
];

// The names of the rows that are not measured in slices of load.
pub(super) const FIRST_OBJECT: &str = "definition-to-first-object";
pub(super) const CLONE: &str = "clone-1000-objects";
pub(super) const LIST_MEMORY: &str = "list-memory";
pub(super) const LIST_FIRST_BYTE: &str = "list-first-byte";
pub(super) const LIST_WHOLE: &str = "list-whole";
pub(super) const LIST_READ_BEFORE: &str = "list-objects-before-first-byte";
pub(super) const HOSTILE_CREATE: &str = "create-p99-beside-hostile-schemas";
pub(super) const HOSTILE_GET: &str = "get-p99-beside-hostile-schemas";
pub(super) const LARGE_MEMORY: &str = "large-kinds-memory";
pub(super) const LARGE_SERVED: &str = "large-kind-to-served";
pub(super) const LARGE_FIRST_OBJECT: &str = "large-kind-first-object";
pub(super) const LARGE_DISCOVERY: &str = "large-kinds-discovery";
pub(super) const LARGE_OPENAPI_V3: &str = "large-kinds-openapi-v3-group";
pub(super) const LARGE_OPENAPI_V2: &str = "large-kinds-openapi-v2";
pub(super) const BACKUP_CREATE: &str = "create-p99-beside-backup";
pub(super) const BACKUP_TIME: &str = "backup-time";
pub(super) const BACKUP_SIZE: &str = "backup-size";

impl Case {
    /// Returns the quantities that are read from each slice of load.
    #[must_use]
    pub const fn quantities(&self) -> &'static [Quantity] {
        match self.what {
            What::Create => quantities![
                "cpu-us-per-create" "us" cpu_us, "create" "1/s" per_second, "create-p50" "ms" p50,
                "create-p99" "ms" p99, "client-cpu-us-per-create" "us" client_cpu_us,
            ],
            What::Get => quantities![
                "cpu-us-per-get" "us" cpu_us, "get" "1/s" per_second, "get-p50" "ms" p50, "get-p99" "ms" p99,
                "client-cpu-us-per-get" "us" client_cpu_us,
            ],
            What::Rules => quantities![
                "cpu-us-per-create-with-20-rules" "us" cpu_us, "create-with-20-rules" "1/s" per_second,
            ],
            What::Roles => quantities![
                "cpu-us-per-create-by-roles" "us" cpu_us, "create-by-roles" "1/s" per_second,
            ],
            What::FirstObject
            | What::Clone
            | What::List
            | What::Hostile
            | What::Floods
            | What::LargeKinds
            | What::Backup => &[],
        }
    }

    /// Returns the names of the case's rows, the most important first.
    #[must_use]
    pub fn rows(&self) -> Vec<String> {
        let names: Vec<&str> = match self.what {
            What::Create | What::Get | What::Rules | What::Roles => {
                self.quantities().iter().map(|quantity| quantity.name).collect()
            }
            What::FirstObject => vec![FIRST_OBJECT],
            What::Clone => vec![CLONE],
            What::List => vec![LIST_MEMORY, LIST_READ_BEFORE, LIST_FIRST_BYTE, LIST_WHOLE],
            What::Hostile => vec![HOSTILE_CREATE, HOSTILE_GET],
            What::Backup => vec![BACKUP_CREATE, BACKUP_TIME, BACKUP_SIZE],
            What::Floods => super::floods::rows().collect(),
            What::LargeKinds => vec![
                LARGE_MEMORY,
                LARGE_SERVED,
                LARGE_FIRST_OBJECT,
                LARGE_DISCOVERY,
                LARGE_OPENAPI_V3,
                LARGE_OPENAPI_V2,
            ],
        };
        names.into_iter().map(|name| self.row(name)).collect()
    }

    /// Returns the full name of a row, which ends with the case's size.
    pub(super) fn row(&self, name: &str) -> String {
        format!("{name}/{}", self.size.size())
    }

    /// Whether any row of the case matches the pattern.
    #[must_use]
    pub fn wanted(&self, pattern: &str) -> bool {
        self.rows().iter().any(|row| matches(pattern, row))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every row has a name of its own, by which it can be requested.
    #[test]
    fn rows_have_names() {
        let mut rows: Vec<String> = ALL.iter().flat_map(Case::rows).collect();
        assert!(rows.iter().any(|row| row == "cpu-us-per-create/256c/1KiB"), "{rows:?}");

        for row in &rows {
            assert_eq!(ALL.iter().filter(|case| case.wanted(row)).count(), 1, "{row}");
        }

        let count = rows.len();
        rows.sort();
        rows.dedup();
        assert_eq!(rows.len(), count);
    }
}
