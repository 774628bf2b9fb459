//! Tests creating, verifying and restoring backups, including modified ones.

use std::fs;
use std::time::SystemTime;

use tonic::Code;

use super::*;
use warren_api::admin_v1::backup_client::BackupClient;

async fn client(node: &Node) -> BackupClient<Channel> {
    BackupClient::new(node.admin().await)
}

async fn create(node: &Node) -> proto::BackupInfo {
    let made = client(node).await.create(proto::CreateRequest {}).await;
    made.expect("makes").into_inner().backup.expect("tells")
}

async fn list(node: &Node) -> Vec<proto::BackupInfo> {
    let listed = client(node).await.list(proto::ListRequest {}).await;
    listed.expect("lists").into_inner().backups
}

async fn verify(node: &Node, name: &str) -> Result<Vec<String>, Status> {
    let request = proto::VerifyRequest {
        name: name.to_owned(),
        allow_unencrypted: false,
    };
    let verified = client(node).await.verify(request).await?;
    Ok(verified.into_inner().faults)
}

async fn restore(node: &Node, name: &str, prune: bool) -> Result<Imported, Status> {
    let request = proto::RestoreRequest {
        name: name.to_owned(),
        prune,
        ..proto::RestoreRequest::default()
    };
    let answer = client(node).await.restore(request).await?;
    imported(answer.into_inner()).await
}

const GROUP: &[u8] = br#"{
    "exchanges": [{"vhost": "/", "name": "mqtt-share-g", "type": "fanout"}],
    "queues": [{"vhost": "/", "name": "mqtt-share-g"},
        {"vhost": "/", "name": "mqtt-subscription-aqos1"}],
    "bindings": [
        {"vhost": "/", "source": "amq.topic", "destination": "mqtt-share-g",
            "destination_type": "queue", "routing_key": "t"},
        {"vhost": "/", "source": "mqtt-share-g", "destination": "mqtt-subscription-aqos1",
            "destination_type": "queue"}]}"#;

async fn node_with_small_parts(change: impl FnOnce(&mut Config)) -> Node {
    Node::with_backups(change, |it| Backups::of(it).in_parts_above(400)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_in_parts_equals_the_ordinary_restore() {
    let source = node_with_small_parts(|_| {}).await;
    for file in [FIXTURE, GROUP] {
        source
            .import(file, proto::ImportOptions::default())
            .await
            .expect("imports");
    }
    let name = create(&source).await.name;
    let share = |config: &mut Config| config.backup.folder = Some(source.data().join("backups"));
    let mut results = Vec::new();
    for node in [Node::start(share).await, node_with_small_parts(share).await] {
        assert_eq!(verify(&node, &name).await.expect("reads"), [""; 0]);
        let result = restore(&node, &name, false).await.expect("restores").result;
        assert!(
            result.created > 20 && result.blocked.is_empty(),
            "{result:?}"
        );
        assert!(!node.broker.topology().has_unfinished_imports());
        let file = warren_broker_core::interchange::parse(&node.export("").await, None);
        results.push((result.created, result.changed, file.expect("parses")));
        node.stop().await;
    }
    assert_eq!(results[0], results[1]);
    source.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_in_parts_completes_if_its_queues_fit_the_limit() {
    let source = Node::start(|_| {}).await;
    let queue = |id: u32| format!(r#"{{"vhost":"/","name":"mqtt-subscription-{id}qos1"}}"#);
    let queues = Vec::from_iter((0..20).map(queue)).join(",");
    let file = format!(r#"{{"queues":[{queues}]}}"#);
    source
        .import(file.as_bytes(), proto::ImportOptions::default())
        .await
        .expect("imports");
    let name = create(&source).await.name;
    for (limit, created) in [("19", None), ("20", Some(20))] {
        let node = node_with_small_parts(|config| {
            config.backup.folder = Some(source.data().join("backups"));
            config.set("cluster_queue_limit", limit).expect("is valid");
        })
        .await;
        let restored = restore(&node, &name, false).await;
        assert_eq!(restored.ok().map(|it| it.result.created), created);
        node.stop().await;
    }
    source.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_in_parts_refuses_pruning_and_a_modified_file_before_any_change() {
    let node = node_with_small_parts(|_| {}).await;
    let name = create(&node).await.name;
    let before = node.version();
    let refused = restore(&node, &name, true).await.map(|_| ());
    assert!(
        refused
            .expect_err("is refused")
            .message()
            .contains("without `prune`")
    );
    let file = node.data().join(format!("backups/{name}/definitions.json"));
    let text = fs::read_to_string(&file).expect("reads");
    fs::write(file, text.replace("guest", "quest")).expect("writes");
    let faults = verify(&node, &name).await.expect("reads").concat();
    assert!(faults.contains("checksum mismatch"), "{faults}");
    let refused = restore(&node, &name, false).await.map(|_| ());
    assert_eq!(refused.expect_err("is corrupt").code(), Code::DataLoss);
    assert_eq!(node.version(), before);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_in_parts_keeps_the_free_disk_limit() {
    let source = Node::start(|_| {}).await;
    let name = create(&source).await.name;
    let node = node_with_small_parts(|config| {
        config.backup.folder = Some(source.data().join("backups"));
        config.disk_free_limit = 1 << 60;
    })
    .await;
    let refused = restore(&node, &name, false).await.map(|_| ());
    let status = refused.expect_err("is refused");
    assert!(status.message().contains("too little free"), "{status}");
    node.stop().await;
    source.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_brings_back_the_backed_up_definitions() {
    let node = Node::start(|_| {}).await;
    node.import(FIXTURE, proto::ImportOptions::default())
        .await
        .expect("imports");
    let before = node.export("").await;
    let made = create(&node).await;
    assert_eq!(list(&node).await, std::slice::from_ref(&made));
    assert_eq!(verify(&node, &made.name).await.expect("reads"), [""; 0]);
    let empty = br#"{"users":[],"vhosts":[{"name":"/"}],"permissions":[],"exchanges":[],
        "queues":[],"bindings":[]}"#;
    let prune = proto::ImportOptions {
        prune: true,
        ..proto::ImportOptions::default()
    };
    let pruned = node.import(empty, prune).await.expect("imports");
    assert!(pruned.result.deleted > 20, "{:?}", pruned.result);
    assert_ne!(node.export("").await, before);
    let restored = restore(&node, &made.name, true).await.expect("restores");
    assert_eq!(restored.result.blocked, []);
    assert_eq!(node.export("").await, before);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_names_the_missing_or_corrupt_file() {
    let node = Node::start(|_| {}).await;
    let name = create(&node).await.name;
    let folder = node.data().join("backups").join(&name);
    let (file, manifest) = (
        folder.join("definitions.json"),
        folder.join("manifest.json"),
    );
    let (file_bytes, manifest_bytes) = (
        fs::read(&file).expect("reads"),
        fs::read(&manifest).expect("reads"),
    );
    let half = &file_bytes[..file_bytes.len() / 2];
    let text = String::from_utf8(file_bytes.clone()).expect("is text");
    let other_user = text.replace("guest", "quest").into_bytes();
    let more = [&file_bytes[..], b" "].concat();
    let manifest_text = String::from_utf8(manifest_bytes.clone()).expect("is text");
    let other_sum = manifest_text.replace("\"objects\": 3", "\"objects\": 4");
    let cases: [(&Path, Option<&[u8]>, &str); 7] = [
        (&file, Some(half), "is truncated"),
        (
            &file,
            Some(&other_user),
            "definitions.json is corrupt or was modified",
        ),
        (&file, Some(&more), "1 bytes longer"),
        (&file, None, "definitions.json is missing"),
        (&manifest, Some(b"{"), "manifest.json cannot be read"),
        (
            &manifest,
            Some(other_sum.as_bytes()),
            "manifest.json is corrupt or was modified",
        ),
        (&manifest, None, "manifest.json is missing"),
    ];
    let before = node.version();
    for (path, contents, fault) in cases {
        match contents {
            Some(contents) => fs::write(path, contents).expect("writes"),
            None => fs::remove_file(path).expect("removes"),
        }
        let faults = verify(&node, &name).await.expect("reads");
        assert!(faults.iter().any(|said| said.contains(fault)), "{faults:?}");
        let refused = restore(&node, &name, false).await.map(|_| ());
        let refused = refused.expect_err("is refused");
        assert_eq!(refused.code(), Code::DataLoss, "{refused}");
        assert!(refused.message().contains(fault), "{refused}");
        fs::write(&file, &file_bytes).expect("writes");
        fs::write(&manifest, &manifest_bytes).expect("writes");
    }
    assert_eq!(node.version(), before);
    assert_eq!(verify(&node, &name).await.expect("reads"), [""; 0]);
    for (name, code) in [
        ("../data", Code::InvalidArgument),
        ("/etc", Code::InvalidArgument),
        ("warren-x-20261128T042114.123Z", Code::NotFound),
    ] {
        let refused = verify(&node, name).await.expect_err("is refused");
        assert_eq!(refused.code(), code);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_backups_are_deleted_after_a_newer_one_is_verified() {
    // With two days of retention, the new backups are kept at any time of day.
    let node = Node::start(|config| config.backup.keep_days = 2).await;
    let folder = node.data().join("backups");
    let made = create(&node).await.name;
    let other = Node::start(|_| {}).await;
    let foreign = create(&other).await.name;
    // Copy a backup of this cluster and one of another cluster under an older name and time.
    let aged = |from: &Path, stamp: &str| {
        let to = folder.join(format!("warren-aged-{stamp}"));
        copy_with_time(from, &to, 1_000_000_000_000);
    };
    aged(&folder.join(&made), "20010909T014640.000Z");
    let foreign = other.data().join("backups").join(foreign);
    aged(&foreign, "20010909T014641.000Z");
    // Add the leftovers of interrupted backups.
    let id = node.files().node().expect("reads").expect("there").cluster;
    let me = node.broker.lane().node();
    let [own, young, old] = [me.0, me.0 + 1, me.0 + 2].map(|node| {
        let part = folder.join(format!(".part-{id}-{node}-20010909T014640.000Z"));
        fs::create_dir(&part).expect("makes");
        part
    });
    // An interrupted backup, and a complete one whose marker could not be deleted.
    let unfinished = "warren-aged-20010909T014642.000Z";
    fs::create_dir(folder.join(unfinished)).expect("makes");
    fs::write(folder.join(unfinished).join("definitions.json"), "{").expect("writes");
    let markers = [unfinished, &made].map(|name| folder.join(format!(".part-{id}-{me}-{name}")));
    for marker in &markers {
        fs::write(marker, "").expect("writes");
    }
    let days_ago = SystemTime::now() - Duration::from_secs(2 * 24 * 3600);
    let old_folder = fs::File::open(&old).expect("opens");
    old_folder.set_modified(days_ago).expect("ages");
    assert_eq!(list(&node).await.len(), 3);
    let newest = create(&node).await.name;
    let names: Vec<_> = list(&node)
        .await
        .into_iter()
        .map(|found| found.name)
        .collect();
    let kept = "warren-aged-20010909T014641.000Z".to_owned();
    assert_eq!(names, [kept, made, newest], "the other cluster's stays");
    assert!(!own.exists() && !old.exists());
    assert!(!folder.join(unfinished).exists() && !markers.iter().any(|it| it.exists()));
    assert!(young.exists(), "another node is at work on it");
    node.stop().await;
    other.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_backup_leaves_no_files() {
    let mut place = PathBuf::new();
    let node = Node::start(|config| {
        place = config.data_dir.with_extension("backups");
        config.backup.folder = Some(place.clone());
    })
    .await;
    fs::write(&place, b"a file where the folder should be").expect("writes");
    let refused = client(&node).await.create(proto::CreateRequest {}).await;
    let refused = refused.expect_err("is refused");
    assert_eq!(refused.code(), Code::Internal);
    assert!(refused.message().contains("backups"), "{refused}");
    fs::remove_file(&place).expect("removes");
    // Only one backup runs at a time, and the second caller's error names the first caller.
    let held = node.backups.job().take("a backup", "ann");
    let busy = client(&node).await.create(proto::CreateRequest {}).await;
    let busy = busy.expect_err("is refused");
    assert_eq!(busy.code(), Code::Aborted);
    assert!(busy.message().contains("by ann"), "{busy}");
    drop(held);
    // A scheduled backup is waited for. `join!` polls the caller first.
    let held = node.backups.job().take("a backup", "the schedule");
    let (created, ()) = tokio::join!(node.backups.create("ann"), async { drop(held) });
    created.expect("waits");
    let name = create(&node).await.name;
    assert!(place.join(name).is_dir());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_are_named_after_the_cluster_on_every_node() {
    let name = |name: &'static str| move |config: &mut Config| config.node_name = name.to_owned();
    let first = Node::start(name("one")).await;
    let token = first
        .cluster
        .create_join_token(1, Duration::from_secs(86_400));
    let token = token.await.expect("a token").to_string();
    let second = Node::start(|config| {
        name("two")(config);
        config.join_token = Some(token);
    })
    .await;
    assert_eq!(second.broker.cluster_name(), "one");
    let made = second.backups.create("a test").await.expect("makes").name;
    assert!(made.starts_with("warren-one-"), "{made}");
    second.stop().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_lists_verifies_and_restores_the_backups_in_other_nodes_directories() {
    let nodes = nodes::nodes(2).await;
    let made = [create(&nodes[0]).await, create(&nodes[1]).await];
    for node in &nodes {
        assert_eq!(list(node).await, made);
    }
    let name = &made[0].name;
    assert_eq!(verify(&nodes[1], name).await.expect("reads"), [""; 0]);
    restore(&nodes[1], name, false).await.expect("restores");
    let file = format!("backups/{name}/definitions.json");
    fs::write(nodes[0].data().join(file), "{}").expect("writes");
    assert_eq!(verify(&nodes[1], name).await.expect("reads").len(), 1);
    let refused = restore(&nodes[1], name, false).await.map(|_| ());
    assert_eq!(refused.expect_err("is corrupt").code(), Code::DataLoss);
    for node in nodes.into_iter().rev() {
        node.stop().await;
    }
}

/// Copies a backup as if it had been created at another time.
fn copy_with_time(from: &Path, to: &Path, created_ms: u64) {
    use sha2::{Digest as _, Sha256};
    fs::create_dir(to).expect("creates");
    for file in fs::read_dir(from).expect("lists").flatten() {
        fs::copy(file.path(), to.join(file.file_name())).expect("copies");
    }
    let path = to.join("manifest.json");
    let text = fs::read_to_string(&path).expect("reads");
    let old: serde_json::Value = serde_json::from_str(&text).expect("is JSON");
    let checksum = old["checksum"].as_str().expect("has a checksum");
    let text = text.replace(&old["created_ms"].to_string(), &created_ms.to_string());
    // The checksum covers the compact form of the manifest with an empty checksum.
    let compact: String = text
        .lines()
        .map(|it| it.trim().replacen("\": ", "\":", 1))
        .collect();
    let new = format!("{:x}", Sha256::digest(compact.replace(checksum, "")));
    fs::write(path, text.replace(checksum, &new)).expect("writes");
}
