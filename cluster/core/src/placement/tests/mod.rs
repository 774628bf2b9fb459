//! Plans are carried out on a fake cluster until nothing is left to do.

mod disks;
mod fake_cluster;
mod properties;
mod scenarios;
mod view;
