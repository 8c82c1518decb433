//! Applies the prompt's commands to a target: a node, a zone, a region, or all nodes.

use std::ops::Range;

use dynamo_local::{Error, LocalRing};
use futures::future::join_all;

/// An operation on node processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Kill,
    Stop,
    Start,
    Pause,
    Resume,
}

impl Action {
    /// Returns the line to print after the action has succeeded.
    pub(crate) fn confirmation(self, target: &str, is_interactive: bool) -> String {
        match self {
            Self::Kill => format!("killed {target}"),
            Self::Stop => format!("stopped {target}"),
            Self::Start if is_interactive => format!("started {target}"),
            // The client libraries' test fixtures wait for exactly this line.
            Self::Start => format!("{target} runs and serves"),
            Self::Pause => format!("paused {target}"),
            Self::Resume => format!("resumed {target}"),
        }
    }
}

/// Applies `action` to the nodes in `target`, in all affected rings concurrently. Returns the first error,
/// after all rings have finished.
pub(crate) async fn apply(rings: &mut [LocalRing], action: Action, target: &str) -> Result<(), Error> {
    let regions: Vec<&str> = rings.iter().filter_map(LocalRing::region).collect();
    let (indexes, target) = resolve(&regions, target)?;
    let results = rings[indexes].iter_mut().map(|ring| async move {
        match action {
            Action::Kill => ring.kill(target).await,
            Action::Stop => ring.stop(target).await,
            Action::Start => ring.start_nodes(target).await,
            Action::Pause => ring.pause(target),
            Action::Resume => ring.resume(target),
        }
    });
    join_all(results).await.into_iter().collect()
}

/// Returns the target that names a member: `eu/node-1` in a region, and `node-1` otherwise.
pub(crate) fn qualify(ring: &LocalRing, member: &str) -> String {
    ring.region()
        .map_or_else(|| member.to_owned(), |region| format!("{region}/{member}"))
}

/// Splits a target into the indexes of the affected rings and the target within each ring. `regions` is empty
/// for a single ring.
fn resolve<'a>(regions: &[&str], target: &'a str) -> Result<(Range<usize>, &'a str), Error> {
    if regions.is_empty() || target == "all" {
        return Ok((0..regions.len().max(1), target));
    }
    let (region, nodes) = target.split_once('/').unwrap_or((target, "all"));
    match regions.iter().position(|name| *name == region) {
        Some(index) => Ok((index..index + 1, nodes)),
        None => Err(Error::UnknownTarget {
            name: target.to_owned(),
            known: format!(
                "the regions {}, their nodes and zones (such as {first}/node-1 and {first}/zone-a)",
                regions.join(", "),
                first = regions[0]
            ),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_confirmation_keeps_its_released_text_for_programs() {
        assert_eq!(Action::Start.confirmation("all", true), "started all");
        assert_eq!(Action::Start.confirmation("all", false), "all runs and serves");
    }

    #[test]
    fn targets_name_their_region_only_if_there_are_regions() {
        assert_eq!(resolve(&[], "zone-a").unwrap(), (0..1, "zone-a"));
        let regions = ["eu", "us"];
        assert_eq!(resolve(&regions, "all").unwrap(), (0..2, "all"));
        assert_eq!(resolve(&regions, "us").unwrap(), (1..2, "all"));
        assert_eq!(resolve(&regions, "eu/node-2").unwrap(), (0..1, "node-2"));
        for target in ["node-1", "ap", "ap/node-1"] {
            let error = resolve(&regions, target).unwrap_err().to_string();
            assert!(error.contains("the regions eu, us, their nodes"), "{error}");
        }
    }
}
