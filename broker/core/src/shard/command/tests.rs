//! Tests the encoding and decoding of commands.

use proptest::prelude::*;

use super::*;

fn read(bytes: &[u8]) -> Result<Vec<String>, Malformed> {
    let mut reader = Reader::new("command", bytes);
    let mut seen = Vec::new();
    while !reader.is_empty() {
        seen.push(format!("{:?}", decode(&mut reader)?));
    }
    Ok(seen)
}

#[test]
fn every_command_reads_back() {
    let mut out = BytesMut::new();
    let (queue, id) = (QueueId(7), MessageId(99));
    let parts = MessageParts {
        body: b"x",
        ..MessageParts::default()
    };
    encode_enqueue(&mut out, &[queue, QueueId(8)], None, &parts);
    assert_eq!(out.len(), enqueue_len(2, None, &parts));
    let before = out.len();
    encode_enqueue(&mut out, &[queue], Some(50), &parts);
    assert_eq!(out.len() - before, enqueue_len(1, Some(50), &parts));
    let create = Create {
        queue,
        auto_delete: true,
        reserved: id,
        options: b"later",
    };
    encode_create(&mut out, &create);
    encode_drop(&mut out, queue);
    encode_close(&mut out, queue, true, id);
    encode_settle(&mut out, queue, &[(1, 1), (3, 900)]);
    encode_return(&mut out, queue, &[(1, 2, 3), (3, 3, 9)]);
    encode_purge(&mut out, queue, (1, 99), &[(5, 6)]);
    encode_reserve(&mut out, queue, id);
    encode_barrier(&mut out, SessionId(1), Token(2));

    let mut reader = Reader::new("command", &out);
    for (expected, expected_ttl) in [(&[queue, QueueId(8)][..], None), (&[queue], Some(50))] {
        let Ok(Command::Enqueue {
            queues,
            ttl,
            message,
            ..
        }) = decode(&mut reader)
        else {
            unreachable!("two enqueues come first")
        };
        assert!(queues.iter().eq(expected.iter().copied()));
        assert_eq!(ttl, expected_ttl);
        assert_eq!(MessageParts::decode(message), Some(parts));
    }
    assert_eq!(decode(&mut reader), Ok(Command::Create(create)));
    assert_eq!(decode(&mut reader), Ok(Command::Drop { queue }));
    let close = Command::Close {
        queue,
        unused: true,
        if_next: id,
    };
    assert_eq!(decode(&mut reader), Ok(close));
    let Ok(Command::Settle { runs, .. }) = decode(&mut reader) else {
        unreachable!("a settle follows")
    };
    assert!(runs.iter().eq([(1, 1), (3, 900)]));
    let Ok(Command::Return { runs, .. }) = decode(&mut reader) else {
        unreachable!("a return follows")
    };
    assert!(runs.iter().eq([(1, 2, 3), (3, 3, 9)]));
    let Ok(Command::Purge(Purge { kept, .. })) = decode(&mut reader) else {
        unreachable!("a purge follows")
    };
    assert!(kept.iter().eq([(5, 6)]));
    assert!(decode(&mut reader).is_ok() && decode(&mut reader).is_ok());
    assert!(reader.is_empty());
}

#[test]
fn commands_about_options_and_dead_messages_read_back() {
    let mut out = BytesMut::new();
    let (queue, id) = (QueueId(7), MessageId(99));
    encode_mark_dead(&mut out, queue, DeathReason::MaxLength, &[(1, 2)]);
    let at = Target {
        shard: ShardId(3),
        limited: Some(queue),
    };
    let to = [(at, vec![queue]), (ShardId(4).into(), vec![queue, queue])];
    encode_route(&mut out, queue, id, b"head", &to);
    encode_arrived(&mut out, at, 77);
    encode_withdraw(&mut out, at, 78);
    encode_configure(&mut out, Version(5), b"more", &[queue]);
    let bounds = BTreeMap::from([(0, 8), (255, 9)]);
    encode_delivery_marks(&mut out, queue, &bounds);
    encode_dead_letter(
        &mut out,
        &[queue],
        (ShardId(3), 76),
        None,
        &MessageParts::default(),
    );

    let mut reader = Reader::new("command", &out);
    let Ok(Command::Dead(DeadCommand::MarkDead { reason, runs, .. })) = decode(&mut reader) else {
        unreachable!("deaths follow")
    };
    assert!(reason == DeathReason::MaxLength && runs.iter().eq([(1, 2)]));
    let Ok(Command::Dead(DeadCommand::Route { head, to: read, .. })) = decode(&mut reader) else {
        unreachable!("a post follows")
    };
    let read = read
        .iter()
        .map(|(shard, queues)| (shard, queues.iter().collect()));
    assert!(head == b"head" && read.eq(to));

    let arrived = DeadCommand::Arrived { at, upto: 77 };
    assert_eq!(decode(&mut reader), Ok(Command::Dead(arrived)));
    let withdraw = DeadCommand::Withdraw { at, upto: 78 };
    assert_eq!(decode(&mut reader), Ok(Command::Dead(withdraw)));
    let Ok(Command::Configure {
        options, queues, ..
    }) = decode(&mut reader)
    else {
        unreachable!("other options follow")
    };
    assert!(options == b"more" && queues.iter().eq([queue]));
    let Ok(Command::DeliveryMarks { below, .. }) = decode(&mut reader) else {
        unreachable!("what was handed out follows")
    };
    assert!(below.iter().eq(bounds));
    let Ok(Command::Enqueue {
        dead_letter_id,
        ttl,
        ..
    }) = decode(&mut reader)
    else {
        unreachable!("a letter comes last")
    };
    assert_eq!((dead_letter_id, ttl), (Some((at.shard, 76)), None));
    assert!(reader.is_empty());
}

#[test]
fn a_message_of_a_later_format_is_refused() {
    let mut out = BytesMut::new();
    encode_enqueue(&mut out, &[], None, &MessageParts::default());
    assert!(read(&out).is_ok());
    let format = out.len() - crate::message::HEAD_BYTES + 2;
    out[format] = 3;
    assert!(read(&out).is_err());
}

#[test]
fn a_time_to_live_beyond_the_limit_is_refused() {
    let mut out = BytesMut::new();
    encode_enqueue(&mut out, &[], Some(u64::MAX), &MessageParts::default());
    assert!(read(&out).is_ok(), "cut to the limit");
    out[2..10].copy_from_slice(&(TTL_MILLIS_MAX + 1).to_le_bytes());
    assert!(read(&out).is_err());
}

proptest! {
    #[test]
    fn arbitrary_bytes_decode_as_a_command_or_are_refused(
        bytes in prop::collection::vec(any::<u8>(), 0..200)
    ) {
        let _ = read(&bytes);
    }

    #[test]
    fn a_known_tag_with_any_bytes_is_read_or_refused(
        tag in 0u8..17,
        bytes in prop::collection::vec(
            prop_oneof![Just(0u8), Just(1), Just(255), any::<u8>()],
            0..60,
        ),
    ) {
        let _ = read(&[&[tag][..], &bytes].concat());
    }
}
