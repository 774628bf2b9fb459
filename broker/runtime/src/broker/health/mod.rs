//! The one model of health. Status, `doctor`, health checks, metrics and the console present its
//! findings, and judge nothing themselves.
//!
//! Each node watches the queues that it leads and its own clients and links (`symptoms`), and
//! reports a bounded list of symptoms. `monitor` collects these reports and the state of the
//! shards. `assess` turns them into findings. Only `monitor` does I/O or reads a clock.
//!
//! Invariants:
//! - Nothing here needs a leader of the definitions, or the queue statistics of another node.
//! - A finding is critical only if correct clients wait or are refused.
//! - A planned change is never a warning, and its remedy changes nothing.
//! - The availability and the redundancy of the cluster cannot be muted.

mod assess;
mod certificates;
mod dead_letters;
mod finding;
mod groups;
mod imports;
mod kinds;
mod limits;
mod members;
mod memory_use;
mod monitor;
mod mutes;
mod network;
mod pauses;
mod queue_problems;
mod redeliveries;
mod refusals;
mod report;
mod resources;
mod restarts;
mod shards;
mod shortlist;
mod streams;
mod suspensions;
mod symptoms;
#[cfg(test)]
mod tests;
mod waits;
mod workload;

pub use self::finding::{Assurance, Finding, Health, Listing, Object, ShardCounts, ShardState};
pub use self::kinds::{Area, Class, Impact, Kind, Severity};
pub(super) use self::monitor::Monitor;
pub use self::monitor::{Assessment, Freshness, LINK_STATUS, start};
pub use self::mutes::MuteRequest;
pub use self::queue_problems::QueueProblems;
