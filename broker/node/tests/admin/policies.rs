//! Policies over the admin API.

use tonic::Code;
use tonic::transport::Channel;

use super::{Node, proto};
use warren_api::admin_v1::policies_client::PoliciesClient;

async fn client(node: &Node) -> PoliciesClient<Channel> {
    PoliciesClient::new(node.admin().await)
}

fn policy(name: &str, definition: &str) -> proto::Policy {
    proto::Policy {
        vhost: "/".into(),
        name: name.into(),
        pattern: "^q".into(),
        apply_to: "queues".into(),
        priority: 7,
        definition: definition.into(),
        operator: false,
    }
}

async fn listed(client: &mut PoliciesClient<Channel>) -> Vec<proto::Policy> {
    let request = proto::ListPoliciesRequest::default();
    let response = client.list_policies(request).await.expect("answers");
    response.into_inner().policies
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_are_set_listed_and_cleared() {
    let node = Node::start(|_| {}).await;
    let mut client = client(&node).await;
    for (definition, text) in [
        ("{}", "no policy provided"),
        (r#"{"message-ttl":-1}"#, "-1 is not a valid message TTL"),
        (
            r#"{"nope":1}"#,
            "[{<<\"nope\">>,1}] are not recognised policy settings",
        ),
    ] {
        let policy = Some(policy("bad", definition));
        let refused = client.set_policy(proto::SetPolicyRequest { policy }).await;
        let refused = refused.expect_err("refused");
        assert!(refused.message().contains(text), "{refused}");
        assert_eq!(refused.code(), Code::InvalidArgument);
    }
    let good = policy("late", r#"{"message-ttl":1000}"#);
    let request = proto::SetPolicyRequest {
        policy: Some(good.clone()),
    };
    client.set_policy(request).await.expect("sets");
    assert_eq!(listed(&mut client).await, [good]);
    let request = || proto::ClearPolicyRequest {
        vhost: "/".into(),
        name: "late".into(),
        operator: false,
    };
    client.clear_policy(request()).await.expect("clears");
    assert!(listed(&mut client).await.is_empty());
    let again = client.clear_policy(request()).await.expect_err("gone");
    assert_eq!(again.code(), Code::NotFound);
    let vhost = "nope".to_owned();
    let nowhere = client.list_policies(proto::ListPoliciesRequest { vhost });
    assert_eq!(nowhere.await.expect_err("none").code(), Code::NotFound);
    node.stop().await;
}
