//! Generates MQTT packets from few names, so that the clients' sessions and topics collide.

use bytes::{Buf as _, BytesMut};
use warren_protocol::mqtt::{
    self, Ack, Connect, Filters, Packet, Properties, Property, Publish, QoS, Reason, Status,
    Subscribe, SubscriptionOptions, Subscriptions, Unsubscribe, Version, Will,
};

use super::Choices;

const TOPICS: [&str; 6] = ["a", "a/b", "a/b.c", "$SYS/a", "/", "a/*"];
const FILTERS: [&str; 8] = [
    "#",
    "a/+",
    "a/b.c",
    "a/#",
    "$share/g/#",
    "$share/g/a",
    "a/*",
    "a#",
];
const PROPERTIES: [Property<'_>; 7] = [
    Property::MessageExpiry(1),
    Property::TopicAlias(1),
    Property::ResponseTopic("a.b"),
    Property::CorrelationData(b"\0"),
    Property::ContentType("text/plain"),
    Property::User("CC", "a"),
    Property::User("x-death", ""),
];

fn pick<T: Copy>(choices: &mut Choices<'_>, all: &[T]) -> T {
    all[choices.below(all.len())]
}

/// Writes the CONNECT of the connection with this number.
pub(super) fn handshake(version: Version, number: u64, out: &mut BytesMut) {
    let random = number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
    let (choices, mut buffer) = (&mut Choices(&random), Vec::new());
    let list = [
        Property::SessionExpiry(pick(choices, &[0, 1, 60])),
        Property::ReceiveMaximum(pick(choices, &[1, 100])),
        Property::MaximumPacketSize(pick(choices, &[100, 1000])),
        Property::TopicAliasMaximum(2),
    ];
    let will = Will {
        topic: "a",
        payload: b"will",
        retain: choices.flag(),
        ..Will::default()
    };
    let connect = Connect {
        version,
        clean_start: choices.below(3) == 0,
        keep_alive: 20,
        properties: Properties::write(&list, &mut buffer),
        client_id: pick(choices, &["a", "b", "c"]),
        will: choices.flag().then_some(will),
        ..Connect::default()
    };
    Packet::Connect(connect).encode(version, out);
}

/// Writes a well-formed packet.
pub(super) fn any(version: Version, choices: &mut Choices<'_>, out: &mut BytesMut) {
    let (mut encoded, mut list) = (Vec::new(), Vec::new());
    let id = pick(choices, &[1, 2, 3, 4, 5, 6, 61_441, 61_444]);
    let qos = pick(
        choices,
        &[QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce],
    );
    let reason = pick(choices, &[Reason::SUCCESS, Reason::UNSPECIFIED_ERROR]);
    let (properties, ack) = (
        Properties::EMPTY,
        Ack {
            reason,
            ..Ack::success(id)
        },
    );
    let packet = match choices.below(24) {
        0 => Packet::PubAck(ack),
        1 => Packet::PubRec(ack),
        2 => Packet::PubRel(ack),
        3 => Packet::PubComp(ack),
        4 => Packet::PingReq,
        5 => Packet::Disconnect(Status { reason, properties }),
        6 | 7 => {
            let filters = Filters::write(&[pick(choices, &FILTERS)], &mut list);
            Packet::Unsubscribe(Unsubscribe {
                id,
                properties,
                filters,
            })
        }
        8..=12 => {
            let options =
                SubscriptionOptions::from_byte(choices.byte()).filter(|_| version == Version::V5);
            let options = options.unwrap_or_else(|| qos.into());
            let filters = [(); 2].map(|()| (pick(choices, &FILTERS), options));
            let properties =
                Properties::write(&[Property::SubscriptionId(id.into())], &mut encoded);
            let subscriptions = Subscriptions::write(&filters, &mut list);
            Packet::Subscribe(Subscribe {
                id,
                properties,
                subscriptions,
            })
        }
        _ => {
            let properties = Properties::write(&PROPERTIES[choices.below(8)..], &mut encoded);
            let (retain, topic) = (choices.flag(), pick(choices, &TOPICS));
            let payload = &[b'x'; 200][..pick(choices, &[0, 1, 200])];
            Packet::Publish(Publish {
                dup: false,
                qos,
                retain,
                topic,
                id,
                properties,
                payload,
            })
        }
    };
    packet.encode(version, out);
}

/// Checks the server's packets, and answers most of those that need an answer.
pub(super) fn answer(version: Version, received: &mut BytesMut, out: &mut BytesMut) {
    while let Some((packet, size)) =
        mqtt::parse(received, version, usize::MAX).expect("well-formed")
    {
        let answer = match packet {
            Packet::Publish(it) if it.id % 4 == 0 => None,
            Packet::Publish(it) if it.qos == QoS::AtLeastOnce => {
                Some(Packet::PubAck(Ack::success(it.id)))
            }
            Packet::Publish(it) => Some(Packet::PubRec(Ack::success(it.id))),
            Packet::PubRec(it) if it.id % 2 == 1 => Some(Packet::PubRel(Ack::success(it.id))),
            Packet::PubRel(it) => Some(Packet::PubComp(Ack::success(it.id))),
            _ => None,
        };
        answer.into_iter().for_each(|it| it.encode(version, out));
        received.advance(size);
    }
}

/// Corrupts well-formed packets, because random bytes rarely pass the first fields.
#[test]
fn codec() {
    let input = warren_fuzz::bytes_up_to(64);
    bolero::check!()
        .with_generator(input)
        .for_each(|bytes: &Vec<u8>| {
            let (choices, mut input) = (&mut Choices(bytes), BytesMut::new());
            let version = pick(choices, &[Version::V31, Version::V311, Version::V5]);
            match choices.below(4) {
                0 => handshake(version, choices.byte().into(), &mut input),
                _ => any(version, choices, &mut input),
            }
            for _ in 0..choices.below(4) {
                let at = choices.below(input.len());
                input[at] = choices.byte();
            }
            input.extend_from_slice(choices.0);
            if let Ok(Some((packet, size))) = mqtt::parse(&input, version, 300) {
                let again = packet.to_vec(version);
                assert!(size <= input.len().min(300));
                assert_eq!(
                    mqtt::parse(&again, version, usize::MAX),
                    Ok(Some((packet, again.len())))
                );
            }
        });
}
