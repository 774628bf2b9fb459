//! Builds a private network for a test cluster, with one namespace per node and a bridge.
//!
//! Invariant: the host's network is never changed, and everything is removed when this process
//! exits. A node's namespace is kept alive by a `cat` that exits when its standard input closes.
//! The bridge is in the test's own namespace ([`isolation`]).

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, ensure};

use crate::broker::Node;
use crate::{Ignored, isolation, system};

/// The network namespaces of a cluster's nodes.
pub(crate) struct Net {
    bridge: String,
    spaces: Vec<Space>,
    /// The number of addresses that [`Self::change_address`] has assigned.
    changes: u8,
}

/// A network namespace, which exists as long as its process runs.
struct Space(Child);

/// The packets that are dropped.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    /// All packets between the node and its peers.
    Partition,
    /// All packets from its peers.
    Inbound,
    /// All packets to its peers.
    Outbound,
    /// A fifth of the packets from its peers.
    Loss,
    /// The packets from its peers beyond 100 kB/s.
    Excess,
    /// The packets from its peers that fill a [jumbo frame](Net::use_jumbo_frames).
    Large,
}

impl Net {
    /// The address at which the nodes reach this process.
    pub(crate) const TEST_HOST: &str = "10.0.0.100";

    /// Creates `nodes` namespaces, each with an address ([`Self::host`]) that this process can
    /// reach.
    pub(crate) fn new(nodes: usize) -> Result<Self> {
        static COUNTER: AtomicU32 = AtomicU32::new(0);
        require_isolation()?;
        if !system::runs("nft", &["--version"]) {
            let reason = "nft is missing (package nftables)";
            return Err(Ignored(reason.to_owned()).into());
        }
        let number = COUNTER.fetch_add(1, Ordering::Relaxed);
        let bridge = format!("bridge{number}");
        run("ip", &["link", "add", &bridge, "type", "bridge"])?;
        let mut net = Self {
            bridge: bridge.clone(),
            spaces: Vec::new(),
            changes: 0,
        };
        let address = format!("{}/24", Self::TEST_HOST);
        run("ip", &["addr", "add", &address, "dev", &bridge])?;
        run("ip", &["link", "set", &bridge, "up"])?;
        for node in 0..nodes {
            net.spaces.push(Space::new()?);
            let end = format!("node{number}x{node}");
            let space = net.path(node);
            let pair = ["type", "veth", "peer", "name", "eth0", "netns", &space];
            run("ip", &[&["link", "add", &end][..], &pair].concat())?;
            run("ip", &["link", "set", &end, "master", &bridge, "up"])?;
            let address = format!("{}/24", Self::host(node));
            net.inside(node, &["ip", "addr", "add", &address, "dev", "eth0"])?;
            net.inside(node, &["ip", "link", "set", "eth0", "up"])?;
            net.inside(node, &["ip", "link", "set", "lo", "up"])?;
        }
        Ok(net)
    }

    pub(crate) fn host(node: usize) -> String {
        format!("10.0.0.{}", node + 1)
    }

    /// Gives the node an address that no node has had, and returns it. Packets to its previous
    /// address get no response. Faults apply only to the first addresses.
    pub(crate) fn change_address(&mut self, node: usize) -> Result<String> {
        ensure!(self.changes < 150, "the network has no unused address");
        self.changes += 1;
        let host = format!("10.0.0.{}", 100 + self.changes);
        let address = format!("{host}/24");
        self.inside(node, &["ip", "addr", "flush", "dev", "eth0"])?;
        self.inside(node, &["ip", "addr", "add", &address, "dev", "eth0"])?;
        Ok(host)
    }

    fn path(&self, node: usize) -> String {
        format!("/proc/{}/ns/net", self.spaces[node].0.id())
    }

    /// The command prefix that runs a program in a node's namespace.
    pub(crate) fn wrapper(&self, node: usize) -> [String; 2] {
        ["nsenter".to_owned(), format!("--net={}", self.path(node))]
    }

    /// Makes a node run in this namespace, and serve `guest` there in all protocols.
    pub(crate) fn place(&self, node: &mut Node, at: usize) {
        let host = Self::host(at);
        node.move_to(&host);
        node.run_under(&self.wrapper(at).each_ref().map(String::as_str));
        node.enable_protocols();
        node.set("WARREN_LOOPBACK_USERS", "none");
        node.set("WARREN_MQTT_LISTENERS_TCP_DEFAULT", format!("{host}:1883"));
        node.set(
            "WARREN_STOMP_LISTENERS_TCP_DEFAULT",
            format!("{host}:61613"),
        );
    }

    fn inside(&self, node: usize, command: &[&str]) -> Result<()> {
        let [program, space] = self.wrapper(node);
        run(&program, &[&[space.as_str()][..], command].concat())
    }

    /// Starts a fault between the node and its peers. Clients are not affected, because they are in
    /// the namespace of this process.
    pub(crate) fn break_link(&self, node: usize, fault: Fault) -> Result<()> {
        let peers = Vec::from_iter((0..self.spaces.len()).filter(|peer| *peer != node));
        self.drop_packets(node, &peers, fault)
    }

    /// Drops all packets between two nodes, until the first one is healed.
    pub(crate) fn separate(&self, node: usize, peer: usize) -> Result<()> {
        self.drop_packets(node, &[peer], Fault::Partition)
    }

    /// Starts a fault between the node and these peers, until the node is healed.
    pub(crate) fn drop_packets(&self, node: usize, peers: &[usize], fault: Fault) -> Result<()> {
        let peers = Vec::from_iter(peers.iter().copied().map(Self::host)).join(", ");
        let hear = format!("add rule inet faults in ip saddr {{ {peers} }}");
        let say = format!("add rule inet faults out ip daddr {{ {peers} }} drop\n");
        let rules = match fault {
            Fault::Partition => format!("{hear} drop\n{say}"),
            Fault::Inbound => format!("{hear} drop\n"),
            Fault::Outbound => say,
            Fault::Loss => format!("{hear} numgen random mod 100 < 20 drop\n"),
            Fault::Excess => format!("{hear} limit rate over 100 kbytes/second drop\n"),
            Fault::Large => format!("{hear} meta length > 8500 drop\n"),
        };
        let chains = "add table inet faults\n\
                      add chain inet faults in { type filter hook input priority 0; }\n\
                      add chain inet faults out { type filter hook output priority 0; }\n";
        self.nft(node, &format!("{chains}{rules}"))
    }

    /// Gives the nodes the largest packets of a cloud's network.
    pub(crate) fn use_jumbo_frames(&self) -> Result<()> {
        let number = self.bridge.trim_start_matches("bridge");
        for node in 0..self.spaces.len() {
            let end = format!("node{number}x{node}");
            run("ip", &["link", "set", &end, "mtu", "9001"])?;
            self.inside(node, &["ip", "link", "set", "eth0", "mtu", "9001"])?;
        }
        Ok(())
    }

    /// Ends the node's fault.
    pub(crate) fn heal(&self, node: usize) -> Result<()> {
        self.nft(node, "delete table inet faults\n")
    }

    /// Limits the bandwidth from the node to its peers. Its clients are not affected.
    pub(crate) fn limit_bandwidth(&self, node: usize, bytes_per_second: u64) -> Result<()> {
        // The short queue delays heartbeats by at most a tenth of a second.
        let queue_bytes = bytes_per_second / 10;
        for command in [
            // With segmentation offload, one packet could be larger than the whole queue.
            "ip link set eth0 gso_max_segs 2",
            "tc qdisc add dev eth0 root handle 1: htb",
            &format!("tc class add dev eth0 parent 1: classid 1:1 htb rate {bytes_per_second}bps"),
            &format!("tc qdisc add dev eth0 parent 1:1 bfifo limit {queue_bytes}"),
            "tc filter add dev eth0 parent 1: protocol ip u32 match ip dst 10.0.0.0/28 flowid 1:1",
        ] {
            self.inside(node, &Vec::from_iter(command.split(' ')))?;
        }
        Ok(())
    }

    /// The bytes that the node has sent to its peers since [`Self::limit_bandwidth`].
    pub(crate) fn bytes_sent_to_peers(&self, node: usize) -> Result<u64> {
        let [program, space] = self.wrapper(node);
        let command = "tc -statistics -json qdisc show dev eth0 parent 1:1".split(' ');
        let output = Command::new(program).arg(space).args(command).output()?;
        let queues: serde_json::Value = serde_json::from_slice(&output.stdout)?;
        let bytes = queues[0]["bytes"].as_u64();
        bytes.with_context(|| format!("tc reported no byte count: {queues}"))
    }

    fn nft(&self, node: usize, script: &str) -> Result<()> {
        let [program, space] = self.wrapper(node);
        let mut child = Command::new(program)
            .args([space.as_str(), "nft", "-f", "-"])
            .stdin(Stdio::piped())
            .spawn()?;
        let mut stdin = child.stdin.take().expect("stdin is piped");
        stdin.write_all(script.as_bytes())?;
        drop(stdin);
        let status = child.wait()?;
        ensure!(status.success(), "nft ended with {status} for {script}");
        Ok(())
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        // The veth pairs are deleted together with their namespaces.
        let _ = run("ip", &["link", "del", &self.bridge]);
    }
}

impl Space {
    fn new() -> Result<Self> {
        let mut child = Command::new("unshare")
            .args(["--net", "sh", "-c", "echo there && exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("unshare")?;
        let stdout = child.stdout.as_mut().expect("stdout is piped");
        let told = stdout.read_exact(&mut [0; 6]);
        let space = Self(child);
        told.context("no network namespace")?;
        Ok(space)
    }
}

impl Drop for Space {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Makes this test and its nodes resolve names from `file`. The mount is private to the test.
pub(crate) fn replace_hosts_file(file: &Path) -> Result<()> {
    require_isolation()?;
    run("mount", &["--bind", &file.to_string_lossy(), "/etc/hosts"])
}

fn require_isolation() -> Result<()> {
    if isolation::is_isolated() {
        return Ok(());
    }
    let missing = "network namespaces cannot be made (unshare --net, ip)".to_owned();
    Err(Ignored(missing).into())
}

fn run(program: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .with_context(|| program.to_owned())?;
    let said = String::from_utf8_lossy(&output.stderr);
    let call = arguments.join(" ");
    ensure!(output.status.success(), "{program} {call}: {}", said.trim());
    Ok(())
}
