//! Tests that drive AMQP 1.0 sessions against real shards. The server's frames are compared in a
//! short text form.

mod connecting;
mod consuming;
mod external;
mod managing;
mod publishing;

use bytes::{Buf as _, BytesMut};
use warren_protocol::amqp10::sasl::{self, Sasl};
use warren_protocol::amqp10::*;

use super::Amqp10Session;
use crate::amqp091::tests::world::World;
use crate::auth::identity::Identity;
use crate::endpoint::event::Event;
use crate::protocol::Protocol;

const NOTHING: [&str; 0] = [];
const MANAGEMENT: u32 = 8;

/// A node with one client, whose session is on channel 0.
struct Rig {
    world: World,
    client: usize,
    /// The external user as which the client connects.
    identity: Option<Identity>,
    /// The `product` property of the client.
    product: &'static str,
    next_id: u32,
    /// The session window that the client announces, counted from the session's first frame.
    window: u32,
    /// The last message, which may be incomplete.
    message: Vec<u8>,
    is_partial: bool,
    /// The address of the last source that the server has reported.
    address: String,
}

impl Rig {
    fn unconnected() -> Self {
        let world = World::new();
        let (message, address) = Default::default();
        Self {
            world,
            client: 0,
            identity: None,
            product: "Warren",
            next_id: 0,
            window: 100_000,
            message,
            is_partial: false,
            address,
        }
    }

    fn new() -> Self {
        Self::with(|_| {})
    }

    fn with(prepare: impl FnOnce(&mut Self)) -> Self {
        let mut rig = Self::unconnected();
        prepare(&mut rig);
        assert_eq!(rig.connect("guest", None), ["sasl 0", "open", "begin"]);
        rig
    }

    /// Sends the whole handshake without waiting for answers.
    fn connect(&mut self, password: &str, hostname: Option<&str>) -> Vec<String> {
        self.client = self.world.accept_with(Protocol::Amqp10, Amqp10Session::new);
        if let Some(identity) = self.identity.clone() {
            self.world.session(self.client).trust(identity);
        }
        let (mut out, response) = (
            BytesMut::from(&frame::SASL_HEADER[..]),
            format!("\0guest\0{password}"),
        );
        let init = sasl::Init {
            mechanism: Symbol("PLAIN"),
            initial_response: Some(response.as_bytes()),
            hostname: None,
        };
        frame::encode_sasl(&mut out, &init);
        out.extend_from_slice(frame::AMQP_HEADER);
        let product = |map: &mut Writer<'_>| _ = map.symbol("product").string(self.product);
        let properties = Writer::collect(|it| _ = it.map(product));
        frame::encode(
            &mut out,
            0,
            &Open {
                hostname,
                max_frame_size: Some(512),
                properties: Map::parse(&properties),
                ..Open::default()
            },
        );
        frame::encode(
            &mut out,
            0,
            &Begin {
                incoming_window: self.window,
                ..Begin::default()
            },
        );
        self.bytes(&out)
    }

    fn bytes(&mut self, bytes: &[u8]) -> Vec<String> {
        self.world.bytes(self.client, bytes);
        let (mut input, mut frames) = (self.world.raw(self.client), Vec::new());
        while !input.is_empty() {
            if input.starts_with(b"AMQP") {
                input.advance(8);
                continue;
            }
            let (frame, size) = frame::parse(&input, 512).unwrap().unwrap();
            match Sasl::parse(frame.body) {
                Ok(Sasl::Outcome(it)) => frames.push(format!("sasl {}", it.code)),
                Ok(_) => {}
                Err(_) => frames.push(self.describe(frame.body)),
            }
            input.advance(size);
        }
        frames
    }

    fn describe(&mut self, body: &[u8]) -> String {
        let ended = |name: &str, error: Option<Error<'_>>| match error {
            Some(error) => format!("{name} {}", error.condition.0.rsplit(':').next().unwrap()),
            None => name.to_owned(),
        };
        let (performative, payload) = Performative::parse(body).unwrap();
        match performative {
            Performative::Open(_) => "open".into(),
            Performative::Begin(_) => "begin".into(),
            Performative::Attach(Attach {
                source: None,
                target: None,
                ..
            }) => "refusal".into(),
            Performative::Attach(it) => {
                self.address = it
                    .source
                    .and_then(|it| it.address)
                    .unwrap_or_default()
                    .into();
                "attach".into()
            }
            Performative::Flow(it) => match it.link_credit {
                Some(_) if it.drain => format!("drained {}", it.delivery_count.unwrap()),
                Some(credit) => format!("credit {credit}"),
                None if it.incoming_window == 0 => "window closed".into(),
                None => "window open".into(),
            },
            Performative::Transfer(it) => self.handle_transfer(it.more, payload),
            Performative::Disposition(it) => {
                let state = format!("{:?}", it.state.unwrap()).to_lowercase();
                format!(
                    "{} {}-{}",
                    &state[..8],
                    it.first,
                    it.last.unwrap_or(it.first)
                )
            }
            Performative::Detach(it) => ended("detach", it.error),
            Performative::End(it) => ended("end", it.error),
            Performative::Close(it) => ended("close", it.error),
        }
    }

    /// Returns the body of a message, or the status of a management response.
    fn handle_transfer(&mut self, more: bool, payload: &[u8]) -> String {
        if !std::mem::replace(&mut self.is_partial, more) {
            self.message.clear();
        }
        self.message.extend_from_slice(payload);
        if more {
            return "more".into();
        }
        let text = self
            .last()
            .data
            .or_else(|| self.last().properties().subject.as_text());
        String::from_utf8_lossy(text.unwrap()).into()
    }

    fn last(&self) -> Sections<'_> {
        Sections::scan(&self.message).unwrap()
    }

    fn send<'a>(&mut self, performative: &impl Field<'a>, payload: &[u8]) -> Vec<String> {
        let mut out = BytesMut::new();
        frame::encode_with_payload(&mut out, 0, performative, payload);
        self.bytes(&out)
    }

    fn sender(&mut self, handle: u32, address: &str) -> Vec<String> {
        let address = Some(address).filter(|it| !it.is_empty());
        let target = Some(TargetKind::Node(Target {
            address,
            ..Target::default()
        }));
        self.send(
            &Attach {
                handle,
                target,
                ..Attach::default()
            },
            &[],
        )
    }

    fn receiver(&mut self, handle: u32, address: &str) -> Vec<String> {
        self.send(&receiver(handle, address), &[])
    }

    fn transfer(&mut self, handle: u32, message: &[u8]) -> Vec<String> {
        self.next_id += 1;
        let (delivery_id, settled) = (Some(self.next_id - 1), handle == MANAGEMENT);
        self.send(
            &Transfer {
                handle,
                delivery_id,
                settled,
                ..Transfer::default()
            },
            message,
        )
    }

    /// Publishes one message per letter on link 0, and attaches link 1 to the same queue.
    fn fill(&mut self, address: &str, letters: &str) {
        self.sender(0, address);
        assert_eq!(self.receiver(1, address), ["attach"]);
        for letter in letters.bytes() {
            self.transfer(0, &data(&[letter]));
        }
    }

    /// Allows `limit` deliveries since the link was attached.
    fn allow(&mut self, handle: u32, limit: u32, drain: bool) -> Vec<String> {
        let (handle, link_credit) = (Some(handle), Some(limit));
        let flow = Flow {
            incoming_window: self.window,
            handle,
            link_credit,
            drain,
            ..Flow::default()
        };
        self.send(&flow, &[])
    }

    fn settle(&mut self, first: u32, last: u32, state: DeliveryState<'_>) -> Vec<String> {
        let (role, last, state) = (Role::Receiver, Some(last), Some(state));
        self.send(
            &Disposition {
                role,
                first,
                last,
                settled: true,
                state,
                batchable: false,
            },
            &[],
        )
    }

    fn detach(&mut self, handle: u32) -> Vec<String> {
        self.send(
            &Detach {
                handle,
                closed: true,
                error: None,
            },
            &[],
        )
    }

    fn release(&mut self) -> Vec<String> {
        self.world.release();
        self.bytes(frame::HEARTBEAT)
    }

    fn event(&mut self, event: Event) -> Vec<String> {
        self.world.event(self.client, event);
        self.bytes(frame::HEARTBEAT)
    }

    /// Sends a management request. Fields that start with `x-` are arguments.
    fn request(&mut self, line: &str, fields: &[(&str, &str)]) -> Vec<String> {
        self.sender(MANAGEMENT, "/management");
        self.receiver(MANAGEMENT + 1, "/management");
        self.allow(MANAGEMENT + 1, 1, false);
        let answer = self.transfer(MANAGEMENT, &request(line, fields));
        self.detach(MANAGEMENT);
        self.detach(MANAGEMENT + 1);
        answer
    }

    fn has_queue(&self, prefix: &str) -> bool {
        let mut queues = self.world.topology.vhost("/").unwrap().queues();
        queues.any(|it| it.name.starts_with(prefix.as_bytes()))
    }
}

fn receiver(handle: u32, address: &str) -> Attach<'_> {
    let source = Some(Source {
        address: Some(address),
        ..Source::default()
    });
    Attach {
        handle,
        role: Role::Receiver,
        source,
        ..Attach::default()
    }
}

fn data(body: &[u8]) -> BytesMut {
    Writer::collect(|it| _ = it.described(descriptor::DATA).binary(body))
}

fn addressed(to: &str, subject: &str, body: &[u8]) -> BytesMut {
    let fields = |it: &mut Writer<'_>| _ = it.ulong(7).null().string(to).string(subject);
    Writer::collect(|it| _ = it.composite(descriptor::PROPERTIES, fields).raw(body))
}

fn request(line: &str, fields: &[(&str, &str)]) -> BytesMut {
    let write = |map: &mut Writer<'_>, are_arguments| {
        for (key, text) in fields
            .iter()
            .filter(|it| it.0.starts_with("x-") == are_arguments)
        {
            map.string(key).value(match (text.parse(), text.parse()) {
                (Ok(number), _) => Value::Long(number),
                (_, Ok(flag)) => Value::Bool(flag),
                _ => Value::String(text.as_bytes()),
            });
        }
    };
    let all =
        |map: &mut Writer<'_>| write(map.string("arguments").map(|it| write(it, true)), false);
    let (method, path) = line.split_once(' ').unwrap();
    addressed(
        path,
        method,
        &Writer::collect(|it| _ = it.described(descriptor::AMQP_VALUE).map(all)),
    )
}
