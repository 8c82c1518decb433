//! Keeps log filters that name the modules of earlier releases working. A log target is a module path, so it
//! changes when a module moves.

/// Former log targets, each with the target that has replaced it.
const MOVED_TARGETS: [(&str, &str); 19] = [
    ("dynamo_node::admin", "dynamo_node::api::admin"),
    (
        "dynamo_node::background::exchange",
        "dynamo_node::maintenance::anti_entropy",
    ),
    ("dynamo_node::background::reap", "dynamo_node::maintenance::gc"),
    ("dynamo_node::background", "dynamo_node::maintenance"),
    (
        "dynamo_node::coordinator::put",
        "dynamo_node::coordinator::write::put",
    ),
    (
        "dynamo_node::coordinator::receipt_reads",
        "dynamo_node::coordinator::retry::receipt_reads",
    ),
    ("dynamo_node::copy_check", "dynamo_node::gossip::copy_check"),
    ("dynamo_node::grpc", "dynamo_node::api::grpc"),
    ("dynamo_node::membership", "dynamo_node::cluster::membership"),
    ("dynamo_node::node", "dynamo_node::replica"),
    ("dynamo_node::peers", "dynamo_node::cluster::peers"),
    (
        "dynamo_node::request::put",
        "dynamo_node::coordinator::write::put",
    ),
    ("dynamo_node::request", "dynamo_node::coordinator"),
    ("dynamo_node::rollback", "dynamo_node::maintenance::rollback"),
    ("dynamo_node::rollback", "dynamo_node::replica::rollback"),
    ("dynamo_node::storage", "dynamo_storage"),
    ("dynamo_node::tasks", "dynamo_node::gossip::exchange"),
    ("dynamo_node::web", "dynamo_node::api::http"),
    ("dynamo_node", "dynamo_storage"),
];

/// Returns `filter` (`target=level,...`) with an added directive for each target that has moved. A directive
/// that the user wrote for the new target takes precedence.
pub(super) fn with_current_targets(filter: &str) -> String {
    let mut directives = Vec::new();
    // Of two directives for one target, `EnvFilter` keeps the later (`DirectiveSet::add` in tracing-subscriber).
    for (former, current) in MOVED_TARGETS.into_iter().rev() {
        for rest in filter
            .split(',')
            .filter_map(|directive| directive.trim().strip_prefix(former))
        {
            let is_submodule = rest.starts_with("::") && former != "dynamo_node";
            if rest.is_empty() || rest.starts_with('=') || is_submodule {
                directives.push(format!("{current}{rest}"));
            }
        }
    }
    directives.push(filter.to_owned());
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled, subscriber::with_default};
    use tracing_subscriber::{EnvFilter, layer::SubscriberExt as _};

    use super::*;

    /// Returns whether debug events are enabled for the storage writer and for the copy check.
    fn debug_enabled(filter: &str) -> [bool; 2] {
        let filter = EnvFilter::try_new(with_current_targets(filter)).unwrap();
        with_default(tracing_subscriber::registry().with(filter), || {
            [
                enabled!(target: "dynamo_storage::writer", Level::DEBUG),
                enabled!(target: "dynamo_node::gossip::copy_check", Level::DEBUG),
            ]
        })
    }

    #[test]
    fn filters_with_former_targets_select_the_moved_modules() {
        assert_eq!(debug_enabled("info"), [false, false]);
        assert_eq!(debug_enabled("warn,dynamo_node=debug"), [true, true]);
        assert_eq!(debug_enabled("dynamo_node::copy_check=debug"), [false, true]);
        assert_eq!(debug_enabled("dynamo_node::storage::writer=debug"), [true, false]);
        assert_eq!(
            debug_enabled("dynamo_node::storage=warn,dynamo_node=debug"),
            [false, true]
        );
        assert_eq!(
            debug_enabled("dynamo_storage=warn,dynamo_node=debug"),
            [false, true]
        );
    }
}
