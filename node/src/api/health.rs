//! The plaintext HTTP port: the unauthenticated `/livez`, `/readyz` and `/metrics` endpoints, and the web UI
//! ([`ui`](crate::api::ui)).

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Router,
    extract::{RawQuery, State},
    http::StatusCode,
    routing::get,
    serve::Listener,
};
use dynamo_core::{availability::UnavailablePartitions, health::Use};
use tokio_util::sync::CancellationToken;

use crate::api::{
    Api,
    admin::{metrics, status},
    ui,
};

/// Serves the health probes, the metrics and the web UI over HTTP until `shutdown` is cancelled.
///
/// # Errors
/// If the listener fails.
pub(crate) async fn serve(
    listener: impl Listener<Addr = SocketAddr>,
    api: Arc<Api>,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let router = Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .merge(ui::routes(&api))
        .with_state(api);
    axum::serve(listener, router)
        .with_graceful_shutdown(shutdown.cancelled_owned())
        .await?;
    Ok(())
}

/// Returns 200 unless a condition rules out [`Use::Ready`].
///
/// Kubernetes probes every two seconds with a one-second timeout, so the body uses only local state. With
/// `?verbose`, the node queries all members and adds the summary that `dynamoctl status` prints.
async fn readyz(State(api): State<Arc<Api>>, RawQuery(query): RawQuery) -> (StatusCode, String) {
    let conditions = api.replica.conditions();
    let (code, mut lines) = match conditions.blocker(Use::Ready) {
        None => (StatusCode::OK, vec!["ok".to_owned()]),
        Some(blocker) => (
            StatusCode::SERVICE_UNAVAILABLE,
            vec![api.replica.describe(blocker)],
        ),
    };
    if code == StatusCode::OK {
        let warnings = status::warnings(&api.replica, conditions).into_iter();
        lines.extend(warnings.map(|warning| format!("warning: {warning}")));
    }
    if query.as_deref() == Some("verbose") {
        if let Some(availability) = status::availability(&api).await {
            lines.push(availability.sentence);
            lines.extend(
                (!availability.command.is_empty()).then(|| format!("type: {}", availability.command)),
            );
        }
    } else if let Some(rings) = api.cluster.rings.active() {
        let local_view = api.replica.local_availability(&rings);
        lines.push(if local_view.unavailable == UnavailablePartitions::default() {
            "this check covers only this node; /readyz?verbose shows which keys can be read and written"
                .to_owned()
        } else {
            local_view.summary
        });
    }
    (code, lines.join("\n") + "\n")
}

async fn metrics(State(api): State<Arc<Api>>) -> (StatusCode, String) {
    match metrics::encode(&api) {
        Ok(text) => (StatusCode::OK, text),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}
