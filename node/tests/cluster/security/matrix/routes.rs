//! Lists the RPCs and routes that a node serves. Neither axum's router nor a `match` can be enumerated at run
//! time, so the routes come from the routers' source code.

use std::collections::BTreeSet;

use prost::Message as _;
use prost_types::FileDescriptorSet;

const HTTP_API: &str = include_str!("../../../../src/api/http/call.rs");
const USAGE_PAGE: &str = include_str!("../../../../src/api/ui/usage.rs");
const HTTP_PORT: [&str; 2] = [
    include_str!("../../../../src/api/health.rs"),
    include_str!("../../../../src/api/ui/mod.rs"),
];

pub(super) fn all() -> BTreeSet<String> {
    [rpcs(), http_api_routes(), http_port_routes(), usage_page_routes()]
        .into_iter()
        .flatten()
        .collect()
}

/// Returns the path of each RPC, and `Serve KIND` for each kind of request on a multiplexed stream.
fn rpcs() -> Vec<String> {
    let mut routes = Vec::new();
    for file in FileDescriptorSet::decode(dynamo_proto::DESCRIPTORS).unwrap().file {
        for service in &file.service {
            for method in &service.method {
                routes.push(format!(
                    "/{}.{}/{}",
                    file.package(),
                    service.name(),
                    method.name()
                ));
            }
        }
        for message in &file.message_type {
            if (file.package(), message.name()) == ("dynamo.v1", "Request") {
                let kinds = message.field.iter().filter(|field| field.oneof_index.is_some());
                routes.extend(kinds.map(|field| format!("Serve {}", field.name())));
            }
        }
    }
    routes.retain(|route| route != "/dynamo.v1.KeyValue/Serve");
    routes
}

/// Returns the pattern of each arm of the `match` in `Call::dispatch`.
fn http_api_routes() -> Vec<String> {
    let (_, dispatch) = HTTP_API.split_once("async fn dispatch(").unwrap();
    let lines = dispatch.lines().take_while(|line| *line != "    }");
    let patterns = lines.filter_map(|line| Some(line.split_once(" =>")?.0.trim().to_owned()));
    patterns.collect()
}

/// Returns `GET PATH` for each arm of the `match` in `UsagePage::serve`.
fn usage_page_routes() -> Vec<String> {
    let arms = USAGE_PAGE
        .lines()
        .filter_map(|line| line.trim().strip_prefix('"')?.split_once("\" =>"));
    arms.map(|(path, _)| format!("GET {path}")).collect()
}

/// Returns `METHOD PATH` for each handler in a call of `Router::route`.
fn http_port_routes() -> Vec<String> {
    let mut routes = Vec::new();
    for call in HTTP_PORT
        .into_iter()
        .flat_map(|source| source.split(".route(").skip(1))
    {
        let (_, call) = call.split_once('"').unwrap();
        let (path, rest) = call.split_once('"').unwrap();
        let handlers = rest.split("\n        .").next().unwrap().replace("file(", "get(");
        let before = routes.len();
        for method in ["get", "head", "post", "put", "patch", "delete", "options"] {
            if handlers.contains(&format!("{method}(")) {
                routes.push(format!("{} {path}", method.to_uppercase()));
            }
        }
        if routes.len() == before {
            routes.push(format!("ANY {path}"));
        }
    }
    routes
}
