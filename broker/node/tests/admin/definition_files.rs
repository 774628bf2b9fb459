//! Tests importing, exporting and comparing definitions files.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::interchange::parse;
use warren_broker_core::interchange::plan::{Links, PlanOptions, plan};

use super::*;
use warren_api::admin_v1::diff_request;
use warren_runtime::import::{self, ImportOptions};

const PLAIN: proto::ImportOptions = proto::ImportOptions {
    dry_run: false,
    prune: false,
    vhost: String::new(),
    strict: false,
    keep_sessions_in_use: false,
};
const STRICT: proto::ImportOptions = proto::ImportOptions {
    dry_run: false,
    prune: false,
    vhost: String::new(),
    strict: true,
    keep_sessions_in_use: false,
};

async fn diff(node: &Node, file: &[u8]) -> Vec<proto::Difference> {
    let options = diff_request::Part::Options(proto::DiffOptions::default());
    let chunk = diff_request::Part::Chunk(Bytes::copy_from_slice(file));
    let messages = [options, chunk].map(|part| proto::DiffRequest { part: Some(part) });
    let answer = node
        .definitions()
        .await
        .diff(tokio_stream::iter(messages))
        .await;
    let mut stream = answer.expect("answers").into_inner();
    let mut found = Vec::new();
    while let Some(message) = stream.message().await.expect("goes on") {
        found.extend(message.differences);
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn rabbitmq_file_round_trips_through_import_and_export() {
    let node = Node::start(|_| {}).await;
    let before = node.version();
    let dry = proto::ImportOptions {
        dry_run: true,
        ..PLAIN
    };
    let dry = node.import(FIXTURE, dry).await.expect("plans");
    assert_eq!(node.version(), before, "a dry run changes nothing");
    assert!(dry.result.dry_run && dry.progress.is_empty());
    assert!(!diff(&node, FIXTURE).await.is_empty());
    let imported = node.import(FIXTURE, PLAIN).await.expect("imports");
    assert_eq!(imported.result.blocked, []);
    assert_eq!(imported.entries, dry.entries);
    let made = imported.result.created + imported.result.changed;
    assert_eq!(imported.entries.len() as u64, made);
    assert_eq!(imported.result.created, dry.result.created);
    let last = imported.progress.last().expect("tells of its progress");
    assert_eq!(last.done, last.total);
    let differences: Vec<_> = diff(&node, FIXTURE).await;
    let unlike: Vec<_> = differences
        .iter()
        .filter(|difference| difference.change() != proto::Change::Removed)
        .collect();
    // The only differences are objects that existed before the import, such as the user `guest`.
    assert!(unlike.is_empty(), "{unlike:?}");
    let exported = node.export("").await;
    assert_eq!(diff(&node, &exported).await, []);
    let again = node.import(&exported, PLAIN).await.expect("imports");
    assert_eq!(again.entries, []);
    // Importing into a new node gives the same export, apart from the cluster's name.
    let other = Node::start(|_| {}).await;
    let prune = proto::ImportOptions {
        prune: true,
        ..PLAIN
    };
    other.import(&exported, prune).await.expect("imports");
    assert_eq!(diff(&other, &exported).await, []);
    assert_eq!(other.export("").await, exported);
    node.stop().await;
    other.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_deletes_objects_missing_from_the_file() {
    let node = Node::start(|_| {}).await;
    let file = |queues: &str| format!(r#"{{"queues":[{queues}],"bindings":[]}}"#);
    let queue = |name: &str| {
        format!(
            r#"{{"name":"{name}","vhost":"/","durable":true,"auto_delete":false,"arguments":{{}}}}"#
        )
    };
    let both = file(&[queue("a"), queue("b")].join(","));
    node.import(both.as_bytes(), PLAIN).await.expect("imports");
    let one = file(&queue("b"));
    let kept = node.import(one.as_bytes(), PLAIN).await.expect("imports");
    assert_eq!((kept.result.deleted, kept.result.same), (0, 1));
    let prune = proto::ImportOptions {
        prune: true,
        ..PLAIN
    };
    let pruned = node.import(one.as_bytes(), prune).await.expect("imports");
    assert_eq!(pruned.result.deleted, 1);
    let [entry] = pruned.entries.as_slice() else {
        panic!("{:?}", pruned.entries);
    };
    assert_eq!((entry.action(), &*entry.name), (proto::Action::Delete, "a"));
    let topology = node.broker.topology().clone();
    let vhost = topology.vhost("/").expect("is there");
    assert!(vhost.queue(b"a").is_none() && vhost.queue(b"b").is_some());
    // The file has no `users` section, so users are not pruned.
    assert!(topology.user("guest").is_some());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn strict_import_of_an_invalid_file_names_the_error_and_changes_nothing() {
    let node = Node::start(|_| {}).await;
    let before = node.version();
    let cases: [(&[u8], &str); 4] = [
        (b"{\"users\":[{\"name\":7}]}", "users[0]"),
        (b"not JSON", "line 1"),
        (&FIXTURE[..FIXTURE.len() / 2], "line"),
        (
            br#"{"queues":[{"name":"q","durable":true,"auto_delete":false,"arguments":{}}]}"#,
            "queues[0] 'q', vhost",
        ),
    ];
    for (file, place) in cases {
        let refused = node.import(file, STRICT).await.map(|_| ());
        let refused = refused.expect_err("is refused");
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        assert!(refused.message().contains(place), "{refused}");
    }
    let no_options = tokio_stream::iter(import_messages(b"{}", PLAIN).split_off(1));
    let refused = node.definitions().await.import(no_options).await;
    let refused = refused.map(drop).expect_err("is refused");
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_eq!(node.version(), before);
    // Without `strict`, an invalid item does not prevent the import of the others.
    let file = br#"{"users":[{"name":7},{"name":"new"}]}"#;
    let imported = node.import(file, PLAIN).await.expect("imports").result;
    assert_eq!(imported.created, 1);
    assert_eq!(
        imported.blocked[0].unit,
        "1 of users, vhosts and permissions"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn strict_import_skips_only_the_vhost_with_a_conflict() {
    let node = Node::start(|_| {}).await;
    let file = |durable_type: &str| {
        format!(
            r#"{{"vhosts":[{{"name":"v"}}],
              "exchanges":[{{"name":"x","vhost":"/","type":"{durable_type}","durable":true,
                "auto_delete":false,"internal":false,"arguments":{{}}}}],
              "queues":[{{"name":"q","vhost":"v","durable":true,"auto_delete":false,
                "arguments":{{}}}}]}}"#
        )
    };
    let first = node.import(file("fanout").as_bytes(), PLAIN).await;
    assert_eq!(first.expect("imports").result.blocked, []);
    let text = file("topic").replace("\"q\"", "\"p\"");
    let second = node.import(text.as_bytes(), STRICT).await.expect("imports");
    let [blocked] = second.result.blocked.as_slice() else {
        panic!("{:?}", second.result);
    };
    assert_eq!(blocked.unit, "vhost '/'");
    assert_eq!(second.result.created, 1, "the queue 'p' of the other vhost");
    let topology = node.broker.topology().clone();
    assert!(topology.vhost("v").expect("there").queue(b"p").is_some());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_import_is_refused_and_names_the_running_one() {
    let node = Node::start(|_| {}).await;
    // Retry, because the first import is itself refused if it arrives while a second one runs.
    let (refused, answer) = loop {
        let mut messages = import_messages(FIXTURE, PLAIN).into_iter();
        let (sender, receiver) = mpsc::channel(4);
        let options = messages.next().expect("options");
        sender.send(options).await.expect("goes");
        let mut client = node.definitions().await;
        let first = tokio::spawn(async move { client.import(ReceiverStream::new(receiver)).await });
        // The second import may succeed until the first has started.
        let refused = loop {
            match node.import(b"{}", PLAIN).await {
                Ok(_) if first.is_finished() => break None,
                Ok(_) => tokio::task::yield_now().await,
                Err(status) => break Some(status),
            }
        };
        for message in messages {
            // Sending fails if the first import was refused.
            let _ = sender.send(message).await;
        }
        drop(sender);
        match (refused, first.await.expect("does not panic")) {
            (Some(refused), Ok(answer)) => break (refused, answer),
            (_, Err(status)) => assert_eq!(status.code(), Code::Aborted, "{status}"),
            (None, Ok(_)) => panic!("it ended before it had all"),
        }
    };
    assert_eq!(refused.code(), Code::Aborted);
    let who = "an import by the administrator of node 1's folder from 127.0.0.1";
    assert!(refused.message().starts_with(who), "{refused}");
    let imported = imported(answer.into_inner()).await.expect("imports");
    assert!(imported.result.created > 50);
    // Another import can start once the first has ended.
    let mut third = node.import(b"{}", PLAIN).await;
    while third
        .as_ref()
        .is_err_and(|status| status.code() == Code::Aborted)
    {
        third = node.import(b"{}", PLAIN).await;
    }
    assert!(third.is_ok());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_is_planned_again_after_a_concurrent_change() {
    let node = Node::start(|_| {}).await;
    let file = parse(FIXTURE, None).expect("parses");
    let options = PlanOptions {
        part: warren_broker_core::interchange::plan::Part::Whole,
        prune: false,
        resets: false,
        strict: false,
        links: Links::Last,
        home: node.broker.home(),
        random: 1,
        shards: &4,
        session_expiry_seconds_max: 86_400,
    };
    let stale = plan(&file, &node.broker.topology(), &options);
    // A concurrent import creates one of the planned objects first.
    let part = br#"{"vhosts":[{"name":"shop"}]}"#;
    node.import(part, PLAIN).await.expect("imports");
    let (listener, mut steps) = mpsc::channel(8);
    let heard = tokio::spawn(async move { while steps.recv().await.is_some() {} });
    let sessions = &mut import::SessionsInUse::default();
    let committed = import::commit(&node.broker, stale.transactions, sessions, &listener).await;
    assert!(matches!(committed, Ok(false)), "the vhost is there already");
    let options = ImportOptions::default();
    let permit = Box::pin(std::future::ready(Ok(())));
    let outcome = import::import(permit, &node.broker, Arc::new(file), options, &listener).await;
    drop(listener);
    heard.await.expect("does not panic");
    assert!(outcome.expect("does the rest").blocked.is_empty());
    let differences = diff(&node, FIXTURE).await;
    let all_removed =
        |difference: &proto::Difference| difference.change() == proto::Change::Removed;
    assert!(differences.iter().all(all_removed), "{differences:?}");
    node.stop().await;
}

/// Connections must be notified if an import deletes their vhost or user, or they would wait
/// forever.
#[tokio::test(flavor = "multi_thread")]
async fn pruning_notifies_sessions_of_deleted_users_and_vhosts() {
    let node = Node::start(|_| {}).await;
    let cleanups = tokio::spawn(warren_runtime::tasks::cleanup::serve(Arc::clone(
        &node.broker,
    )));
    let file = br#"{"vhosts":[{"name":"/"},{"name":"v"}],"users":[{"name":"u"},
        {"name":"guest","password":"guest","tags":"administrator"}]}"#;
    node.import(file, PLAIN).await.expect("imports");
    let (_, mailbox) = node
        .broker
        .open_session(warren_broker_core::endpoint::Peer {
            address: [127, 0, 0, 1].into(),
            port: 9,
            tls: false,
        });
    let prune = proto::ImportOptions {
        prune: true,
        ..PLAIN
    };
    let file = br#"{"vhosts":[{"name":"/"}],
        "users":[{"name":"guest","password":"guest","tags":"administrator"}]}"#;
    node.import(file, prune).await.expect("imports");
    let mut told = Vec::new();
    let wait = async {
        while told.len() < 2 {
            let mut events = Vec::new();
            mailbox.take(&mut events);
            for event in events {
                if let Event::Deleted(deletions) = event {
                    told.extend(deletions.iter().map(ToString::to_string));
                }
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WITHIN, wait).await.expect("are told");
    told.sort_unstable();
    assert_eq!(told, ["user 'u' is deleted", "vhost 'v' is deleted"]);
    cleanups.abort();
    node.stop().await;
}

/// Covers transient objects and predeclared exchanges. The diff after the import must be empty.
#[tokio::test(flavor = "multi_thread")]
async fn transient_objects_are_imported() {
    let node = Node::start(|_| {}).await;
    let file = br#"{"exchanges":[{"name":"","vhost":"/","type":"direct"},
            {"name":"amq.topic","vhost":"/","type":"topic"},
            {"name":"x","vhost":"/","type":"fanout","durable":false}],
        "queues":[{"name":"q","vhost":"/","durable":false}],
        "bindings":[{"source":"x","vhost":"/","destination":"q","destination_type":"queue"}]}"#;
    let imported = node.import(file, PLAIN).await.expect("imports").result;
    assert_eq!((imported.created, imported.blocked.len()), (3, 0));
    let topology = node.broker.topology().clone();
    let vhost = topology.vhost("/").expect("is there");
    assert!(vhost.queue(b"q").is_some_and(|queue| !queue.is_kept()));
    assert_eq!(diff(&node, file).await, []);
    node.stop().await;
}
