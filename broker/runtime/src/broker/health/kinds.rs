//! The table of the kinds of findings. Users name kinds in mutes and alerts, so a released name
//! never changes.

use serde::{Deserialize, Serialize};

/// What a finding means for clients and their messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Impact {
    /// Publishers wait or are refused.
    Unavailable,
    /// Clients are served, but a further failure can stop them.
    ReducedRedundancy,
    /// Something else needs an operator or the owner of an application.
    Attention,
    /// The cluster is changing as planned, and needs no help.
    Planned,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    Info,
    Warning,
    Critical,
}

/// Decides which tools report a finding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Area {
    /// Nodes, shards, replicas and their disks.
    Replication,
    Alarms,
    /// Risks, and failures of other systems that the cluster uses.
    Upkeep,
    /// Queues, exchanges, consumers and links.
    Messaging,
}

/// The type of the object that a finding is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Class {
    Queue,
    Node,
    Cluster,
    Backup,
    Exchange,
    Link,
    /// The clients that are refused for one reason, which is the object's name.
    Clients,
    Limit,
}

impl Impact {
    pub const NAMES: [&str; 4] = ["unavailable", "reduced_redundancy", "attention", "planned"];

    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

impl Severity {
    pub const NAMES: [&str; 3] = ["info", "warning", "critical"];

    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

impl Class {
    pub const NAMES: [&str; 8] = [
        "queue", "node", "cluster", "backup", "exchange", "link", "clients", "limit",
    ];

    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    pub fn has_vhost(self) -> bool {
        matches!(
            self,
            Self::Queue | Self::Exchange | Self::Link | Self::Clients | Self::Limit
        )
    }
}

/// Streams are named separately, because consuming does not shorten them and they cannot be purged.
const FREE_SPACE: &str = "Consume or purge queues, lower the retention limits of streams, or add \
    disk space. Start any stopped nodes first, because removing messages needs a majority.";
const START_NODES: &str = "Start the nodes that are down, and enlarge any full disks. If \
    they are running, repair the network. Run `warren cluster recover` only if nodes are lost \
    permanently.";
const CHECK_NETWORK: &str = "Check the network between the nodes.";
const RENEW: &str = "Replace the certificate files. The node loads them without a restart.";
const RAISE_LIMIT: &str =
    "Check for an application that leaks these resources, or raise the limit.";
const WAIT: &str = "No action is needed.";

struct Row {
    name: &'static str,
    area: Area,
    impact: Impact,
    class: Class,
    title: &'static str,
    remedy: &'static str,
}

macro_rules! kinds {
    ($($kind:ident $name:literal $area:ident $impact:ident $class:ident
        $title:literal $remedy:expr;)*) => {
        /// The most urgent kinds come first.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
        pub enum Kind {
            $($kind,)*
        }

        impl Kind {
            pub const ALL: &[Self] = &[$(Self::$kind),*];
        }

        const ROWS: &[Row] = &[$(Row {
            name: $name,
            area: Area::$area,
            impact: Impact::$impact,
            class: Class::$class,
            title: $title,
            remedy: $remedy,
        }),*];
    };
}

// Nodes exchange the identifiers of the kinds that are symptoms, so those must not change either.
kinds! {
    NoMajority "no-majority" Replication Unavailable Cluster "Shards have no majority" START_NODES;
    NoLeader "no-leader" Replication Unavailable Cluster "Shards have no leader" START_NODES;
    ScaledDown "scaled-down" Replication Unavailable Cluster
        "Nodes were stopped without being removed" START_NODES;
    NotServing "not-serving" Replication Unavailable Cluster "No node accepts clients"
        "Request `/health/ready` from each node, which says what the node is waiting for.";
    PublishesBlocked "publishes-blocked" Replication Unavailable Cluster
        "Publishers are blocked" FREE_SPACE;
    NodePartitioned "node-partitioned" Replication Unavailable Node
        "Node cannot reach the definitions leader" CHECK_NETWORK;
    DiskHung "disk-hung" Replication Unavailable Node "Disk does not respond"
        "Check the node's disk and its kernel log. Stop the node if the disk does not recover.";
    PublishesStalled "publishes-stalled" Replication Unavailable Node "Publishes are stalled"
        "Check the disks and the network that the cause names, or reduce the load.";
    NodesSeparated "nodes-separated" Replication Unavailable Cluster
        "Nodes cannot reach each other" CHECK_NETWORK;
    MemoryAlarm "memory-alarm" Alarms Unavailable Node "Publishers are blocked"
        "Look for backlogs and unused connections with `warren top`, or add memory.";
    DiskAlarm "disk-alarm" Alarms Unavailable Node "Publishers are blocked" FREE_SPACE;
    QueueUnavailable "queue-unavailable" Messaging Unavailable Queue "Queue is unavailable"
        "Start the nodes that are down. `warren cluster status` shows the cause.";
    QueueFull "queue-full" Messaging Unavailable Queue "Queue is full"
        "Add consumers, or raise the length limit.";
    CertificateExpired "certificate-expired" Upkeep Unavailable Node "Certificate has expired"
        RENEW;
    ConnectionsFailing "connections-failing" Messaging Unavailable Clients "Clients cannot connect"
        "Check the other problems, the node's load and the authentication providers.";
    RetainedStoreFull "retained-store-full" Messaging Unavailable Limit
        "Store of retained messages is full" "Delete unused retained messages, or raise the limit.";

    LostSuccessor "lost-successor" Replication ReducedRedundancy Cluster
        "A replaced node has returned" "Remove the node that replaced it.";
    NoSpaceForReplica "no-space-for-replica" Replication ReducedRedundancy Cluster
        "No space for a replica" "Add a node or disk space.";
    NodeUnsteady "node-unsteady" Replication ReducedRedundancy Node "Node keeps failing"
        "Read the node's log, and check its memory limit, its CPU load and its network. Do not \
         stop another node yet.";
    NodesDisconnected "nodes-disconnected" Replication ReducedRedundancy Cluster
        "A link between nodes is broken" CHECK_NETWORK;
    NodeUnreachable "node-unreachable" Replication ReducedRedundancy Node "Node is unreachable"
        "Start the node, or check the network between the nodes. Do not stop another node yet.";
    ReplicasMissing "replicas-missing" Replication ReducedRedundancy Cluster "Replicas are missing"
        "Do not stop another node yet. If the replicas are not rebuilt, add a node.";
    DiskFull "disk-full" Replication ReducedRedundancy Node "Disk is full" FREE_SPACE;
    ReplicasLagging "replicas-lagging" Replication ReducedRedundancy Node "Replicas are lagging"
        "Do not stop another node yet. If the lag persists, check the disk and the network.";
    LinkFlapping "link-flapping" Replication Attention Cluster "Nodes keep losing contact"
        "Check the network between these nodes, and their CPU load.";
    DiskSlow "disk-slow" Replication Attention Node "Disk is slow"
        "Check the disk's load, or replace the disk.";
    ClockSkewed "clock-skewed" Replication Attention Node "Clock is wrong"
        "Check the node's time synchronisation.";
    MessagesLost "messages-lost" Messaging Attention Node "Messages were lost"
        "Read the node's log for the cause. Publishers that use confirms can publish again.";
    AuthProviderDown "auth-provider-down" Upkeep Attention Node
        "Authentication provider is unavailable"
        "Check the provider, its address and its CA. `warren auth explain` tries a login.";
    DiskFilling "disk-filling" Upkeep Attention Node "Disk is filling up" FREE_SPACE;
    NumbersLow "numbers-low" Upkeep Attention Node "Node is running out of numbers"
        "Raise `warren.storage.segment_size`, or replace the node.";
    StatisticsMissing "statistics-missing" Upkeep Attention Node "Node reports no statistics"
        "Finish the rolling upgrade, or check the node's load and its log.";
    BackupStorage "backup-storage" Upkeep Attention Backup "Backup storage cannot be used"
        "Check the backup directory or bucket, its credentials and the network.";
    BackupStale "backup-stale" Upkeep Attention Backup "Backup is overdue"
        "Create a backup now. If that fails, check the backup storage.";
    CertificateExpiring "certificate-expiring" Upkeep Attention Node "Certificate needs renewal"
        RENEW;
    ConnectionsRefused "connections-refused" Messaging Attention Clients "Connections are refused"
        "Correct the settings of these clients. The node's log has more examples.";
    PublishesRefused "publishes-refused" Messaging Attention Clients "Publishes are refused"
        "Correct the application, its permissions or the exchange that it publishes to.";
    ImportUnfinished "import-unfinished" Messaging Attention Clients "Import is unfinished"
        "If no import or restore is running, repeat it. To give up, import a file with only `{}` \
        into this vhost. Its publishes then meet the existing bindings.";
    SubscriptionsSuspended "subscriptions-suspended" Messaging Attention Clients
        "Subscriptions are suspended"
        "Restore the users' read permissions. If the restriction is intended, delete the \
        subscriptions' bindings and disconnect the clients.";
    LimitReached "limit-reached" Messaging Attention Limit "Limit is reached" RAISE_LIMIT;
    LimitNear "limit-near" Messaging Attention Limit "Limit is nearly reached" RAISE_LIMIT;
    MessagesDiscarded "messages-discarded" Messaging Attention Queue "Queue is discarding messages"
        "Check the queue's limits, or set a dead letter exchange to keep these messages.";
    LinkFailed "link-failed" Messaging Attention Link "Link has failed"
        "Correct the link's URI or credentials, or check the other broker.";
    ShovelUnroutable "shovel-unroutable" Messaging Attention Link "Shovel is dropping messages"
        "Check the bindings of the destination exchange, or give it an alternate exchange.";
    DeadLettersPending "dead-letters-pending" Messaging Attention Queue "Dead letters are waiting"
        "Check that the dead letter exchange routes to a queue that is available and not full.";
    ConsumerStuck "consumer-stuck" Messaging Attention Queue "Consumer is stuck"
        "Check the application, or the destination if the consumer is a shovel or a federation \
         link. Closing its connection requeues the messages.";
    ConsumerOvertaken "consumer-overtaken" Messaging Attention Queue
        "A stream consumer has missed messages"
        "Find the consumer with `warren queue offsets`. Start it, or raise the stream's retention. \
         If it is no longer used, delete its offset.";
    OffsetsFull "offsets-full" Messaging Attention Queue "Stream stores no further offsets"
        "Delete the offsets of unused consumers, and give consumers names that do not change.";
    GroupBlocked "group-blocked" Messaging Attention Queue "An ordered group stays blocked"
        "Find the blocking message and its consumer with `warren queue groups`. Closing that \
         connection passes the group to another worker.";
    OrderNotKept "order-not-kept" Messaging Attention Queue "Groups are not kept in order"
        "Put `group-by` into the policy that applies to the queue, and remove the keys that its \
         type does not support. Do not federate an ordered queue.";
    PauseForgotten "pause-forgotten" Messaging Attention Queue "Queue is still paused"
        "Run `warren queue resume NAME`, or pause the queue again with `--for`.";
    RequeueLoop "requeue-loop" Messaging Attention Queue "A message is requeued again and again"
        "Reject the message without requeue, or use a quorum queue with the policy key \
         `delivery-limit-counts-nack` and a dead letter exchange.";
    UnroutablePublishes "unroutable-publishes" Messaging Attention Exchange
        "Publishes match no queue"
        "Check the routing keys and bindings, or set an alternate exchange.";
    BacklogGrowing "backlog-growing" Messaging Attention Queue "Backlog is growing"
        "Add consumers, or raise their prefetch count.";
    NoConsumers "no-consumers" Messaging Attention Queue "Queue has no consumers"
        "Start a consumer, or inspect the messages and replay or discard them.";

    NodeJoining "node-joining" Replication Planned Node "Node is joining" WAIT;
    NodeLeaving "node-leaving" Replication Planned Node "Node is leaving"
        "Keep the node running until it has left.";
    NodeDrained "node-drained" Replication Planned Node "Node is in maintenance"
        "Run `warren node resume` when the maintenance is over.";
    ReplicasMoving "replicas-moving" Replication Planned Cluster "Replicas are moving" WAIT;
    LeaderElection "leader-election" Replication Planned Cluster "Leaders are changing" WAIT;
    QueuePaused "queue-paused" Messaging Planned Queue "Queue is paused"
        "Run `warren queue resume NAME` to continue its deliveries.";
    QueueLimited "queue-limited" Messaging Planned Queue "Deliveries are limited"
        "Raise `max-delivery-rate` if the messages wait for too long.";
}

impl Kind {
    fn row(self) -> &'static Row {
        &ROWS[self as usize]
    }

    pub fn name(self) -> &'static str {
        self.row().name
    }

    pub fn area(self) -> Area {
        self.row().area
    }

    pub fn impact(self) -> Impact {
        self.row().impact
    }

    pub fn class(self) -> Class {
        self.row().class
    }

    pub fn title(self) -> &'static str {
        self.row().title
    }

    /// The remedy, unless a finding has a more specific one.
    pub(super) fn remedy(self) -> &'static str {
        self.row().remedy
    }

    pub fn severity(self) -> Severity {
        match self.impact() {
            Impact::Unavailable => Severity::Critical,
            Impact::ReducedRedundancy | Impact::Attention => Severity::Warning,
            Impact::Planned => Severity::Info,
        }
    }

    /// Whether the cluster itself is unwell. Deployment tools wait until there is no such finding.
    pub fn is_cluster_fault(self) -> bool {
        matches!(self.area(), Area::Replication | Area::Alarms) && self.impact() != Impact::Planned
    }

    pub fn is_mutable(self) -> bool {
        matches!(self.area(), Area::Upkeep | Area::Messaging)
            && !matches!(self, Self::QueueUnavailable | Self::StatisticsMissing)
    }

    /// The cause for users who may not monitor the cluster, if the finding affects their clients.
    pub fn public_cause(self) -> Option<&'static str> {
        Some(match self {
            Self::NoMajority | Self::NoLeader | Self::NodesSeparated => {
                "Some queues of the cluster cannot accept messages."
            }
            Self::PublishesBlocked => "Publishes to some queues wait for disk space.",
            Self::NodePartitioned | Self::DiskHung => "The node blocks its publishers.",
            Self::PublishesStalled => "Some publishes wait for their confirms.",
            Self::CertificateExpired => "Clients that verify the certificate cannot connect.",
            Self::ConnectionsFailing => "The cluster cannot accept some connections.",
            Self::PublishesRefused => "Some clients get errors for their publishes.",
            Self::MemoryAlarm => "Memory use is too high.",
            Self::DiskAlarm => "Free disk space is too low.",
            Self::StatisticsMissing => "The node is running, but its queues cannot be checked.",
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_sorted_by_severity_and_the_manual_lists_each() {
        assert!(Kind::ALL.is_sorted_by(|a, b| a.severity() >= b.severity()));
        let page = include_str!("../../../../../docs/operate/health.md");
        for kind in Kind::ALL {
            assert!(page.contains(&format!("`{}`", kind.name())), "{kind:?}");
        }
    }

    #[test]
    fn only_outages_mention_recovery_and_no_cluster_fault_can_be_muted() {
        for kind in Kind::ALL {
            let recovers = kind.remedy().contains("cluster recover");
            assert!(!recovers || kind.impact() == Impact::Unavailable);
            assert!(!(kind.is_cluster_fault() && kind.is_mutable()));
        }
    }
}
