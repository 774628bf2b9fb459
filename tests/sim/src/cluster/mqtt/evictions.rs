//! An operator who disconnects clients, as the API does: by a query and then an eviction.
//!
//! The client may reconnect between the two, and either request may be lost or arrive late.

use bytes::Bytes;
use warren_broker_core::dispatch::work::Item;
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::ids::Token;
use warren_broker_core::shard::effect::{Effect, Reply};
use warren_broker_core::shard::input::Input;
use warren_broker_core::shard::mqtt::{MqttInput, MqttReply, MqttRequest, Owner, Query};

use super::device::Device;
use crate::cluster::Cluster;
use crate::node::Node;
use crate::rng::Rng;
use crate::run_options::any;

const RESPONSE_MICROS: u64 = 500_000;

struct Call {
    host: usize,
    device: usize,
    client_id: Bytes,
    /// The number of the connection that the client had before the call.
    connection: u64,
    /// The request that has not been sent yet.
    request: Option<MqttRequest>,
    gives_up_at: u64,
}

pub(super) struct Evictions {
    rng: Rng,
    /// The probability with which a step begins a call.
    permille: u64,
    call: Option<Call>,
    /// Identifies the latest request.
    token: u64,
}

impl Evictions {
    pub(super) fn new(mut rng: Rng) -> Self {
        Self {
            permille: any(&mut rng, &[0, 5, 30]),
            rng,
            call: None,
            token: 0,
        }
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster, devices: &mut [Device]) {
        self.call = match self.call.take() {
            Some(call) => self.continue_call(call, cluster, devices),
            None if self.rng.permille(self.permille) => self.begin_call(cluster, devices),
            None => None,
        };
    }

    fn begin_call(&mut self, cluster: &Cluster, devices: &[Device]) -> Option<Call> {
        let device = self.rng.below(devices.len() as u64) as usize;
        let (connection, client_id) = devices[device].accepted_connection()?;
        let client_id = Bytes::from(client_id);
        let query = Query::Clients(vec![client_id.clone()]);
        Some(Call {
            host: self.rng.below(cluster.hosts.len() as u64) as usize,
            device,
            client_id,
            connection,
            request: Some(MqttRequest::Inspect(query)),
            gives_up_at: cluster.now + RESPONSE_MICROS,
        })
    }

    /// `None` if the call has ended.
    fn continue_call(
        &mut self,
        mut call: Call,
        cluster: &mut Cluster,
        devices: &mut [Device],
    ) -> Option<Call> {
        let node = cluster.hosts.get_mut(call.host)?.node.as_mut()?;
        if let Some(request) = call.request.take_if(|_| self.rng.permille(300)) {
            self.token += 1;
            send(node, &call.client_id, (Token(self.token), request))?;
        }
        let reply = take_reply(node, Token(self.token));
        match reply.filter(|_| call.request.is_none()) {
            Some(MqttReply::Listing(listing)) => {
                call.request = Some(MqttRequest::Evict {
                    client_id: call.client_id.clone(),
                    ticket: listing.sessions.first()?.ticket,
                    ends_session: !devices[call.device].is_persistent() && self.rng.permille(500),
                });
            }
            Some(MqttReply::Done) => {
                cluster
                    .trace
                    .note("is evicted", call.device as u64, call.connection);
                devices[call.device].evicted = call.connection;
                return None;
            }
            Some(_) => return None,
            None => {}
        }
        (cluster.now < call.gives_up_at).then_some(call)
    }
}

fn send(node: &mut Node, client_id: &[u8], (token, request): (Token, MqttRequest)) -> Option<()> {
    let topology = node.definitions();
    let store = topology.vhost("/")?.session_store(client_id)?;
    let owner = Owner {
        session: node.backup_session(),
        nonce: 0,
    };
    let input = Input::Mqtt(Box::new(MqttInput {
        store: store.id(),
        owner,
        token,
        request,
    }));
    let shard = store.row.shard;
    node.submit_for_backup(Item::Request { shard, input });
    Some(())
}

fn take_reply(node: &mut Node, wanted: Token) -> Option<MqttReply> {
    let mut events = node.take_backup_events().into_iter();
    events.find_map(|event| match event {
        Event::Shard(Effect::Reply {
            token,
            reply: Reply::Mqtt(reply),
            ..
        }) if token == wanted => Some(*reply),
        _ => None,
    })
}
