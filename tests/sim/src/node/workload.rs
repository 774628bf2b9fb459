//! Measures the work of a lane's steps, from which an overload run derives their duration.

use bytes::Bytes;
use warren_cluster_core::ids::Now;
use warren_cluster_core::lane::{self, WriteTimes};
use warren_cluster_core::log::sim::SimDisk;
use warren_cluster_core::peer_message::TrafficClass;

use super::Node;
use crate::trace::Trace;

/// The work of one step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    /// Inputs, effects and changed rows.
    pub(crate) items: usize,
    /// Bytes from and to other nodes.
    pub(crate) bytes: usize,
}

impl Node {
    /// The bytes from other nodes that wait for the lane, by traffic class.
    pub(crate) fn inbox_bytes(&self) -> [usize; TrafficClass::ALL.len()] {
        TrafficClass::ALL.map(|class| self.inputs.peer_bytes(class))
    }

    /// Like [`Self::step`] on a node with a fast disk. Returns the work that the step has done.
    pub(crate) fn measured_step(
        &mut self,
        now: Now,
        disk: &mut SimDisk,
        trace: &Trace,
    ) -> Result<Workload, lane::Error> {
        let waiting = |node: &Self| node.inbox_bytes().iter().sum::<usize>();
        let (inputs, bytes) = (self.inputs.len(), waiting(self));
        self.lane.set_write_times(WriteTimes {
            running_micros: 0,
            last_micros: 100,
        });
        self.step_lane(now, disk, trace)?;
        let outputs = &self.outputs;
        let rows: usize = outputs.changes.iter().map(|(_, rows)| rows.len()).sum();
        let sent = outputs.mail.iter().flat_map(|envelope| &envelope.parts);
        let work = Workload {
            items: inputs - self.inputs.len() + outputs.effects.len() + rows + outputs.staged.len(),
            bytes: bytes - waiting(self) + sent.map(Bytes::len).sum::<usize>(),
        };
        self.handle_outputs();
        Ok(work)
    }
}
