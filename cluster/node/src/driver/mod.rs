//! Runs the pure lane of the cluster core with real threads, clocks, files and links.
//!
//! The application submits inputs through a [`handle`] and receives outputs in a [`sink`].
//! [`thread`] steps the lane, and passes its disk operations to [`disk`] and its messages to
//! [`peers`]. Messages from other nodes arrive through [`link_inputs`].

mod deferred_step;
mod disk;
mod free_space;
pub(crate) mod handle;
pub(crate) mod link_inputs;
pub(crate) mod options;
pub(crate) mod peers;
pub(crate) mod sink;
pub(crate) mod status;
mod step_times;
pub(crate) mod submissions;
pub(crate) mod thread;
pub(crate) mod weak_lane;
