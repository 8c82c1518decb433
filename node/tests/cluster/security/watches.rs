//! Tests of watches whose token expires or whose grant is revoked.

use dynamo_local::certificates::Authority;
use dynamo_proto::v1::{key_value_client::KeyValueClient, watch_request::What};
use serde_json::json;
use tonic::Code;

use super::{Operator, alone, node_of, refusal, with_token};
use crate::{
    harness::{channel, why},
    watches::{Watch, request},
};

#[tokio::test(flavor = "multi_thread")]
async fn watch_ends_when_its_token_expires_or_its_grant_is_revoked() {
    let peers = Authority::new("peers").unwrap();
    let grants = [
        json!({"serviceAccount": "reader", "read": ["default"]}),
        json!({"serviceAccount": "writer", "write": ["default"]}),
    ];
    let mut operator = Operator::new(&[&peers], &grants);
    let cluster = alone(&operator, &peers).await;
    let nobody = operator.credentials("nobody", &[&peers], None, "");
    let kv = KeyValueClient::new(channel(cluster.node(0).client, Some(&nobody)));
    let open = |token: String| Watch::open(kv.clone(), with_token(request(What::Key("a".into())), &token));
    let denied = refusal(Code::PermissionDenied, "NOT_GRANTED");
    let refused = open(operator.token("writer", 3600)).await.err().unwrap();
    assert_eq!(why(&refused), denied);
    let lasting = open(operator.token("reader", 3600)).await.unwrap();
    // Tokens are accepted for one minute after they expire.
    let brief = open(operator.token("reader", -54)).await.unwrap();
    assert_eq!(brief.end().await, refusal(Code::Unavailable, "WATCH_AGAIN"));
    operator.grants.as_array_mut().unwrap().remove(0);
    operator.writes("require", &node_of(&peers), &[&peers]);
    assert_eq!(lasting.end().await, denied);
}
