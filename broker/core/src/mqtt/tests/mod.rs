//! Tests of MQTT sessions on a node with real shards, next to AMQP 0-9-1 sessions.

mod amqp;
mod bad_input;
mod connecting;
mod delivering;
mod exactly_once;
mod groups;
mod imported;
mod operators;
mod other_features;
mod permissions;
mod pressure;
mod publishing;
mod restore;
mod retained;
mod rig;
mod routing;
mod sessions;
mod subscribing;
