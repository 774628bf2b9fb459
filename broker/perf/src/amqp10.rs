//! The AMQP 1.0 connections of a load. Its queues are declared over 0-9-1, on the same port.

use anyhow::{Context as _, Result};
use bytes::BytesMut;
use warren_protocol::amqp10::client::{Client, Event, LinkSettings, Login, Piece, Settings};
use warren_protocol::amqp10::{Map, Role, Sections, Value, Writer, address, descriptor, frame};

use super::arguments::Ack;
use super::batch::Batch;
use super::client::{Connection, Options, in_time};
use super::plan::Plan;
use super::stamp::{self, Stamp};
use super::uri::Uri;

/// A load has no timer for heartbeats. It sends its own when the broker's frames wake it.
const IDLE_MILLIS: u32 = 10_000;
const HEARTBEAT_NS: u64 = 2_000_000_000;
/// The credit of each link without `--prefetch`.
const CREDIT: u32 = 10_000;
const OFFSET_FILTER: &str = "rabbitmq:stream-offset-spec";

#[derive(Debug)]
pub(super) struct Session {
    pub(super) client: Client,
    /// The queue of each receiving link, and the frames of its incomplete delivery.
    receivers: Vec<(u32, Vec<u8>)>,
    credit: u32,
    heartbeat_ns: u64,
}

pub(super) async fn open(uri: &Uri, options: Options) -> Result<Connection> {
    let mut connection = Connection::dial(uri, options).await?;
    let (user, password) = (uri.user.clone(), uri.password.clone());
    let settings = Settings {
        login: Login::Plain { user, password },
        container_id: "warren perf".to_owned(),
        hostname: format!("vhost:{}", uri.vhost),
        idle_millis: match options.heartbeat {
            0 => IDLE_MILLIS,
            seconds => u32::from(seconds) * 1000,
        },
    };
    connection.amqp10 = Some(Box::new(Session {
        client: Client::new(settings, &mut connection.out),
        receivers: Vec::new(),
        credit: CREDIT,
        heartbeat_ns: 0,
    }));
    wait(&mut connection, |it| it == Event::Ready)
        .await
        .with_context(|| format!("AMQP 1.0 handshake with {} failed", uri.address))?;
    Ok(connection)
}

/// Passes all buffered frames to `take`.
#[inline]
pub(super) fn read(
    connection: &mut Connection,
    mut take: impl FnMut(Event<'_>, &mut Session, &mut BytesMut) -> Result<()>,
) -> Result<()> {
    let (session, buffers) = connection.amqp10_parts()?;
    let mut rest = buffers.input;
    while let Some(event) = session.client.read(&mut rest, buffers.out)? {
        take(event, session, buffers.out)?;
    }
    *buffers.parsed += buffers.input.len() - rest.len();
    Ok(())
}

pub(super) fn keep_alive(connection: &mut Connection, now: u64) {
    if let Some(session) = connection
        .amqp10
        .as_mut()
        .filter(|it| it.heartbeat_ns <= now)
    {
        session.heartbeat_ns = now + HEARTBEAT_NS;
        connection.out.extend_from_slice(frame::HEARTBEAT);
    }
}

async fn wait(connection: &mut Connection, is_it: fn(Event<'_>) -> bool) -> Result<()> {
    let mut has_arrived = false;
    while !has_arrived {
        in_time(connection.transfer()).await?;
        read(connection, |event, _, _| {
            has_arrived |= is_it(event);
            Ok(())
        })?;
    }
    Ok(())
}

async fn attach(connection: &mut Connection, settings: LinkSettings<'_>) -> Result<()> {
    let (session, buffers) = connection.amqp10_parts()?;
    session.client.attach(&settings, buffers.out);
    wait(connection, |it| matches!(it, Event::Attached(..))).await
}

pub(super) async fn close(mut connection: Connection) -> Result<()> {
    let (session, buffers) = connection.amqp10_parts()?;
    session.client.close(buffers.out);
    wait(&mut connection, |it| it == Event::Closed).await
}

/// Opens a connection with one link. The caller sends its heartbeats.
pub(super) async fn open_idle(uri: &Uri, options: Options) -> Result<Connection> {
    let (mut connection, address) = (open(uri, options).await?, "/exchanges/amq.direct");
    attach(
        &mut connection,
        LinkSettings {
            address,
            ..LinkSettings::default()
        },
    )
    .await?;
    let required = connection
        .amqp10_parts()?
        .0
        .client
        .broker_idle_millis
        .div_ceil(1000);
    if options.heartbeat == 0 && required > 0 {
        connection.heartbeat = required
            .max(IDLE_MILLIS / 1000)
            .try_into()
            .unwrap_or(u16::MAX);
    }
    Ok(connection)
}

/// Each link has the number of its target.
pub(super) async fn open_producer(plan: &Plan, uri: &Uri, id: u32) -> Result<(Connection, Batch)> {
    let mut connection = open(uri, plan.options()).await?;
    for name in plan
        .targets(id)
        .map(|it| plan.queue_name(it))
        .collect::<Vec<_>>()
    {
        let address = &match plan.exchange() {
            "" => address::queue(name.as_bytes()),
            exchange => address::exchange(exchange.as_bytes(), name.as_bytes()),
        };
        let is_settled = plan.confirm.is_none();
        attach(
            &mut connection,
            LinkSettings {
                address,
                is_settled,
                ..LinkSettings::default()
            },
        )
        .await?;
    }
    let body = stamp::blank_body(plan.size, plan.run);
    let message = Writer::collect(|writer| {
        writer.composite(descriptor::HEADER, |it| _ = it.bool(plan.persistent));
        writer.described(descriptor::DATA).binary(&body);
    });
    let stamp_at = (body.len() >= Stamp::BYTES).then_some(message.len() - body.len());
    Ok((
        connection,
        Batch::from_parts(Vec::new(), &message, stamp_at),
    ))
}

pub(super) async fn open_consumer(plan: &Plan, uri: &Uri, id: u32) -> Result<Connection> {
    let mut connection = open(uri, plan.options()).await?;
    let filters = plan.stream_offset.as_deref().map(|offset| {
        let start = offset
            .parse()
            .map_or(Value::String(offset.as_bytes()), Value::Ulong);
        Writer::collect(|writer| {
            writer.map(|it| {
                _ = it
                    .symbol(OFFSET_FILTER)
                    .described_by_name(OFFSET_FILTER)
                    .value(start);
            });
        })
    });
    let receivers = Vec::from_iter(plan.sources(id).map(|queue| (queue, Vec::new())));
    for (queue, _) in &receivers {
        let settings = LinkSettings {
            role: Role::Receiver,
            address: &address::queue(plan.consumed_name(*queue).as_bytes()),
            is_settled: plan.ack == Ack::Auto,
            filter: filters.as_deref().and_then(Map::parse),
        };
        attach(&mut connection, settings).await?;
    }
    let (session, buffers) = connection.amqp10_parts()?;
    if plan.prefetch > 0 {
        session.credit = plan.prefetch.into();
    }
    for link in 0..receivers.len() as u32 {
        session.client.set_credit(link, session.credit, buffers.out);
    }
    session.receivers = receivers;
    Ok(connection)
}

impl Session {
    /// Passes a complete message to `take`, with its queue, and renews the credit.
    #[inline]
    pub(super) fn receive(
        &mut self,
        piece: Piece<'_>,
        out: &mut BytesMut,
        take: impl FnOnce(u32, &Sections<'_>, &mut BytesMut),
    ) -> Result<()> {
        let receiver = self.receivers.get_mut(piece.link as usize);
        let (queue, partial) = receiver.context("received a message on a sending link")?;
        let mut payload = piece.payload;
        if !piece.is_last || !partial.is_empty() {
            partial.extend_from_slice(payload);
            payload = partial;
            let limit = warren_protocol::limits::BODY_BYTES_MAX;
            anyhow::ensure!(
                payload.len() as u64 <= 2 * limit,
                "received a message without an end"
            );
        }
        if piece.is_last {
            if !piece.is_aborted {
                take(*queue, &Sections::scan(payload)?, out);
            }
            partial.clear();
            if self.client.credit(piece.link) <= self.credit / 4 * 3 {
                self.client.set_credit(piece.link, self.credit, out);
            }
        }
        Ok(())
    }
}
