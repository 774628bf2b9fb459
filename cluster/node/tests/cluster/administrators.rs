//! Tests local administrator certificates after an upgrade and without the CA key.

use warren_cluster::tls::AdminKeys;
use warren_cluster_core::members::{AdminKey, Administrator, OLDEST_CLUSTER_VERSION};

use super::upgrades::set_version;
use super::*;

const DAY_MS: u64 = 24 * 3_600_000;

fn issued(dir: &TempDir, days: u64) -> AdminKeys {
    let files = Files::new(&dir.0);
    let cluster = files.node().expect("whole").expect("a member").cluster;
    let authority = files.authority(cluster).expect("whole");
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = ids::Time(now.expect("after 1970").as_millis() as u64);
    let issued = authority.expect("is held").issue_admin(now, days * DAY_MS);
    issued.expect("signs")
}

/// Starts two nodes and stops the second, so that changes which need all nodes must wait.
async fn one_of_two(name: &str) -> ([TempDir; 2], Node) {
    let dirs = [1, 2].map(|at| TempDir::new(&format!("{name}-{at}")));
    let one = start(&dirs[0], None).await;
    let token = one.cluster.create_join_token(1, DAY).await;
    let two = start(&dirs[1], Some(&token.expect("a token"))).await;
    settled(&[&one, &two], 1, 1).await;
    let made = one.cluster.create_admin(&dirs[0].0).await;
    assert!(
        !made.expect("it has the definitions"),
        "it was made with the cluster"
    );
    admins_entered(&one, 2).await;
    // A running second node would let the cluster raise its version.
    two.cluster.stop().await;
    drop(two);
    eventually("it is missed", || {
        one.cluster.reachable().borrow().is_empty().then_some(())
    })
    .await;
    (dirs, one)
}

fn admins(node: &Node) -> Vec<(AdminKey, Administrator)> {
    node.cluster.administrators()
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_0_1_0_and_their_copies_expire_after_the_upgrade() {
    let (dirs, one) = one_of_two("admins-upgrade").await;
    set_version(&one, 1).await;
    // Using a copied certificate registers it.
    let copy = AdminKey([7; 32]);
    assert!(one.cluster.administrator(copy).is_ok());
    let (_, row) = eventually("it has a row", || {
        admins(&one).into_iter().find(|(key, _)| *key == copy)
    })
    .await;
    assert!(row.until > Some(row.made) && row.node.is_none(), "{row:?}");
    let revoked = one.cluster.revoke_administrator("nobody").await;
    assert!(matches!(revoked, Err(Refused::UnknownAdministrator(_))));

    // The node's own certificate gets a new key, and the old key gets an expiry time.
    let before = admins(&one).len();
    let old = issued(&dirs[0], 3650);
    Files::new(&dirs[0].0).store_admin(&old).expect("writes");
    let made = one.cluster.create_admin(&dirs[0].0).await;
    assert!(!made.expect("it has the definitions"), "there was one");
    let after = admins(&one);
    assert_eq!(after.len(), before + 2);
    let of_folder = after.iter().filter(|(_, row)| row.node.is_some());
    let ends = of_folder.filter(|(_, row)| row.until.is_some()).count();
    assert_eq!(ends, 1, "{after:?}");
    let again = one.cluster.create_admin(&dirs[0].0).await;
    assert!(!again.expect("is there"));
    assert_eq!(admins(&one), after, "nothing is left to do");

    set_version(&one, OLDEST_CLUSTER_VERSION).await;
    assert!(one.cluster.administrator(copy).is_ok());
    let forged = one.cluster.administrator(AdminKey([8; 32]));
    assert!(matches!(forged, Err(Refused::Never(_))), "{forged:?}");
    let id = copy.to_string();
    let revoked = one.cluster.revoke_administrator(&id).await;
    assert_eq!(revoked.map(|it| (it.keys, it.warning)), Ok((1, None)));
    set_version(&one, 1).await;
    let dir = one.cluster.revoke_administrator("node 1's folder").await;
    let warning = dir.expect("revokes").warning.expect("one is old");
    assert!(warning.contains("upgrade"), "{warning}");
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_certificate_is_registered_without_the_ca_key() {
    let (dirs, one) = one_of_two("admins-no-key").await;
    let files = Files::new(&dirs[0].0);
    let before = admins(&one).len();
    files.store_admin(&issued(&dirs[0], 30)).expect("writes");
    drop(one);
    std::fs::remove_file(dirs[0].0.join("tls/ca.key")).expect("is there");
    let one = start(&dirs[0], None).await;
    let kept = one.cluster.create_admin(&dirs[0].0).await;
    assert!(!kept.expect("it needs no key"));
    assert_eq!(admins(&one).len(), before + 1);
    // Creating a certificate needs the key, which only the other node has. The running node may be
    // writing to the directory, so it is moved away in one step.
    std::fs::rename(dirs[0].0.join("admin"), dirs[0].0.join("old")).expect("is there");
    let made = one.cluster.create_admin(&dirs[0].0).await;
    let error = made.expect_err("cannot be signed").to_string();
    assert!(error.contains("cluster CA"), "{error}");
}
