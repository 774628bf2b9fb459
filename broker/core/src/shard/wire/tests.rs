//! Tests that inputs and effects round-trip and that malformed ones are refused.

use warren_cluster_core::ids::Time;

use super::*;
use crate::shard::backup::{IdRange, MessageState, Query, Response, Run, SavedMessage};
use crate::shard::effect::{DeathReason, MessagePage, WaitingMessage};
use crate::shard::effect::{Delivered, Effect, Refusal, Reply};
use crate::shard::group_report::{Blocker, GroupQuery, GroupReport, GroupStatus};

const HOLDER: Holder = Holder {
    session: SessionId(3 << 48 | 7),
    number: 2,
};
const QUEUE: QueueId = QueueId(9);
const GROUP_QUERY: GroupQuery = GroupQuery {
    queue: QUEUE,
    limit: 10,
    requester: HOLDER.session,
    token: Token(1),
};
const TOKEN: Token = Token(5);

fn attach() -> Attach {
    Attach {
        holder: HOLDER,
        queue: QUEUE,
        auto_ack: true,
        exclusive: false,
        priority: -3,
        prefetch: 10,
        timeout: None,
        window: Window {
            messages: 7,
            bytes: 1 << 40,
        },
        token: TOKEN,
    }
}

fn recall(kind: DestinationKind, queue: Option<QueueId>, binding: Option<Version>) -> Input {
    Input::Recall {
        queue: QUEUE,
        to: Recipient {
            kind,
            name: Bytes::from_static(b"there"),
            queue,
            binding,
        },
        requester: HOLDER.session,
        token: TOKEN,
    }
}

fn inputs() -> Vec<Input> {
    let (queue, holder, token) = (QUEUE, HOLDER, TOKEN);
    let requester = holder.session;
    vec![
        Input::Close {
            queue,
            if_unused: true,
            if_empty: false,
            requester,
            token,
        },
        Input::Attach(attach()),
        Input::Attach(Attach {
            timeout: Some(1 << 31),
            ..attach()
        }),
        Input::Detach {
            queue,
            holder,
            token,
        },
        Input::RemoveHolder { queue, holder },
        recall(DestinationKind::Exchange, None, None),
        recall(DestinationKind::Exchange, None, Some(Version(9))),
        recall(DestinationKind::Queue, Some(queue), None),
        recall(DestinationKind::Queue, Some(queue), Some(Version(9))),
        Input::Credit {
            queue,
            holder,
            messages: 3,
            bytes: 4,
        },
        Input::CountDemand {
            queue,
            requester,
            token,
        },
    ]
}

fn settlements() -> [Input; 7] {
    let verdicts = [
        Verdict::Ack,
        Verdict::Reject,
        Verdict::Requeue { failed: false },
        Verdict::Requeue { failed: true },
        Verdict::Unsent,
        Verdict::Withheld,
        Verdict::TooLarge,
    ];
    verdicts.map(|verdict| {
        Input::Settle(Settle {
            queue: QUEUE,
            holder: HOLDER,
            first: MessageId(1),
            last: MessageId(4),
            verdict,
        })
    })
}

fn discard(were_moved: bool) -> Input {
    Input::Discard {
        queue: QUEUE,
        messages: vec![MessageId(7), MessageId(3)],
        were_moved,
        requester: HOLDER.session,
        token: TOKEN,
    }
}

fn more_inputs() -> Vec<Input> {
    let (queue, holder, token) = (QUEUE, HOLDER, TOKEN);
    let requester = holder.session;
    vec![
        Input::SettleBarrier {
            session: requester,
            token,
        },
        Input::Get {
            queue,
            holder,
            auto_ack: true,
            token,
            ignores_throttle: false,
        },
        Input::Purge {
            queue,
            requester,
            token,
        },
        Input::Count {
            queue,
            requester,
            token,
        },
        Input::List {
            queue,
            from: MessageId(7),
            limit: 100,
            body_bytes: None,
            requester,
            token,
        },
        Input::List {
            queue,
            from: MessageId(7),
            limit: 100,
            body_bytes: Some(0),
            requester,
            token,
        },
        Input::Groups(GROUP_QUERY),
        discard(false),
        discard(true),
        Input::SessionEnded { session: requester },
        Input::Pause {
            session: requester,
            is_paused: true,
        },
        Input::Claim(Claim {
            node: NodeId(3),
            holders: vec![
                ClaimedHolder {
                    queue,
                    holder,
                    consumer: Some(attach()),
                    held: vec![(1, 3), (7, 7)],
                },
                ClaimedHolder {
                    queue,
                    holder,
                    consumer: None,
                    held: Vec::new(),
                },
            ],
        }),
    ]
}

fn effects() -> Vec<Effect> {
    let (session, token, queue) = (HOLDER.session, TOKEN, QUEUE);
    let message = |id, bytes: &'static [u8]| Delivered {
        id: MessageId(id),
        redelivered: id % 2 == 0,
        delivery_count: 3,
        message: Bytes::from_static(bytes),
    };
    let reply = |reply| Effect::Reply {
        requester: session,
        token,
        reply,
    };
    let refused = |refusal| Effect::Refused {
        session,
        token,
        refusal,
    };
    let got = |message| Effect::GetResult {
        session,
        token,
        message,
        ready: 8,
    };
    vec![
        Effect::Deliver {
            session,
            number: 2,
            queue,
            messages: vec![message(1, b"one"), message(2, &[7; 4000])].into(),
        },
        got(None),
        got(Some(message(4, b""))),
        Effect::Attached { session, token },
        refused(Refusal::NoQueue),
        refused(Refusal::ExclusiveUse),
        Effect::Detached { session, token },
        Effect::Cancelled {
            session,
            number: 2,
            queue,
        },
        Effect::ConsumerTimeout {
            session,
            number: 2,
            queue,
            timeout: 1_800_000,
        },
        Effect::Settled { session, token },
        reply(Reply::NoQueue),
        reply(Reply::Counts {
            ready: 1,
            unacked: 2,
            consumers: 3,
        }),
        reply(Reply::Purged { messages: 4 }),
        reply(Reply::Closed { messages: 5 }),
        reply(Reply::InUse),
        reply(Reply::NotEmpty),
        reply(group_report()),
        reply(page(b"")),
        reply(page(b"content")),
    ]
}

fn group_report() -> Reply {
    let status = |blocker: Option<Blocker>| GroupStatus {
        key: blocker.map(|_| Bytes::from_static(b"\xff")),
        message: MessageId(7),
        ready: 1,
        taken: 2,
        failures: 3,
        blocker,
    };
    let holder = Blocker::Holder(Holder {
        session: SessionId(4),
        number: 5,
    });
    let blockers = [
        holder,
        Blocker::RetryDelay,
        Blocker::Removal,
        Blocker::Corrupt,
    ];
    Reply::Groups(Box::new(GroupReport {
        groups: 6,
        is_indexing: true,
        largest: vec![status(None)],
        blocked: blockers.map(Some).map(status).into(),
    }))
}

fn page(content: &'static [u8]) -> Reply {
    let delayed = WaitingMessage {
        id: MessageId(7),
        due: Some(Time(1 << 41)),
        stored: None,
        size: 1 << 33,
        content: Bytes::from_static(content),
        names: Some((Bytes::new(), Bytes::from_static(b"key"))),
    };
    let damaged = WaitingMessage {
        id: MessageId(8),
        due: None,
        stored: None,
        size: 0,
        names: None,
        content: Bytes::new(),
    };
    Reply::Messages(Box::new(MessagePage {
        messages: vec![delayed, damaged],
        next: Some(MessageId(9)),
    }))
}

const IDS: IdRange = IdRange {
    queue: QUEUE,
    first: 2,
    last: 8,
};

fn backup_queries() -> [Input; 7] {
    let (backup, from) = (6, (QUEUE, 3));
    let queries = [
        Query::Status { backup },
        Query::Index { backup, from },
        Query::Read {
            backup,
            ranges: vec![IDS; 2],
            shares_bodies: false,
        },
        Query::Read {
            backup,
            ranges: vec![IDS],
            shares_bodies: true,
        },
        Query::Restored(vec![from]),
        Query::Contents(vec![QUEUE]),
        Query::KeepQueues,
    ];
    queries.map(|query| Input::Backup {
        query: Box::new(query),
        requester: HOLDER.session,
        token: TOKEN,
    })
}

fn backup_responses() -> [Effect; 7] {
    let death = Some(DeathReason::Rejected);
    let run = Run {
        ids: IDS,
        delivery_count: 4,
        death,
        annotations: None,
    };
    let annotated = Run {
        annotations: Some(7),
        ..run
    };
    let saved = SavedMessage {
        queue: QUEUE,
        id: 2,
        state: MessageState {
            expiry: Some(Time(9)),
            death,
            was_dead_letter: true,
        },
        message: Bytes::from_static(b"message"),
        copy_of: None,
    };
    let copy = SavedMessage {
        id: 3,
        copy_of: Some(1),
        ..saved.clone()
    };
    let responses = [
        Response::NoSnapshot,
        Response::Busy,
        Response::Running {
            history: vec![1, 2],
        },
        Response::Index {
            runs: vec![annotated, run],
            next: Some((QUEUE, 9)),
        },
        Response::Messages(vec![saved.clone(), saved, copy]),
        Response::Restored(vec![None, Some(0)]),
        Response::Contents(vec![crate::shard::backup::QueueContents {
            messages: 2,
            pending: 3,
            was_restored: true,
        }]),
    ];
    responses.map(|response| Effect::Reply {
        requester: HOLDER.session,
        token: TOKEN,
        reply: Reply::Backup(Box::new(response)),
    })
}

fn bytes(write: impl FnOnce(&mut SendBuffer)) -> Bytes {
    let mut parts = SendBuffer::default();
    write(&mut parts);
    parts.into_bytes()
}

#[test]
fn drain_and_annotation_round_trip() {
    let (queue, holder, token) = (QUEUE, HOLDER, TOKEN);
    for input in [
        Input::Drain {
            queue,
            holder,
            token,
        },
        Input::Annotate(Box::new(Annotate {
            queue,
            holder,
            message: MessageId(3),
            headers: Bytes::from_static(b"headers"),
        })),
    ] {
        let mut out = Vec::new();
        put_of_holder(&input, &mut out);
        assert_eq!(decode_input(&out.into()).ok(), Some(input));
    }
}

#[test]
fn inputs_round_trip_and_truncated_ones_are_refused() {
    for input in inputs()
        .into_iter()
        .chain(settlements())
        .chain(more_inputs())
        .chain(backup_queries())
    {
        let bytes = bytes(|out| encode_input(&input, out));
        assert_eq!(decode_input(&bytes), Ok(input));
        for cut in 0..bytes.len() {
            assert!(decode_input(&bytes.slice(..cut)).is_err());
        }
    }
}

#[test]
fn effects_round_trip_and_truncated_ones_are_refused() {
    for effect in effects().into_iter().chain(backup_responses()) {
        let bytes = bytes(|out| assert_eq!(encode_effects(std::slice::from_ref(&effect), out), 1));
        assert_eq!(decode_effects(&bytes), Ok(vec![effect]));
        for cut in 0..bytes.len() {
            assert!(decode_effects(&bytes.slice(..cut)).is_err());
        }
    }
}

#[test]
fn malformed_inputs_and_effects_are_refused() {
    for bytes in [&[0][..], &[13], &[255, 1], &[4, 0]] {
        assert!(decode_input(&Bytes::copy_from_slice(bytes)).is_err());
        assert!(decode_effects(&Bytes::copy_from_slice(bytes)).is_err());
    }
}

#[test]
fn consumers_of_a_broadcast_share_one_body_on_the_link_and_in_memory() {
    let deliver = |number: u32, byte| Effect::Deliver {
        session: SessionId(7),
        number,
        queue: QueueId(number.into()),
        messages: vec![Delivered {
            id: MessageId(number.into()),
            redelivered: number == 3,
            delivery_count: number,
            message: vec![byte; 100_000].into(),
        }]
        .into(),
    };
    let effects: Vec<_> = (0..101)
        .map(|it| deliver(it, u8::from(it == 100)))
        .collect();
    let packed = bytes(|out| assert_eq!(encode_effects(&effects, out), 100));
    assert!(packed.len() < 105_000, "{}", packed.len());
    let decoded = decode_effects(&packed).unwrap();
    assert_eq!(decoded, effects[..100]);
    let body = |at: usize| decoded[at].deliveries()[0].message.as_ptr();
    assert_eq!(body(0), body(99));
}
