//! The sample workload of `warren dev --demo`: a small shop that gives every page of the web
//! console something to show. Every queue has a length limit, so it can run indefinitely.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use warren_protocol::methods::{
    BasicAck, BasicConsume, BasicPublish, BasicQos, BasicReject, ExchangeDeclare, QueueBind,
    QueueDeclare,
};
use warren_protocol::{FieldTable, FrameKind, Method, Properties, ShortStr, Table, content};

use super::client::{self, Connection, Options};
use super::uri::{Protocol, Uri};

const CHANNEL: u16 = 1;
const SHOP: &str = "shop";
const DELAYED: &str = "shop.delayed";
const DEAD_LETTERS: &str = "shop.dead-letters";
/// The caller gives this queue a delivery rate, which its traffic exceeds from time to time.
pub const LIMITED_QUEUE: &str = "text-messages";
pub const DELIVERY_RATE: &str = "270/min";
/// The caller pauses this queue.
pub const PAUSED_QUEUE: &str = "surveys";
/// Each queue with its exchange and binding key.
const QUEUES: [(&str, &str, &str); 8] = [
    (LIMITED_QUEUE, SHOP, "order.paid.eu"),
    (PAUSED_QUEUE, SHOP, "order.cancelled.*"),
    ("payments", SHOP, "order.created.*"),
    ("shipping", SHOP, "order.paid.*"),
    ("analytics", SHOP, "order.#"),
    ("refunds", SHOP, "order.cancelled.*"),
    ("reminders", DELAYED, "cart.#"),
    ("dead-letters", DEAD_LETTERS, "#"),
];

/// Runs the workload as `guest` in the vhost `/`. `configure` runs once the queues exist.
///
/// # Errors
/// It only returns when a connection fails or the broker refuses a method.
pub async fn run(address: SocketAddr, configure: impl Future<Output = Result<()>>) -> Result<()> {
    let mut publisher = connect(address).await?;
    declare_exchanges(&mut publisher).await?;
    declare_queues(&mut publisher).await?;
    configure.await?;
    tokio::try_join!(
        consume(address, LIMITED_QUEUE),
        consume(address, PAUSED_QUEUE),
        publish(publisher),
        consume(address, "payments"),
        consume(address, "shipping"),
        consume(address, "reminders")
    )
    .map(drop)
}

async fn connect(address: SocketAddr) -> Result<Connection> {
    let uri = Uri {
        address,
        user: "guest".into(),
        password: "guest".into(),
        vhost: "/".into(),
        tls: None,
        protocol: Protocol::Amqp,
        websocket_path: None,
    };
    let mut connection = Connection::open(&uri, Options::SMALL).await?;
    connection.open_channel(CHANNEL).await?;
    Ok(connection)
}

async fn declare_exchanges(connection: &mut Connection) -> Result<()> {
    let delayed = FieldTable::new().with("x-delayed-type", "topic").to_bytes();
    for (name, kind, arguments) in [
        (SHOP, "topic", Table::EMPTY),
        (DEAD_LETTERS, "topic", Table::EMPTY),
        (DELAYED, "x-delayed-message", Table::from_raw(&delayed)),
    ] {
        let declare = ExchangeDeclare {
            exchange: ShortStr::from_static(name),
            kind: ShortStr::from_static(kind),
            passive: false,
            durable: true,
            auto_delete: false,
            internal: false,
            nowait: false,
            arguments,
        };
        connection
            .call(CHANNEL, &Method::ExchangeDeclare(declare))
            .await?;
    }
    Ok(())
}

async fn declare_queues(connection: &mut Connection) -> Result<()> {
    for (name, exchange, key) in QUEUES {
        let common = FieldTable::new()
            .with("x-queue-type", "quorum")
            .with("x-max-length", 20_000);
        let dead_lettering = common.clone().with("x-dead-letter-exchange", DEAD_LETTERS);
        let arguments = match name {
            "analytics" | "dead-letters" => common,
            "refunds" => dead_lettering.with("x-message-ttl", 3000),
            _ => dead_lettering,
        };
        let (queue, arguments) = (ShortStr::from_static(name), arguments.to_bytes());
        let declare = QueueDeclare {
            queue,
            passive: false,
            durable: true,
            exclusive: false,
            auto_delete: false,
            nowait: false,
            arguments: Table::from_raw(&arguments),
        };
        connection
            .call(CHANNEL, &Method::QueueDeclare(declare))
            .await?;
        let bind = QueueBind {
            queue,
            exchange: ShortStr::from_static(exchange),
            routing_key: ShortStr::from_static(key),
            nowait: false,
            arguments: Table::EMPTY,
        };
        connection.call(CHANNEL, &Method::QueueBind(bind)).await?;
    }
    Ok(())
}

async fn publish(mut connection: Connection) -> Result<()> {
    for number in 0..u64::MAX {
        let region = ["eu", "us", "apac"][(number % 3) as usize];
        let headers = FieldTable::new().with("region", region);
        let (exchange, event, headers) = match number % 100 {
            0 => (SHOP, "order.cancelled", headers),
            1 | 51 => (DELAYED, "cart.abandoned", headers.with("x-delay", 120_000)),
            rest if rest % 2 == 0 => (SHOP, "order.created", headers),
            _ => (SHOP, "order.paid", headers),
        };
        let (key, order) = (format!("{event}.{region}"), 10_000 + number / 2);
        let total = 5 + order * 37 % 200;
        let body = format!(r#"{{"order":{order},"region":"{region}","total":{total}.99}}"#);
        let properties = Properties::EMPTY
            .edit()
            .content_type(ShortStr::from_static("application/json"))
            .delivery_mode(2)
            .headers_from(&headers)
            .finish();
        let publish = BasicPublish {
            exchange: ShortStr::from_static(exchange),
            routing_key: ShortStr::new(key.as_bytes())?,
            mandatory: false,
            immediate: false,
        };
        connection.put(CHANNEL, &Method::BasicPublish(publish));
        let (properties, frame_max) = (Properties::from_raw(&properties), connection.frame_max);
        content::encode(
            &mut connection.out,
            CHANNEL,
            properties,
            body.as_bytes(),
            frame_max,
        );
        // The round trip sends the message, and reports a channel that the broker has closed.
        set_prefetch(&mut connection).await?;
        let per_second = 25.0 + 12.0 * (number as f64 / 150.0).sin();
        tokio::time::sleep(Duration::from_secs_f64(1.0 / per_second)).await;
    }
    Ok(())
}

async fn set_prefetch(connection: &mut Connection) -> Result<()> {
    let qos = BasicQos {
        prefetch_size: 0,
        prefetch_count: 20,
        global: false,
    };
    connection
        .call(CHANNEL, &Method::BasicQos(qos))
        .await
        .map(drop)
}

/// Acknowledges most messages and rejects a few, which become dead letters.
async fn consume(address: SocketAddr, queue: &'static str) -> Result<()> {
    let mut connection = connect(address).await?;
    set_prefetch(&mut connection).await?;
    let queue = ShortStr::from_static(queue);
    let consume = BasicConsume {
        queue,
        consumer_tag: queue,
        no_local: false,
        no_ack: false,
        exclusive: false,
        nowait: true,
        arguments: Table::EMPTY,
    };
    connection.put(CHANNEL, &Method::BasicConsume(consume));
    loop {
        let frame = connection.wait_frame().await?;
        if frame.kind != FrameKind::Method {
            continue;
        }
        let delivery_tag = match Method::parse(frame.payload)? {
            Method::BasicDeliver(delivery) => delivery.delivery_tag,
            other => match client::refusal(&other) {
                Some(error) => return Err(error),
                None => continue,
            },
        };
        let verdict = match delivery_tag % 60 {
            5 => Method::BasicReject(BasicReject {
                delivery_tag,
                requeue: false,
            }),
            _ => Method::BasicAck(BasicAck {
                delivery_tag,
                multiple: false,
            }),
        };
        connection.put(CHANNEL, &verdict);
    }
}
