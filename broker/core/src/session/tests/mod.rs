//! Sessions driven by bytes, joined with real shards: what a client says, and what it is told.

mod bad_input;
mod by_header;
mod catching_up;
mod channels;
mod coming_back;
mod consumers;
mod dead_letters;
mod declaring;
mod deletions;
mod discards;
mod event_exchange;
mod exchange_types;
mod expiration;
mod flow;
mod full_targets;
mod handshake;
mod lane;
mod limits;
mod older_rabbitmq;
mod policies;
mod publishing;
mod tally;
mod trace;
mod turns;
mod unfinished;
mod world;
