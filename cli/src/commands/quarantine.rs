//! The `quarantine` command, which lists and deletes quarantined stores.

use std::process::ExitCode;

use dynamo_proto::admin::{
    DeleteSetAsideRequest, SetAsideStore, StatusRequest, StatusResponse, admin_client::AdminClient,
};
use dynamo_proto::brief;
use jiff::{Timestamp, Unit};
use serde_json::{Map, Value, json};

use super::{
    fan_out::{self, NodeResult},
    prompt::{can_prompt, confirm},
};
use crate::{
    cli::{
        Global,
        quarantine::{Quarantine, QuarantineAction, QuarantineDelete},
    },
    connect::Admin,
    failure::Failure,
    output::{Columns, Output, one_line},
    values,
};

const DELETE: &str = "cannot delete quarantined stores";

pub(crate) async fn quarantine(
    global: &Global,
    options: &Quarantine,
    output: Output,
) -> Result<ExitCode, Failure> {
    match &options.action {
        None => list(global, options.all, output).await,
        Some(QuarantineAction::Delete(_)) if options.all => Err(Failure::new(
            DELETE,
            "--all lists the stores of every member, but deletion applies to one member at a time",
        )
        .hint("select the member with --admin")),
        Some(QuarantineAction::Delete(options)) => delete(global, options, output).await,
    }
}

async fn list(global: &Global, all: bool, output: Output) -> Result<ExitCode, Failure> {
    let results = fan_out::query(global, all, |admin| async move { stores(&admin).await }).await?;
    let json = fan_out::nodes_json(&results, |stores| {
        let stores: Value = stores.iter().map(store_json).collect();
        Map::from_iter(["quarantined", "set_aside"].map(|name| (name.to_owned(), stores.clone())))
    });
    output.print(&json, |output| text(&results, output))?;
    Ok(fan_out::exit_code(&results))
}

async fn stores(admin: &Admin) -> Result<Vec<SetAsideStore>, Failure> {
    let send = |mut stub: AdminClient<_>, request| async move { stub.status(brief::mark(request)).await };
    let attempted = "cannot list quarantined stores";
    let status: StatusResponse = admin.call(attempted, StatusRequest {}, send).await?;
    let data = status.data.ok_or_else(|| Failure::older_release(attempted))?;
    Ok(data.set_aside)
}

async fn delete(global: &Global, options: &QuarantineDelete, output: Output) -> Result<ExitCode, Failure> {
    let admin = Admin::connect_any(global).await?;
    if !options.yes {
        let mut matching = stores(&admin).await?;
        if let Some(name) = &options.store {
            matching.retain(|store| store.name == *name);
        }
        // If nothing matches, send the request anyway: the node's error lists the stores that exist.
        if !matching.is_empty() {
            let lines: Vec<_> = matching.iter().map(line).collect();
            output.note(&format!(
                "these quarantined stores would be permanently deleted on the node at {}:\n{}",
                admin.address,
                lines.join("\n")
            ));
            if !can_prompt() {
                let cause = "confirmation is required, but there is no terminal to prompt on";
                return Err(Failure::new(DELETE, cause).hint("pass --yes to delete it"));
            }
            if !confirm().await? {
                output.note("nothing was deleted");
                return Ok(ExitCode::FAILURE);
            }
        }
    }
    let request = DeleteSetAsideRequest {
        name: options.store.clone().unwrap_or_default(),
    };
    let send = |mut stub: AdminClient<_>, request| async move { stub.delete_set_aside(request).await };
    let deleted = admin.call(DELETE, request, send).await?.deleted;
    let json = json!({
        "admin_address": admin.address, "deleted": deleted.iter().map(store_json).collect::<Vec<_>>(),
    });
    output.print(&json, |_| match deleted.as_slice() {
        [] => "this node has no quarantined stores".to_owned(),
        deleted => {
            let bytes = deleted.iter().map(|store| store.bytes).sum();
            let names: Vec<_> = deleted.iter().map(|store| store.name.as_str()).collect();
            format!("{} deleted, {} freed", names.join(", "), values::size(bytes))
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

fn text(results: &[NodeResult<Vec<SetAsideStore>>], output: Output) -> String {
    let mut columns = Columns::new(&["MEMBER", "STORE", "SIZE", "SINCE", "WHY"], &[2]);
    for result in results {
        for store in result.response.iter().flatten() {
            columns.row([
                result.name(),
                store.name.clone(),
                values::size(store.bytes),
                format_since(store.at_ms),
                format_reason(store),
            ]);
        }
    }
    let any = results
        .iter()
        .any(|result| result.response.as_ref().is_ok_and(|stores| !stores.is_empty()));
    let table = if any {
        output.table(&columns)
    } else {
        "no store is quarantined".to_owned()
    };
    table + &fan_out::error_lines(results)
}

fn line(store: &SetAsideStore) -> String {
    let size = values::size(store.bytes);
    format!(
        "  {} ({size}), since {}: {}",
        store.name,
        format_since(store.at_ms),
        format_reason(store)
    )
}

fn format_reason(store: &SetAsideStore) -> String {
    match store.reason.as_str() {
        "" => "not known".to_owned(),
        reason => one_line(reason),
    }
}

/// Formats Unix milliseconds in UTC, rounded to the second.
fn format_since(at_ms: u64) -> String {
    let at = i64::try_from(at_ms).ok().filter(|at_ms| *at_ms > 0);
    let at = at.and_then(|at_ms| Timestamp::from_millisecond(at_ms).ok()?.round(Unit::Second).ok());
    at.map_or_else(|| "not known".to_owned(), |at| at.to_string())
}

fn store_json(store: &SetAsideStore) -> Value {
    json!({ "name": store.name, "bytes": store.bytes, "at_ms": store.at_ms, "reason": store.reason })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Format;

    fn result(response: Result<Vec<SetAsideStore>, Failure>) -> NodeResult<Vec<SetAsideStore>> {
        NodeResult {
            member: "node-1".to_owned(),
            address: String::new(),
            response,
        }
    }

    #[test]
    fn table_shows_size_time_and_reason_of_each_quarantined_store() {
        let stores = vec![
            SetAsideStore {
                name: "set-aside-1".to_owned(),
                bytes: 5 << 20,
                reason: "bad\u{1b}[2J sectors".to_owned(),
                at_ms: 1_766_400_000_999,
            },
            SetAsideStore {
                name: "set-aside-2".to_owned(),
                ..SetAsideStore::default()
            },
        ];
        let output = Output::new(Format::Table);
        let rendered = text(&[result(Ok(stores))], output);
        for part in [
            "node-1",
            "set-aside-1",
            "5.0MiB",
            "2025-12-22T10:40:01Z",
            "bad\\u{1b}[2J sectors",
        ] {
            assert!(rendered.contains(part), "{part}: {rendered}");
        }
        assert_eq!(rendered.matches("not known").count(), 2, "{rendered}");
        let unreachable = Failure::new("cannot query the member", "it does not answer");
        let rendered = text(&[result(Ok(Vec::new())), result(Err(unreachable))], output);
        assert!(
            rendered.starts_with("no store is quarantined\nnode-1: "),
            "{rendered}"
        );
    }
}
