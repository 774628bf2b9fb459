//! Tests authentication for the admin API.

use std::sync::Arc;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use warren_broker_core::auth::{Login, LoginError};
use warren_cluster::tls::{Credentials, admin_client, user_client};
use warren_protocol::methods::ConnectionStartOk;
use warren_protocol::preamble::PROTOCOL_HEADER;
use warren_protocol::{LongStr, ShortStr, Table};

use super::*;
use warren_api::admin_v1::backup_client::BackupClient;
use warren_api::admin_v1::users_client::UsersClient;
use warren_net::listener::accept;
use warren_runtime::broker::logins::Protocol;

/// Much shorter than a client's handshake timeout.
const PROMPTLY: Duration = Duration::from_secs(5);
const LIST: proto::ListUsersRequest = proto::ListUsersRequest {};

async fn add(node: &Node, name: &str, tags: &[&str]) {
    let request = proto::AddUserRequest {
        password_hash: String::new(),
        without_password: false,
        name: name.to_owned(),
        password: format!("{name}'s"),
        tags: tags.iter().map(ToString::to_string).collect(),
    };
    let added = UsersClient::new(node.admin().await).add_user(request).await;
    added.expect("adds");
}

fn services() -> ServerReflectionRequest {
    ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_without_an_administrator_credential_are_refused() {
    let node = Node::start(|_| {}).await;
    let keys = node.files().node().expect("reads").expect("is there");
    let anonymous = user_client(&keys.authority).expect("a client");
    let credentials = Arc::new(Credentials::new(&keys).expect("credentials"));
    let as_node = credentials.grpc_to(None).expect("a client");
    for (dial, why) in [
        (anonymous, "is required"),
        (as_node, "cannot be used as an administrator"),
    ] {
        let channel = node.channel(&dial).await.expect("connects");
        let users = UsersClient::new(channel.clone()).list_users(LIST).await;
        let refused = users.expect_err("is refused");
        assert_eq!(refused.code(), Code::Unauthenticated);
        assert!(refused.message().contains(why), "{refused}");
        let backups = BackupClient::new(channel.clone())
            .list(proto::ListRequest {})
            .await;
        let file = DefinitionsClient::new(channel.clone())
            .export(proto::ExportRequest::default())
            .await;
        let health = HealthClient::new(channel.clone())
            .check(HealthCheckRequest::default())
            .await;
        let reflection = ServerReflectionClient::new(channel.clone())
            .server_reflection_info(tokio_stream::iter([services()]))
            .await;
        let codes = [
            backups.expect_err("is refused").code(),
            file.map(drop).expect_err("is refused").code(),
            health.expect_err("is refused").code(),
            reflection.map(drop).expect_err("is refused").code(),
        ];
        assert_eq!(codes, [Code::Unauthenticated; 4]);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn users_need_their_password_and_the_administrator_tag() {
    let node = Node::start(|config| config.loopback_users.clear()).await;
    add(&node, "ann", &["administrator"]).await;
    add(&node, "mon", &["monitoring", "management"]).await;
    let keys = node.files().node().expect("reads").expect("is there");
    let dial = user_client(&keys.authority).expect("a client");
    let mut users = UsersClient::new(node.channel(&dial).await.expect("connects"));
    let cases = [
        ("ann", "ann's", None),
        ("guest", "guest", None),
        ("ann", "wrong", Some(Code::Unauthenticated)),
        ("ann", "", Some(Code::Unauthenticated)),
        ("nobody", "wrong", Some(Code::Unauthenticated)),
        ("mon", "mon's", Some(Code::PermissionDenied)),
        ("mon", "wrong", Some(Code::Unauthenticated)),
    ];
    let mut texts = Vec::new();
    for (name, password, code) in cases {
        let answer = users.list_users(from_user(LIST, name, password)).await;
        let refused = answer.err();
        assert_eq!(refused.as_ref().map(Status::code), code, "{name}");
        if let Some(status) = refused.filter(|_| code == Some(Code::Unauthenticated)) {
            texts.push(status.message().to_owned());
        }
    }
    // The error must not reveal which users exist.
    texts.dedup();
    assert_eq!(texts, ["wrong user or password"]);
    // Removing the tag takes effect immediately.
    let tags = Vec::new();
    let name = "ann".to_owned();
    let mut admin = UsersClient::new(node.admin().await);
    let set = admin.set_tags(proto::SetTagsRequest { name, tags }).await;
    set.expect("sets");
    let refused = users.list_users(from_user(LIST, "ann", "ann's")).await;
    assert_eq!(refused.expect_err("refused").code(), Code::PermissionDenied);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_logins_do_not_delay_other_users_or_addresses() {
    let node = Node::start(|_| {}).await;
    add(&node, "ann", &[]).await;
    add(&node, "bob", &[]).await;
    let identify = |name: &str, password: String, from: [u8; 4]| {
        let (user, password) = (name.to_owned(), password.into_bytes());
        let broker = Arc::clone(&node.broker);
        async move {
            let login = Login { user, password };
            let from = SocketAddr::from((from, 50_000));
            broker.identify(Protocol::Grpc, &login, from).await
        }
    };
    let (here, there) = ([192, 0, 2, 1], [192, 0, 2, 2]);
    let guess = |number: u32| tokio::spawn(identify("ann", number.to_string(), there));
    let guesses: Vec<_> = (0..30).map(guess).collect();
    for (name, from) in [("ann", here), ("bob", there)] {
        let known = identify(name, format!("{name}'s"), from);
        assert!(known.await.is_ok(), "{name}");
    }
    let waiting = guesses.iter().filter(|it| !it.is_finished());
    assert!(waiting.count() > 1, "they have waited behind the guesses");
    let mut unchecked = 0;
    for guess in guesses {
        let refused = guess.await.expect("ends").expect_err("is wrong");
        unchecked += usize::from(refused == LoginError::Throttled);
    }
    assert_eq!(unchecked, 22);
    // At a throttled address, an immediate response would reveal that a password is correct.
    let right =
        |from| tokio::time::timeout(Duration::ZERO, identify("ann", "ann's".to_owned(), from));

    assert!(right(here).await.expect("at once").is_ok());
    assert!(right(there).await.is_err(), "it waits for its turn");
    assert!(identify("ann", "ann's".to_owned(), there).await.is_ok());
    assert!(right(there).await.expect("she has been there").is_ok());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn throttled_login_gets_the_tags_that_apply_when_it_completes() {
    let node = Node::start(|_| {}).await;
    add(&node, "ann", &[]).await;
    let from = SocketAddr::from(([192, 0, 2, 1], 50_000));
    let login = |password: &str| Login {
        user: "ann".to_owned(),
        password: password.as_bytes().to_vec(),
    };
    for password in ["a", "b", "c", "d", "e"] {
        let guess = login(password);
        let guess = node.broker.identify(Protocol::Grpc, &guess, from);
        let waits = tokio::time::timeout(Duration::ZERO, guess).await;
        assert!(waits.is_err());
    }
    let right = login("ann's");
    let broker = Arc::clone(&node.broker);
    let mut identified = std::pin::pin!(broker.identify(Protocol::Grpc, &right, from));
    let waits = tokio::time::timeout(Duration::ZERO, &mut identified).await;
    assert!(waits.is_err(), "behind the guesses");
    let (name, tags) = ("ann".to_owned(), vec!["administrator".to_owned()]);
    let mut admin = UsersClient::new(node.admin().await);
    let set = admin.set_tags(proto::SetTagsRequest { name, tags }).await;
    set.expect("sets");
    let identity = identified.await.expect("is right");
    assert!(identity.has_tag("administrator"));
    node.stop().await;
}

/// The client's login would be throttled for too long, so it receives no refusal.
#[tokio::test(flavor = "multi_thread")]
async fn client_that_disconnects_during_a_throttled_login_frees_its_slot() {
    let node = Node::start(|_| {}).await;
    node.broker.begin_serving(32);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
    let port = listener.local_addr().expect("bound");
    let accepts = tokio::spawn(accept(Arc::clone(&node.broker), listener, None));
    for number in 0..9 {
        let guess = Login {
            user: "guest".to_owned(),
            password: vec![number],
        };
        let guess = node.broker.identify(Protocol::Amqp, &guess, port);
        let waits = tokio::time::timeout(Duration::ZERO, guess).await;
        assert!(waits.is_err());
    }
    let mut client = TcpStream::connect(port).await.expect("connects");
    let mut said = BytesMut::from(&PROTOCOL_HEADER[..]);
    let start_ok = ConnectionStartOk {
        client_properties: Table::EMPTY,
        mechanism: ShortStr::from_static("PLAIN"),
        response: LongStr(b"\0guest\0wrong"),
        locale: ShortStr::from_static("en_US"),
    };
    start_ok.encode_frame(0, &mut said);
    client.write_all(&said).await.expect("sent");
    client.read_exact(&mut [0; 7]).await.expect("greeted");
    assert_eq!(node.broker.sessions().count(), 1);
    drop(client);
    let gone = async {
        while node.broker.sessions().count() > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PROMPTLY, gone)
        .await
        .expect("no handshake is waited for");
    accepts.abort();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_clients_from_one_address_cannot_take_all_slots() {
    let node = Node::start(|_| {}).await;
    node.broker.begin_serving(32);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
    let port = listener.local_addr().expect("bound");
    let accepts = tokio::spawn(accept(Arc::clone(&node.broker), listener, None));
    let greeted = async |from: [u8; 4]| {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(SocketAddr::from((from, 0))).expect("binds");
        let mut stream = socket.connect(port).await.expect("connects");
        // A refused connection may already be closed.
        let _ = stream.write_all(b"AMQP\x00\x00\x09\x01").await;
        let greeting = stream.read_exact(&mut [0; 7]).await;
        greeting.ok().map(|_| stream)
    };
    let mut unauthenticated = Vec::new();
    for _ in 0..32 {
        unauthenticated.extend(greeted([127, 0, 0, 9]).await);
    }
    assert_eq!(unauthenticated.len(), 25);
    assert!(greeted([127, 0, 0, 1]).await.is_some());
    accepts.abort();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oldest_unauthenticated_connection_is_closed_when_the_cluster_port_is_full() {
    let node = Node::start(|_| {}).await;
    let keys = node.files().node().expect("reads").expect("is there");
    let dial = user_client(&keys.authority).expect("a client");
    let mut unauthenticated = Vec::new();
    // The node has four connection slots for clients without a certificate.
    for _ in 0..6 {
        let mut users = UsersClient::new(node.channel(&dial).await.expect("connects"));
        let refused = users.list_users(LIST).await.expect_err("is refused");
        assert_eq!(refused.code(), Code::Unauthenticated);
        unauthenticated.push(users);
    }
    let as_guest = || from_user(LIST, "guest", "guest");
    assert!(unauthenticated[5].list_users(as_guest()).await.is_ok());
    assert!(
        unauthenticated[0].list_users(as_guest()).await.is_err(),
        "it was closed"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn administrator_of_another_cluster_cannot_connect() {
    let (node, other) = (Node::start(|_| {}).await, Node::start(|_| {}).await);
    let keys = other.files().admin().expect("reads").expect("is there");
    let dial = admin_client(&keys).expect("a client");
    // The client does not trust the node's certificate, and the node would not trust the client's.
    assert!(node.channel(&dial).await.is_err());
    node.stop().await;
    other.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn administrators_see_health_and_services() {
    let node = Node::start(|_| {}).await;
    let channel = node.admin().await;
    let mut health = HealthClient::new(channel.clone());
    let check = HealthCheckRequest {
        service: String::new(),
    };
    let state = health.check(check).await.expect("answers").into_inner();
    assert_eq!(state.status().as_str_name(), "SERVING");
    let mut reflection = ServerReflectionClient::new(channel);
    let answer = reflection
        .server_reflection_info(tokio_stream::iter([services()]))
        .await;
    let mut stream = answer.expect("answers").into_inner();
    let message = stream.message().await.expect("goes on").expect("answers");
    let Some(MessageResponse::ListServicesResponse(list)) = message.message_response else {
        panic!("{message:?}");
    };
    let mut names: Vec<_> = list.service.into_iter().map(|found| found.name).collect();
    names.sort_unstable();
    names.retain(|name| name.starts_with("warren.") || name.contains("health"));
    let wanted = [
        "grpc.health.v1.Health",
        "warren.admin.v1.Administrators",
        "warren.admin.v1.Audit",
        "warren.admin.v1.Backup",
        "warren.admin.v1.Cluster",
        "warren.admin.v1.Definitions",
        "warren.admin.v1.Diagnostics",
        "warren.admin.v1.Links",
        "warren.admin.v1.Messages",
        "warren.admin.v1.Mqtt",
        "warren.admin.v1.Parameters",
        "warren.admin.v1.Policies",
        "warren.admin.v1.Queues",
        "warren.admin.v1.Statistics",
        "warren.admin.v1.Users",
        "warren.admin.v1.Vhosts",
    ];
    assert_eq!(names, wanted);
    node.stop().await;
}

#[tokio::test]
async fn only_the_administer_proof_of_the_cluster_secret_is_accepted() {
    use warren_cluster::formation::{AUTHORIZATION_SCHEME, ClusterSecret, Purpose, find_member};
    const TEXT: &str = "the secret of this cluster";
    let node = Node::start(|it| it.set("warren.cluster.secret", TEXT).expect("is a key")).await;
    let (secret, other) = (ClusterSecret::new(TEXT), ClusterSecret::new("another one"));
    let address = node.cluster.address().to_string();
    let refusal = find_member(&other, &address).await.expect_err("is refused");
    assert!(
        refusal.to_string().contains("different cluster secret"),
        "{refusal}"
    );

    let member = find_member(&secret, &address).await.expect("is found");
    let channel = node.channel(&member.dial).await.expect("connects");
    let id = node.broker.lane().cluster();
    for (proof, code) in [
        (member.proof, Code::Ok),
        (secret.proof(Purpose::Join, id), Code::Unauthenticated),
        (other.proof(Purpose::Administer, id), Code::Unauthenticated),
    ] {
        let mut request = Request::new(proto::ClusterStatusRequest {});
        let header = format!("{AUTHORIZATION_SCHEME} {}", proof.to_base64());
        let header = header.parse().expect("is a header");
        request.metadata_mut().insert("authorization", header);
        let mut client = proto::cluster_client::ClusterClient::new(channel.clone());
        let response = client.cluster_status(request).await;
        assert_eq!(response.map_or_else(|it| it.code(), |_| Code::Ok), code);
    }
}

#[tokio::test]
async fn stalled_request_fails_with_deadline_exceeded() {
    use futures_lite::{StreamExt, stream};

    let stalled = StreamExt::chain(stream::once(std::io::Result::Ok("a")), stream::pending());
    let request =
        warren_admin::with_deadline(axum::body::Body::from_stream(stalled), Duration::ZERO);
    let error = axum::body::to_bytes(request, 9).await.expect_err("is late");
    assert_eq!(
        Status::from_error(error.into()).code(),
        Code::DeadlineExceeded
    );
}
