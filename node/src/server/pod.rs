//! The exit of a node that runs in a Kubernetes pod.

use std::time::Duration;

use crate::config::is_in_pod;

const EXIT_DELAY: Duration = Duration::from_secs(2);

/// Keeps the pod's IP address for a moment after the node has stopped. The closed ports refuse connections, so peers
/// and clients mark the node as down at once. After the exit, their connection attempts would time out instead.
pub(super) async fn delay_exit() {
    if is_in_pod() {
        tokio::time::sleep(EXIT_DELAY).await;
    }
}
