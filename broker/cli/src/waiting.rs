//! `warren cluster resize` and `warren node await-safe-stop`, which poll the cluster until a
//! condition holds or a time limit passes.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Response};
use warren_api::admin_v1::{self as proto, NodeState};
use warren_cluster::PlacementOptions;
use warren_cluster::formation::resize_order;

use super::client::{Target, refused};
use super::cluster::{connect, seconds};
use super::output::{self, EXIT_NO};

const PERIOD: Duration = Duration::from_millis(500);
/// A resize gives up if it has never reached a member within this time.
const FIRST_CONTACT: Duration = Duration::from_secs(60);
/// Longer limits would overflow the clock.
const TIMEOUT_SECONDS_MAX: u64 = 365 * 24 * 3600;

#[derive(clap::Args)]
pub(super) struct Resize {
    /// The number of nodes.
    #[arg(value_parser = clap::value_parser!(u32).range(1..=65535))]
    nodes: u32,
    /// Only remove surplus nodes. Do not wait for missing nodes or for the balance.
    #[arg(long)]
    shrink_only: bool,
    /// Refuse the resize unless these nodes remain and all others are removed. Takes a list of
    /// names with commas.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    keep: Vec<String>,
    /// A file with the number of nodes that are deployed now. Unless the file exists and has a
    /// larger number, succeed without contacting the cluster, which may be down or not exist yet.
    #[arg(long, value_name = "FILE", requires = "shrink_only")]
    deployed_size_file: Option<PathBuf>,
    /// How long to wait, such as 600, 90s or 15m. Replicas keep moving afterwards.
    #[arg(long, default_value = "1h", value_parser = seconds)]
    timeout: u64,
}

fn deadline(seconds: u64) -> Instant {
    Instant::now() + Duration::from_secs(seconds.min(TIMEOUT_SECONDS_MAX))
}

/// Prints a state on standard error if it differs from the previous one.
fn show(last: &mut String, text: String) {
    if *last != text {
        eprintln!("{text}");
        *last = text;
    }
}

/// The number of nodes in the file, or 0 if there is no such file.
fn deployed_size(path: &Path) -> anyhow::Result<u32> {
    let text = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        text => text.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let size = text.trim().parse::<u32>();
    size.with_context(|| format!("{} does not contain a number of nodes", path.display()))
}

impl Resize {
    pub(super) async fn run(&self, target: &Target) -> anyhow::Result<i32> {
        let mut last = String::new();
        let Ok(text) = timeout_at(deadline(self.timeout), self.poll(target, &mut last)).await
        else {
            bail!("timed out ({last}); run the same command again to continue");
        };
        match target.json {
            true => output::json(&json!({ "text": text? }))?,
            false => println!("{}", text?),
        }
        Ok(0)
    }

    /// Connects again after each failure, because the resize may remove the node that responds.
    async fn poll(&self, target: &Target, last: &mut String) -> anyhow::Result<String> {
        if let Some(path) = &self.deployed_size_file
            && deployed_size(path)? <= self.nodes
        {
            return Ok("the deployment does not shrink".to_owned());
        }
        let request = proto::ResizeClusterRequest {
            nodes: self.nodes,
            shrink_only: self.shrink_only,
        };
        let first = target.with_password()?;
        let (mut others, first_contact) = (Vec::new(), Instant::now() + FIRST_CONTACT);
        // The members' own addresses may be unreachable from here, so `--server` stays in turn.
        let mut turn = 0;
        loop {
            let other = others.get(turn / 2 % others.len().max(1)).cloned();
            let other = other.filter(|_| turn % 2 == 1).map(|it| first.at(it));
            let contact = async {
                let mut cluster = connect(other.as_ref().unwrap_or(&first)).await?;
                let status = cluster.cluster_status(proto::ClusterStatusRequest {}).await;
                anyhow::Ok((cluster, status))
            };
            let error = match contact.await {
                Ok((_, Err(status))) if is_final(status.code()) => return Err(refused(status)),
                Ok((_, Err(status))) => refused(status),
                Ok((mut cluster, Ok(status))) => {
                    let nodes = status.into_inner().nodes;
                    check_kept(&nodes, self.nodes as usize, &self.keep)?;
                    others = nodes.into_iter().flat_map(|it| it.addresses).collect();
                    loop {
                        match cluster
                            .resize_cluster(request)
                            .await
                            .map(Response::into_inner)
                        {
                            Ok(step) if step.finished => return Ok(step.text),
                            Ok(step) => show(last, step.text),
                            Err(status) if is_final(status.code()) => return Err(refused(status)),
                            Err(status) => break refused(status),
                        }
                        sleep(PERIOD).await;
                    }
                }
                Err(error) if others.is_empty() && Instant::now() > first_contact => {
                    return Err(error);
                }
                Err(error) => error,
            };
            show(last, format!("{error:#}"));
            turn += 1;
            sleep(PERIOD).await;
        }
    }
}

/// A resize keeps the members whose names sort first. If one of the caller's nodes never joined,
/// another member would take its place, and the caller would then stop that member.
fn check_kept(nodes: &[proto::NodeStatus], size: usize, keep: &[String]) -> anyhow::Result<()> {
    let staying = resize_order(nodes, |it| {
        (&it.name, it.id, it.state() == NodeState::Leaving)
    });
    let names = Vec::from_iter(staying.iter().map(|it| &it.name));
    let (kept, removed) = names.split_at(size.min(names.len()));
    if let Some(name) = removed.iter().find(|it| keep.contains(it)) {
        bail!("a resize to {size} nodes would remove {name}, which is to stay");
    }
    let Some(surplus) = kept
        .iter()
        .find(|it| !keep.is_empty() && !keep.contains(it))
    else {
        return Ok(());
    };
    match keep.iter().find(|it| !names.contains(it)) {
        Some(missing) => bail!(
            "{missing} is to stay, but is not a member, so {surplus} would stay instead; start \
             {missing}, or choose a smaller size"
        ),
        None => bail!("a resize to {size} nodes would also keep {surplus}"),
    }
}

fn is_final(code: Code) -> bool {
    use Code::{InvalidArgument, PermissionDenied, Unauthenticated, Unimplemented};
    [
        InvalidArgument,
        PermissionDenied,
        Unauthenticated,
        Unimplemented,
    ]
    .contains(&code)
}

/// Returns why the responding node may stop, or else why it may not.
fn judge_stop(status: &proto::ClusterStatusResponse) -> Result<&'static str, String> {
    let mut nodes = status.nodes.iter();
    let Some(node) = nodes.find(|it| it.id == status.answered_by && it.quorum_critical) else {
        return Ok("the node can be stopped safely");
    };
    if !PlacementOptions::default().has_spare_voter(status.nodes.len()) {
        return Ok("a cluster of two has no spare voter to wait for, so the stop pauses queues");
    }
    // A node before 0.5.0 reports no cause.
    let cause = match node.quorum_critical_cause.as_str() {
        "" => status.problems.first().map_or("", |it| &it.text),
        cause => cause,
    };
    Err(format!("a majority needs this node: {cause}"))
}

/// Retries after failures, because Kubernetes stops a pod as soon as its hook exits with any code.
/// `is_failing` records whether `last` is an error instead of the node's answer.
async fn poll_stop(
    target: &Target,
    last: &mut String,
    is_failing: &mut bool,
) -> anyhow::Result<String> {
    loop {
        let error = match connect(target).await {
            Ok(mut cluster) => loop {
                let status = match cluster.cluster_status(proto::ClusterStatusRequest {}).await {
                    Ok(status) => status.into_inner(),
                    Err(status) if is_final(status.code()) => return Err(refused(status)),
                    Err(status) => break refused(status),
                };
                *is_failing = false;
                match judge_stop(&status) {
                    Ok(text) => return Ok(text.to_owned()),
                    Err(cause) => show(last, cause),
                }
                sleep(PERIOD).await;
            },
            // The address of a node that was never reached is probably wrong.
            Err(error) if !target.is_local() && last.is_empty() => return Err(error),
            Err(error) => {
                if target.is_local() && target.is_absent().await {
                    return Ok(format!("the node is not running as a member: {error:#}"));
                }
                error
            }
        };
        *is_failing = true;
        show(last, format!("{error:#}"));
        sleep(PERIOD).await;
    }
}

/// Waits until every shard would keep a majority without the node that responds. Returns whether
/// that has happened in time, and the reason.
pub(super) async fn await_safe_stop(
    target: &Target,
    seconds: u64,
) -> anyhow::Result<(bool, String)> {
    let target = target.with_password()?;
    let mut last = String::new();
    let mut is_failing = false;
    let polled = timeout_at(
        deadline(seconds),
        poll_stop(&target, &mut last, &mut is_failing),
    )
    .await;
    Ok(match polled {
        Ok(text) => (true, text?),
        Err(_) if is_failing => bail!("timed out after {seconds} s; {last}"),
        Err(_) if last.is_empty() => (false, format!("timed out after {seconds} s")),
        Err(_) => (false, format!("timed out after {seconds} s; {last}")),
    })
}

/// Runs `warren node await-safe-stop`, and returns the exit code.
pub(super) async fn safe_stop(target: &Target, seconds: u64) -> anyhow::Result<i32> {
    let (is_safe, text) = await_safe_stop(target, seconds).await?;
    match target.json {
        true => output::json(&json!({ "safe": is_safe, "text": text }))?,
        false => println!("{text}"),
    }
    Ok(if is_safe { 0 } else { EXIT_NO })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn member_that_cannot_be_asked_is_safe_to_stop_only_if_its_port_is_closed() {
        let data = std::env::temp_dir().join(format!("warren-stop-{}", std::process::id()));
        std::fs::create_dir_all(data.join("tls")).expect("creates");
        std::fs::write(data.join("tls/node.pem"), "damaged").expect("writes");
        let socket = tokio::net::TcpSocket::new_v4().expect("opens");
        socket
            .bind("127.0.0.1:0".parse().expect("is valid"))
            .expect("binds");
        let address = socket.local_addr().expect("is bound").to_string();
        let document = json!({ "cluster": address }).to_string();
        std::fs::write(data.join("node.json"), document).expect("writes");
        let target = Target::of_folder(data.clone(), None);
        assert_eq!(safe_stop(&target, 60).await.ok(), Some(0));

        let _listener = socket.listen(8).expect("listens");
        assert!(!target.is_absent().await);
        assert_ne!(safe_stop(&target, 0).await.ok(), Some(0));

        // A node that has not joined has no votes, although it listens.
        std::fs::remove_file(data.join("tls/node.pem")).expect("removes");
        assert_eq!(safe_stop(&target, 60).await.ok(), Some(0));
        std::fs::remove_dir_all(&data).expect("removes");
    }

    #[test]
    fn deployed_size_is_0_without_a_file_and_an_error_without_a_number() {
        let path = std::env::temp_dir().join(format!("warren-size-{}", std::process::id()));
        assert_eq!(deployed_size(&path).ok(), Some(0));
        for (text, size) in [("5\n", Some(5)), ("", None), ("five", None)] {
            std::fs::write(&path, text).expect("writes");
            assert_eq!(deployed_size(&path).ok(), size, "{text}");
        }
        std::fs::remove_file(&path).expect("removes");
    }

    #[test]
    fn resize_is_refused_if_other_nodes_than_the_named_ones_would_remain() {
        let check = |members: &str, size, keep: &str| {
            let nodes = Vec::from_iter(members.chars().map(|name| proto::NodeStatus {
                name: name.to_string(),
                ..proto::NodeStatus::default()
            }));
            let keep = Vec::from_iter(keep.chars().map(String::from));
            check_kept(&nodes, size, &keep).map_err(|error| error.to_string())
        };
        assert_eq!(check("43210", 3, "012"), Ok(()));
        assert_eq!(check("012", 5, "01234"), Ok(()));
        assert_eq!(check("01256", 4, ""), Ok(()));
        for members in ["0125", "012567"] {
            let error = check(members, 5, "01234").unwrap_err();
            assert!(error.starts_with("3 is to stay, but is not a member, so 5"));
        }
        assert!(check("0123", 3, "013").unwrap_err().contains("remove 3"));
    }
}
