//! Collects all routes of a replica, from its OpenAPI document, its Kubernetes discovery and files that list paths, and
//! finds the routes that no *case* (a template of a request) of the noisy-neighbour test requests.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use quilt_test_support::page;
use reqwest::{Method, StatusCode};
use serde_json::Value;

use super::table::Case;
use crate::client::Client;
use crate::cluster::{elements, text};

/// The lists of paths. Unit tests keep these files equal to the tables by which requests are routed.
const PATHS_FILE: &str = "cluster-tests/neighbours/paths.txt";
const CONSOLE_FILES: [&str; 2] = ["cluster-tests/neighbours/console.txt", "cluster-tests/neighbours/pages.txt"];
const CLUSTER: &str = "/clusters/{cluster}";

/// For each variable in the paths of [`PATHS_FILE`], a value that makes a path which the replica serves.
const EXAMPLES: [(&str, &str); 4] =
    [("{version}", "v1"), ("{group}", "apps"), ("{check}", "ping"), ("{document...}", "api/v1")];

/// The name of each route, with the requests of which any one covers it.
#[derive(Default)]
pub(super) struct Routes(BTreeMap<String, Vec<String>>);

impl Routes {
    pub(super) async fn fetch(client: &Client, cluster: &str) -> Result<Self> {
        let mut routes = Self::default();
        routes.add_operations(&client.get("/openapi/quilt.json").await?.expect(200)?)?;
        routes.add_paths(client, cluster).await?;
        for request in CONSOLE_FILES.map(page::read).concat().lines() {
            routes.add_request(request.to_owned());
        }

        let groups = client.get(&format!("/clusters/{cluster}/apis")).await?.expect(200)?;
        let versions = elements(&groups["groups"]).flat_map(|group| elements(&group["versions"]));
        let mut prefixes = vec!["/api/v1".to_owned()];
        prefixes.extend(versions.map(|version| format!("/apis/{}", text(&version["groupVersion"]))));
        for prefix in prefixes {
            let list = client.get(&format!("/clusters/{cluster}{prefix}")).await?.expect(200)?;
            for resource in list["resources"].as_array().context("discovery lists resources")? {
                routes.add_resource(&prefix, resource);
            }
        }

        Ok(routes)
    }

    /// Returns the names of the routes that none of these cases requests.
    pub(super) fn find_uncovered(&self, cases: &[Case]) -> Vec<String> {
        let requested: BTreeSet<String> = cases.iter().map(|case| strip_arguments(&case.send)).collect();
        let uncovered = self.0.iter().filter(|(_, requests)| !requests.iter().any(|line| requested.contains(line)));
        uncovered.map(|(name, _)| name.clone()).collect()
    }

    fn add_request(&mut self, request: String) {
        self.0.insert(request.clone(), vec![request]);
    }

    fn add_operations(&mut self, document: &Value) -> Result<()> {
        for (path, item) in document["paths"].as_object().context("the OpenAPI document has paths")? {
            let operations = item.as_object().into_iter().flatten().filter(|(_, part)| part["responses"].is_object());
            for (method, _) in operations {
                self.add_request(format!("{} {path}", method.to_uppercase()));
            }
        }
        Ok(())
    }

    /// Adds the paths in [`PATHS_FILE`]. That file has no methods, so each method that the replica does not refuse with
    /// 405 counts as a route.
    async fn add_paths(&mut self, client: &Client, cluster: &str) -> Result<()> {
        let list = page::read(PATHS_FILE);
        ensure!(!list.is_empty(), "{PATHS_FILE} lists no paths");

        // The paths of resources come from discovery instead.
        for path in list.lines().filter(|path| !path.ends_with("{resource...}")) {
            self.add_request(format!("GET {CLUSTER}{path}"));

            let example = EXAMPLES.iter().fold(path.to_owned(), |path, (name, value)| path.replace(name, value));
            for method in [Method::POST, Method::PUT, Method::PATCH, Method::DELETE] {
                let request = client.request(method.clone(), &format!("/clusters/{cluster}{example}"));
                let reply = client.send(request).await?;
                if reply.status != StatusCode::METHOD_NOT_ALLOWED {
                    self.add_request(format!("{method} {CLUSTER}{path}"));
                }
            }
        }
        Ok(())
    }

    /// Adds the verbs of a resource from discovery. All stored kinds have the same handlers, also for `status` and
    /// `scale`, so a case for one kind covers the others.
    fn add_resource(&mut self, prefix: &str, resource: &Value) {
        let name = text(&resource["name"]);
        let (plural, subresource) = name.split_at(name.find('/').unwrap_or(name.len()));
        let is_stored = elements(&resource["verbs"]).any(|verb| verb == "watch");
        let is_shared = is_stored || ["/status", "/scale"].contains(&subresource);
        let subject = if is_shared { format!("*{subresource}") } else { format!("{prefix}/{name}") };

        let namespace = if resource["namespaced"] == true { "/namespaces/default" } else { "" };
        let collection = format!("{CLUSTER}{prefix}{namespace}/{plural}");
        let object = format!("{collection}/{{name}}{subresource}");
        for verb in elements(&resource["verbs"]).map(text) {
            let request = match verb.as_str() {
                "list" => format!("GET {collection}"),
                "watch" => format!("GET {collection}?watch"),
                "deletecollection" => format!("DELETE {collection}"),
                "create" if subresource.is_empty() => format!("POST {collection}"),
                "create" => format!("POST {object}"),
                "update" => format!("PUT {object}"),
                other => format!("{} {object}", other.to_uppercase()),
            };
            self.0.entry(format!("{verb} {subject}")).or_default().push(request);
        }
    }
}

/// Removes the parts of a request that do not choose the route: the query, unless it asks for a watch, and the path
/// behind a proxy.
fn strip_arguments(request: &str) -> String {
    let (line, query) = request.split_once('?').unwrap_or((request, ""));
    match line.split_once("/proxy/") {
        Some((object, _)) => format!("{object}/proxy"),
        None if query.contains("watch=true") => format!("{line}?watch"),
        None => line.to_owned(),
    }
}
