//! Tests that generate `docs/reference/quilt-api.openapi.json` and the tables in `docs/reference/quilt-api.md` (*the
//! page*) from the definitions of the routes. They fail when those files are out of date.

use std::collections::BTreeSet;

use quilt_test_support::page;
use serde_json::Value;

use super::document::document;
use super::errors::ERRORS;
use super::operation::Operation;
use super::schemas::{self, REQUESTS, RESPONSES, is_nullable, json_type, reference, referenced};
use super::{find, paths, sections};

const PAGE: &str = "docs/reference/quilt-api.md";

#[test]
fn the_document_has_every_route() {
    page::check("docs/reference/quilt-api.openapi.json", &format!("{:#}\n", document()));
}

#[test]
fn the_page_has_every_route() {
    let text = page::read(PAGE);
    for (name, _) in sections() {
        assert!(text.contains(&format!("<!-- table: {name} -->\n")), "no table for {name}");
    }

    page::check_tables(PAGE, table);
}

/// The example commands of the page, which another test runs, use every route that this crate serves.
#[test]
fn the_page_has_a_command_for_every_route() {
    let mut used = BTreeSet::new();
    for line in page::read(PAGE).lines() {
        let Some((command, rest)) = line.split_once("$api/") else { continue };

        // Shell variables stand for ids.
        let path = rest.split(['?', '"', ' ']).next().unwrap_or_default().replace('$', "");
        let method = match command.split_once("-X ") {
            Some((_, method)) => method.split(' ').next().unwrap_or_default(),
            None if line.contains(" -d ") => "POST",
            None => "GET",
        };

        let (found, _) = find(&format!("/{path}")).unwrap_or_else(|| panic!("no route: {line}"));
        used.insert(format!("{method} {}", found.template));
    }

    let all = paths().flat_map(|path| path.operations.iter().map(|it| format!("{} {}", it.method, path.template)));
    let missing: Vec<String> = all.filter(|operation| !used.contains(operation)).collect();
    assert!(missing.is_empty(), "no command in the page uses {missing:#?}");
}

/// Renders the generated Markdown table with this name.
fn table(name: &str) -> String {
    match name {
        "errors" => {
            let row = |(code, cause): &(quilt_kube_api::http::problem::Code, &str)| {
                format!("| {} | `{}` | {cause} |\n", code.status().as_u16(), code.word())
            };
            let rows: String = ERRORS.iter().map(row).collect();
            format!("| status | `error_code` | cause |\n| --- | --- | --- |\n{rows}")
        }
        "headers" => headers(&document()["components"]),
        _ => section(name),
    }
}

fn headers(components: &Value) -> String {
    let mut rows = String::new();
    for parameter in components["parameters"].as_object().into_iter().flatten().map(|(_, parameter)| parameter) {
        let name = parameter["name"].as_str().unwrap_or_default();
        let (name, place) = if parameter["in"] == "query" {
            (format!("?{name}=stale"), "query of GET")
        } else {
            (name.to_owned(), "request")
        };
        rows += &format!("| `{name}` | {place} | {} |\n", parameter["description"].as_str().unwrap_or_default());
    }

    for (name, header) in components["headers"].as_object().into_iter().flatten() {
        rows += &format!("| `{name}` | answer | {} |\n", header["description"].as_str().unwrap_or_default());
    }

    format!("| name | in | meaning |\n| --- | --- | --- |\n{rows}")
}

/// Renders the table of a group of routes, and a table for each JSON object in their bodies. An object that an earlier
/// group has shown is skipped.
fn section(group: &str) -> String {
    // The earlier groups are visited too, to collect the objects that they show.
    let mut known = BTreeSet::new();
    let mut found = None;
    for (name, routes) in sections() {
        let objects = objects(&routes, &mut known);
        if name == group {
            found = Some((objects, routes));
            break;
        }
    }
    let (objects, routes) = found.unwrap_or_else(|| panic!("there is no table {group}"));

    let mut text = "| route | what it does | request | answer |\n| --- | --- | --- | --- |\n".to_owned();
    for (template, operation) in routes {
        let Operation { method, summary, .. } = operation;
        text += &format!("| `{method} {template}` | {summary} | {} | {} |\n", request(operation), answer(operation));
    }

    for (name, schema) in objects {
        text += &fields(name, schema);
    }

    text
}

/// Returns the name and the schema that a field or a body refers to.
fn resolve(field: &Value) -> Option<(&'static str, &'static Value)> {
    let name = referenced(field)?;
    let (name, schema) = REQUESTS.get_key_value(name).or_else(|| RESPONSES.get_key_value(name))?;
    Some((name, schema))
}

/// Returns the objects of a group that get a table of their own, except the `known` ones, and adds them to `known`.
fn objects(routes: &[(&str, &Operation)], known: &mut BTreeSet<&'static str>) -> Vec<(&'static str, &'static Value)> {
    let mut found = Vec::new();
    for (_, operation) in routes {
        for body in operation.request.into_iter().chain([operation.answer.1]) {
            collect_objects(&reference(body), known, &mut found);
        }
    }
    found
}

/// Adds the object that `field` refers to, and recursively the objects in its fields.
fn collect_objects(field: &Value, known: &mut BTreeSet<&'static str>, found: &mut Vec<(&'static str, &'static Value)>) {
    let object = [field, &field["items"], &field["additionalProperties"]].into_iter().find_map(resolve);
    let Some((name, schema)) = object else { return };
    let is_new = known.insert(name);
    if !is_new {
        return;
    }

    if schema["description"].is_string() && schema["enum"].is_null() {
        found.push((name, schema));
    }

    for (_, field) in schemas::fields(schema) {
        collect_objects(field, known, found);
    }
}

/// Renders the cell "request" of a route.
fn request(operation: &Operation) -> String {
    let query = operation.query.iter().map(|parameter| format!("`?{}`", parameter.name));
    let body = operation.request.map(|request| format!("`{}`", render_type(&reference(request))));
    query.chain(body).collect::<Vec<_>>().join(", ")
}

/// Renders the cell "answer" of a route.
fn answer(operation: &Operation) -> String {
    if let Some(media_type) = operation.media_type {
        return format!("`{media_type}`");
    }

    let status = operation.answer.0;
    let body = reference(operation.answer.1);
    let mut text =
        if referenced(&body) == Some("Success") { String::new() } else { format!("`{}`", render_type(&body)) };
    if status != 200 {
        text = format!("{status} {text}");
    }

    let errors = operation.own_errors().iter().map(|code| format!("{} `{}`", code.status().as_u16(), code.word()));
    let unchanged = operation.is_conditional.then(|| "304".to_owned());
    let others: Vec<String> = unchanged.into_iter().chain(errors).collect();
    if !others.is_empty() {
        text += &format!("{}or {}", if text.is_empty() { "" } else { "; " }, others.join(", "));
    }

    text
}

/// Renders the type of a field. An object is shown by its name, or by its fields if it only wraps other objects.
fn render_type(field: &Value) -> String {
    match (resolve(field), json_type(field)) {
        (Some((_, schema)), _) if schema["enum"].is_array() => render_type(schema),
        (Some((name, schema)), _) if schema["description"].is_string() => name.to_owned(),
        (Some((_, schema)), _) => {
            let fields = schemas::fields(schema).map(|(name, field)| format!("{name}: {}", render_type(field)));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
        (None, "array") => format!("[{}]", render_type(&field["items"])),
        (None, "object") if field["additionalProperties"].is_object() => {
            format!("{{string: {}}}", render_type(&field["additionalProperties"]))
        }
        (None, "") => "any".to_owned(),
        (None, name) => match field["enum"].as_array() {
            Some(words) => words.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" | "),
            None => name.to_owned(),
        },
    }
}

/// Renders the table of an object's fields.
fn fields(name: &str, schema: &Value) -> String {
    let is_request = REQUESTS.contains_key(name);
    let rows: String = schemas::fields(schema).map(|(name, field)| row(name, field, schema, is_request)).collect();
    let about = schema["description"].as_str().unwrap_or_default();
    format!("\n**{name}**: {about}\n\n| field | type | meaning |\n| --- | --- | --- |\n{rows}")
}

fn row(name: &str, field: &Value, object: &Value, is_request: bool) -> String {
    let mark = if is_request && schemas::required_fields(object).any(|required| required == name) { "\\*" } else { "" };
    let mut about = Vec::new();
    if let Some(description) = field["description"].as_str() {
        about.push(description.to_owned());
    }

    if is_request {
        let (ends, unit) = match json_type(field) {
            "string" => (["minLength", "maxLength"], " characters"),
            "array" => (["minItems", "maxItems"], " items"),
            _ => (["minimum", "maximum"], ""),
        };
        match ends.map(|end| field[end].as_i64()) {
            [Some(min), Some(max)] if min == max => about.push(format!("{min}{unit}.")),
            [Some(min), Some(max)] => about.push(format!("{min} to {max}{unit}.")),
            [Some(1), None] if unit == " characters" => about.push("Not empty.".to_owned()),
            [Some(min), None] => about.push(format!("At least {min}{unit}.")),
            _ => {}
        }
        if let Some(default) = field.get("default") {
            about.push(format!("Default `{default}`."));
        }
    }

    let null = if !is_request && is_nullable(field) { " or null" } else { "" };
    format!("| `{name}`{mark} | `{}`{null} | {} |\n", render_type(field).replace('|', "\\|"), about.join(" "))
}
