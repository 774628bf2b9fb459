//! Tests consensus through its public interface: the entries to write and apply, and the messages
//! to send.

mod offers;

use std::collections::BTreeMap;

use raft::prelude::MessageType;

use super::*;
use crate::timing::{ELECTION_TICKS, HEARTBEAT_MILLIS, TICK_MILLIS};

fn start(replica: u64, voters: &[u64]) -> Start {
    Start {
        replica: ReplicaId(replica),
        hard: DurableState::default(),
        members: Members {
            voters: voters.iter().copied().map(ReplicaId).collect(),
            ..Members::default()
        },
        applied: (Index(0), Term(0)),
        entries: Vec::new(),
        settings: Settings {
            campaign_key: None,
            seed: replica,
            broadcasts_commits: true,
            append_bytes_max: None,
        },
    }
}

fn data(entries: &[Entry]) -> Vec<(u64, &[u8])> {
    entries
        .iter()
        .map(|entry| (entry.index.0, &entry.data[..]))
        .collect()
}

#[test]
fn sole_voter_leads_immediately_and_commits_entries_once_they_are_persisted() {
    let mut sole = Consensus::new(start(1, &[1])).expect("valid");
    assert!(sole.is_alone());
    assert_eq!(sole.propose(Bytes::new()), Err(Error::NotLeading));
    sole.campaign().expect("taken");
    assert_eq!(sole.leader_term(), Some(Term(1)));
    let first = sole.ready().expect("its first entry");
    let hard = first.hard.expect("a new term");
    assert_eq!((hard.term, hard.vote), (Term(1), ReplicaId(1)));
    assert_eq!(data(&first.entries), [(1, &b""[..])]);
    assert!(first.committed.is_empty());

    sole.propose(Bytes::from_static(b"a")).expect("leads");
    let second = sole.ready().expect("an entry");
    assert_eq!(
        (second.hard, data(&second.entries)),
        (None, vec![(2, &b"a"[..])])
    );
    assert!(second.committed.is_empty());
    assert!(sole.ready().is_none());

    sole.on_persisted(first.number);
    let applied = sole.ready().expect("the first is committed");
    assert_eq!(data(&applied.committed), [(1, &b""[..])]);
    sole.applied(Index(1));
    sole.on_persisted(second.number);
    let applied = sole.ready().expect("the second too");
    assert_eq!(data(&applied.committed), [(2, &b"a"[..])]);
    sole.applied(Index(2));
    assert_eq!(sole.hard().commit, Index(2));
}

#[test]
fn restarted_replica_continues_after_its_last_applied_entry() {
    let mut again = Consensus::new(Start {
        hard: DurableState {
            term: Term(3),
            vote: ReplicaId(1),
            commit: Index(0),
        },
        applied: (Index(7), Term(3)),
        ..start(1, &[1])
    })
    .expect("valid");
    again.campaign().expect("taken");
    assert_eq!(again.leader_term(), Some(Term(4)));
    let first = again.ready().expect("its first entry");
    assert_eq!(data(&first.entries), [(8, &b""[..])]);
    again.on_persisted(first.number);
    assert_eq!(
        data(&again.ready().expect("committed").committed),
        [(8, &b""[..])]
    );
}

#[test]
fn entries_after_the_checkpoint_are_applied_when_recommitted_after_a_restart() {
    let entry = |index, text: &'static [u8]| Entry {
        term: Term(3),
        index: Index(index),
        kind: EntryKind::Normal,
        data: Bytes::from_static(text),
    };
    let mut again = Consensus::new(Start {
        hard: DurableState {
            term: Term(3),
            vote: ReplicaId(1),
            commit: Index(7),
        },
        applied: (Index(7), Term(3)),
        entries: vec![entry(8, b"x"), entry(9, b"y")],
        ..start(1, &[1])
    })
    .expect("valid");
    again.campaign().expect("taken");
    let first = again.ready().expect("its first entry");
    assert!(first.committed.is_empty());
    again.on_persisted(first.number);
    let applied = again.ready().expect("committed");
    assert_eq!(
        data(&applied.committed),
        [(8, &b"x"[..]), (9, b"y"), (10, b"")]
    );
}

#[test]
fn unlogged_shard_commits_entries_immediately() {
    let mut alone = Consensus::unlogged(Term(3));
    assert_eq!(alone.leader_term(), Some(Term(3)));
    alone.propose(Bytes::from_static(b"a")).expect("leads");
    let ready = alone.ready().expect("entries");
    assert_eq!(data(&ready.entries), [(1, &b""[..]), (2, b"a")]);
    assert_eq!(ready.entries, ready.committed);
    assert!(alone.ready().is_none());
}

fn tick(replica: &mut Consensus, running: &[ReplicaId], now: Instant) {
    replica.tick(now);
    if replica.must_resign() {
        let members = replica.members().clone();
        let mut others = running.iter().copied();
        replica.resign(others.find(|it| members.votes(*it)));
    }
    if now
        .micros_since(Instant(0))
        .is_multiple_of(1000 * HEARTBEAT_MILLIS)
    {
        replica.send_heartbeat(now, false);
    }
}

/// Runs the replicas until they have no more work. Disks are instant, and no message is lost.
fn settle(
    replicas: &mut BTreeMap<ReplicaId, Consensus>,
    applied: &mut BTreeMap<ReplicaId, Vec<Entry>>,
    now: Instant,
) {
    loop {
        let mut messages = Vec::new();
        for (id, replica) in replicas.iter_mut() {
            while let Some(ready) = replica.ready() {
                replica.on_persisted(ready.number);
                messages.extend(ready.messages);
                for entry in &ready.committed {
                    if entry.kind != EntryKind::Normal {
                        replica.change_members(entry).expect("taken");
                    }
                    replica.applied(entry.index);
                }
                applied.entry(*id).or_default().extend(ready.committed);
            }
        }
        if messages.is_empty() {
            return;
        }
        for message in messages {
            if let Some(replica) = replicas.get_mut(&message.to) {
                let _ = replica.step(message, now);
            }
        }
    }
}

/// Three replicas with an elected leader, their applied entries, and the current time.
struct Three {
    replicas: BTreeMap<ReplicaId, Consensus>,
    applied: BTreeMap<ReplicaId, Vec<Entry>>,
    leader: ReplicaId,
    now: Instant,
}

impl Three {
    fn elected(broadcasts_commits: bool) -> Self {
        Self::elected_with(|settings| settings.broadcasts_commits = broadcasts_commits)
    }

    fn elected_with(change: impl Fn(&mut Settings)) -> Self {
        let ids = [1, 2, 3];
        let replica = |id| {
            let mut start = start(id, &ids);
            change(&mut start.settings);
            (ReplicaId(id), Consensus::new(start).expect("valid"))
        };
        let mut three = Self {
            replicas: ids.into_iter().map(replica).collect(),
            applied: BTreeMap::new(),
            leader: ReplicaId(0),
            now: Instant(0),
        };
        three.ticks(60);
        let replicas = three.replicas.iter();
        let leaders: Vec<_> = replicas
            .filter(|(_, it)| it.leader_term().is_some())
            .collect();
        assert_eq!(leaders.len(), 1);
        three.leader = *leaders[0].0;
        three
    }

    fn ticks(&mut self, count: usize) {
        for _ in 0..count {
            self.now = self.now.plus_millis(TICK_MILLIS);
            let running = Vec::from_iter(self.replicas.keys().copied());
            for replica in self.replicas.values_mut() {
                tick(replica, &running, self.now);
            }
            self.settle();
        }
    }

    fn settle(&mut self) {
        settle(&mut self.replicas, &mut self.applied, self.now);
    }

    fn propose(&mut self, text: &'static [u8]) {
        let leader = self.replicas.get_mut(&self.leader).expect("a member");
        leader.propose(Bytes::from_static(text)).expect("leads");
    }

    /// The replicas whose last applied entry has this data.
    fn applied_last(&self, text: &[u8]) -> Vec<ReplicaId> {
        let replicas = self.applied.iter();
        replicas
            .filter(|(_, entries)| data(entries).last().is_some_and(|it| it.1 == text))
            .map(|(id, _)| *id)
            .collect()
    }
}

#[test]
fn three_replicas_elect_one_leader_and_apply_the_same_entries() {
    let mut three = Three::elected(true);
    for (id, replica) in &three.replicas {
        let lease = replica.lease_until();
        let leads = *id == three.leader;
        assert_eq!(lease > three.now, leads, "only the leader has a lease");
    }
    three.propose(b"a");
    three.propose(b"b");
    three.ticks(4);
    for entries in three.applied.values() {
        assert_eq!(entries, &three.applied[&three.leader]);
    }
    assert_eq!(three.applied_last(b"b").len(), 3);
}

/// Returns the new leader after the old one has failed. The follower `unfit` is unfit to lead, and
/// the follower `lacks` has missed the last entry.
fn elect_successor(unfit: ReplicaId, lacks: Option<ReplicaId>) -> ReplicaId {
    let mut three = Three::elected(true);
    let gone = three.leader;
    if let Some(lacks) = lacks {
        // Only the other two replicas get the last entry.
        let away = three.replicas.remove(&lacks).expect("a member");
        three.propose(b"last");
        three.settle();
        three.replicas.insert(lacks, away);
    }
    three.replicas.remove(&gone);
    three
        .replicas
        .get_mut(&unfit)
        .expect("a member")
        .set_fitness(Fitness::Unfit);
    let rounds = if lacks.is_some() { 5 } else { 2 };
    three.ticks(rounds * ELECTION_TICKS as usize);
    let mut leaders = three
        .replicas
        .iter()
        .filter(|it| it.1.leader_term().is_some());
    let leader = leaders.next().expect("a majority is there");
    *leader.0
}

#[test]
fn shards_of_a_failed_leader_elect_different_successors() {
    let successor = |key| {
        let mut three = Three::elected_with(|settings| settings.campaign_key = Some(key));
        three.replicas.remove(&three.leader);
        three.ticks(ELECTION_TICKS as usize + 2);
        let mut leaders = three
            .replicas
            .iter()
            .filter(|it| it.1.leader_term().is_some());
        *leaders.next().expect("the first campaign succeeds").0
    };
    let first = successor(0);
    let same = (1..=64).filter(|key| successor(*key) == first).count();
    assert!((22..=42).contains(&same), "{same}");
}

#[test]
fn poorly_linked_leader_is_replaced_unless_the_other_voter_is_unfit() {
    for other in [Fitness::Fit, Fitness::Unfit] {
        let mut three = Three::elected(true);
        let first = three.leader;
        three.replicas.remove(&ReplicaId(first.0 % 3 + 1));
        three.propose(b"a");
        three.settle();
        for (id, replica) in &mut three.replicas {
            replica.set_fitness(if *id == first {
                Fitness::PoorlyLinked
            } else {
                other
            });
        }
        three.ticks(30 * ELECTION_TICKS as usize);
        let term = three.replicas[&first].leader_term();
        assert_eq!(term.is_some(), other == Fitness::Unfit);
        three.ticks(10 * ELECTION_TICKS as usize);
        assert_eq!(three.replicas[&first].leader_term(), term);
    }
}

#[test]
fn candidate_that_becomes_poorly_linked_ends_its_campaign() {
    for (fitness, wins) in [
        (Fitness::Fit, true),
        (Fitness::Slow, true),
        (Fitness::PoorlyLinked, false),
    ] {
        let mut three = Three::elected(true);
        three.replicas.remove(&three.leader);
        let candidate = ReplicaId(three.leader.0 % 3 + 1);
        for _ in 0..2 * ELECTION_TICKS {
            three.now = three.now.plus_millis(TICK_MILLIS);
            for (id, replica) in &mut three.replicas {
                if *id != candidate {
                    replica.set_fitness(Fitness::Unfit);
                }
                replica.tick(three.now);
            }
        }
        let replica = three.replicas.get_mut(&candidate).expect("a member");
        replica.set_fitness(fitness);
        three.settle();
        assert_eq!(three.replicas[&candidate].leader_term().is_some(), wins);
    }
}

#[test]
fn transfer_completes_with_the_next_tick_if_its_request_is_lost() {
    let mut three = Three::elected(true);
    let target = ReplicaId(three.leader.0 % 3 + 1);
    let away = three.replicas.remove(&target).expect("a member");
    let leader = three.replicas.get_mut(&three.leader).expect("a member");
    leader.transfer(target).expect("leads");
    three.settle();
    three.replicas.insert(target, away);
    three.ticks(1);
    assert!(three.replicas[&target].leader_term().is_some());
}

#[test]
fn an_unfit_voter_lets_others_be_elected() {
    let gone = Three::elected(true).leader;
    let others = || {
        [1, 2, 3]
            .map(ReplicaId)
            .into_iter()
            .filter(|it| *it != gone)
    };
    for unfit in others() {
        let fit = others().find(|it| *it != unfit).expect("two are left");
        assert_eq!(elect_successor(unfit, None), fit);
        // Only the unfit voter has the whole log. It is elected, replicates the log, and then
        // transfers the leadership.
        assert_eq!(elect_successor(unfit, Some(fit)), fit);
    }
}

#[test]
fn followers_learn_of_commits_immediately_or_with_the_next_message() {
    let mut prompt = Three::elected(true);
    prompt.propose(b"a");
    prompt.settle();
    assert_eq!(prompt.applied_last(b"a").len(), 3);

    let mut three = Three::elected(false);
    let leader = three.leader;
    three.propose(b"a");
    three.settle();
    assert_eq!(three.applied_last(b"a"), [leader]);
    // Followers learn of a commit with the next append.
    three.propose(b"b");
    three.settle();
    assert_eq!(three.applied_last(b"b"), [leader]);
    assert_eq!(three.applied_last(b"a").len(), 2);
    // Without an append, they learn of it with a heartbeat.
    three.ticks(2);
    assert_eq!(three.applied_last(b"b").len(), 3);
}

#[test]
fn no_vote_is_granted_in_the_first_election_timeout_after_a_start() {
    let mut candidate = Consensus::new(start(1, &[1, 2])).expect("valid");
    let mut asked = Consensus::new(start(2, &[1, 2])).expect("valid");
    tick(&mut asked, &[], Instant(0));
    candidate.campaign().expect("taken");
    let timeout = u64::from(ELECTION_TICKS) * TICK_MILLIS;
    let mut ask = |millis| {
        let now = Instant(0).plus_millis(millis);
        candidate.campaign().expect("taken");
        while let Some(ready) = candidate.ready() {
            candidate.on_persisted(ready.number);
            for message in ready.messages {
                let _ = asked.step(message, now);
            }
        }
        let mut answers = 0;
        while let Some(ready) = asked.ready() {
            asked.on_persisted(ready.number);
            answers += ready.messages.len();
        }
        answers > 0
    };
    assert!(!ask(timeout - 1));
    assert!(ask(timeout));
}

#[test]
fn proposals_are_refused_during_a_leadership_transfer() {
    let mut group = Consensus::new(start(1, &[1])).expect("valid");
    assert!(!group.takes_proposals());
    group.campaign().expect("taken");
    assert!(group.takes_proposals());
    let mut index = 0;
    let mut settle = |group: &mut Consensus| {
        while let Some(ready) = group.ready() {
            group.on_persisted(ready.number);
            for entry in ready.committed {
                index = entry.index.0;
                if entry.kind != EntryKind::Normal {
                    group.change_members(&entry).expect("taken");
                }
                group.applied(Index(index));
            }
        }
    };
    settle(&mut group);
    let successor = MemberChange::Voter(ReplicaId(2));
    group.propose_members(&[successor]).expect("leads");
    settle(&mut group);
    group.transfer(ReplicaId(2)).expect("leads");
    assert!(group.leader_term().is_some());
    assert!(!group.takes_proposals());
    assert!(group.propose(Bytes::from_static(b"a")).is_err());
}

#[test]
fn snapshot_that_gets_no_response_is_withdrawn() {
    let mut leader = Consensus::new(start(1, &[1])).expect("valid");
    let mut learner = Consensus::new(start(2, &[])).expect("valid");
    leader.campaign().expect("taken");
    let mut now = Instant(0);
    // Returns how many snapshots were announced to the learner, which ignores them all.
    let mut pass = |leader: &mut Consensus, ticks: u32| {
        let mut announced = 0;
        for _ in 0..ticks {
            now = now.plus_millis(TICK_MILLIS);
            tick(leader, &[], now);
            while let Some(ready) = leader.ready() {
                leader.on_persisted(ready.number);
                for entry in &ready.committed {
                    if entry.kind != EntryKind::Normal {
                        leader.change_members(entry).expect("taken");
                    }
                    leader.applied(entry.index);
                }
                for message in ready.messages {
                    if message.snapshot().is_some() {
                        announced += 1;
                    } else {
                        learner.step(message, now).expect("taken");
                    }
                }
            }
            while let Some(ready) = learner.ready() {
                learner.on_persisted(ready.number);
                for message in ready.messages {
                    leader.step(message, now).expect("taken");
                }
            }
        }
        announced
    };
    pass(&mut leader, 1);
    let change = MemberChange::Learner(ReplicaId(2));
    leader.propose_members(&[change]).expect("leads");
    assert_eq!(pass(&mut leader, 4), 0);
    assert_eq!(leader.take_snapshot_wants(), [ReplicaId(2)]);
    let (index, term) = leader.last();
    let members = leader.members();
    leader.offer_snapshot(
        ReplicaId(2),
        SnapshotOf {
            index,
            term,
            members: members.clone(),
        },
    );
    // The learner may have advanced under another leader, so a new snapshot is requested.
    assert_eq!(pass(&mut leader, 4 * ELECTION_TICKS), 1);
    assert_eq!(leader.take_snapshot_wants(), [ReplicaId(2)]);
}

/// The leader gives up its own vote with `change`. Only another voter may lead after `ticks`.
fn assert_leader_is_replaced(change: fn(ReplicaId) -> MemberChange, ticks: u32) {
    let ids = [1, 2, 3];
    let started = ids.map(|id| {
        let replica = Consensus::new(start(id, &ids)).expect("valid");
        (ReplicaId(id), replica)
    });
    let mut replicas = BTreeMap::from(started);
    let (mut applied, mut now) = (BTreeMap::new(), Instant(0));
    let mut pass = |replicas: &mut BTreeMap<ReplicaId, Consensus>, ticks: u32| {
        for _ in 0..ticks {
            now = now.plus_millis(TICK_MILLIS);
            let running = ids.map(ReplicaId);
            replicas.values_mut().for_each(|it| tick(it, &running, now));
            settle(replicas, &mut applied, now);
        }
        let leads = replicas.iter().filter(|(_, it)| it.leader_term().is_some());
        leads.map(|(id, _)| *id).collect::<Vec<_>>()
    };
    let before = pass(&mut replicas, 60);
    let [leader] = before[..] else {
        panic!("{before:?} lead");
    };
    let change = change(leader);
    let replica = replicas.get_mut(&leader).expect("a member");
    replica.propose_members(&[change]).expect("leads");
    let after = pass(&mut replicas, ticks);
    assert_eq!(after.len(), 1);
    assert_ne!(after, before);
    let members = replicas[&leader].members();
    assert!(members.votes(after[0]) && !members.votes(leader));
}

#[test]
fn leader_that_becomes_a_learner_transfers_its_leadership() {
    // The transfer is immediate, and does not wait for an election timeout.
    assert_leader_is_replaced(MemberChange::Learner, 2);
}

#[test]
fn removed_leader_steps_down() {
    assert_leader_is_replaced(MemberChange::Remove, 60);
}

#[test]
fn staggered_timeouts_elect_a_successor_soon_after_the_election_timeout() {
    let ids = [1, 2, 3, 4, 5];
    let started = ids.map(|id| {
        let replica = Consensus::new(start(id, &ids)).expect("valid");
        (ReplicaId(id), replica)
    });
    let mut replicas = BTreeMap::from(started);
    let (mut applied, mut now) = (BTreeMap::new(), Instant(0));
    let mut ticks_to_lead = |replicas: &mut BTreeMap<ReplicaId, Consensus>| {
        for ticks in 1..=4 * ELECTION_TICKS {
            now = now.plus_millis(TICK_MILLIS);
            replicas.values_mut().for_each(|it| tick(it, &[], now));
            settle(replicas, &mut applied, now);
            let mut leads = replicas.iter().filter(|(_, it)| it.leader_term().is_some());
            if let Some((id, _)) = leads.next() {
                return (*id, ticks);
            }
        }
        panic!("no leader was elected");
    };
    let (mut leader, _) = ticks_to_lead(&mut replicas);
    for _ in 0..2 {
        // In some terms, a replica that was removed earlier has the first turn.
        replicas.remove(&leader).expect("led");
        let (next, ticks) = ticks_to_lead(&mut replicas);
        assert!(ticks <= ELECTION_TICKS + 5, "{ticks} ticks");
        leader = next;
    }
}

/// A message from the leader of term 4 to replica 2.
fn from_leader(kind: MessageType) -> raft::prelude::Message {
    let mut message = raft::prelude::Message {
        from: 1,
        to: 2,
        term: 4,
        ..raft::prelude::Message::default()
    };
    message.set_msg_type(kind);
    message
}

#[test]
fn replica_does_not_campaign_before_its_snapshot_is_persisted() {
    let mut replica = Consensus::new(start(2, &[1, 2, 3])).expect("valid");
    let of = SnapshotOf {
        index: Index(9),
        term: Term(4),
        members: replica.members().clone(),
    };
    let mut snapshot = from_leader(MessageType::MsgSnapshot);
    snapshot.set_snapshot(of.into_raft());
    let mut now = Instant(0);
    let taken = replica.step(Message::of(&snapshot), now);
    taken.expect("taken");
    let restored = replica.ready().expect("a snapshot");
    assert!(restored.restored);
    // The leader has failed, and the disk is slow.
    for _ in 0..4 * ELECTION_TICKS {
        now = now.plus_millis(TICK_MILLIS);
        replica.tick(now);
        assert!(replica.ready().is_none());
    }
    let takes_over = replica.step(Message::of(&from_leader(MessageType::MsgTimeoutNow)), now);
    assert!(takes_over.is_err());
    replica.campaign().expect("taken for later");
    assert!(replica.ready().is_none());
    // The replica requests votes as soon as the snapshot is persisted.
    replica.on_persisted(restored.number);
    replica.tick(now.plus_millis(TICK_MILLIS));
    let mut asked = Vec::new();
    while let Some(ready) = replica.ready() {
        replica.on_persisted(ready.number);
        asked.extend(ready.messages.iter().map(|message| message.to));
    }
    assert!(asked.contains(&ReplicaId(3)));
    assert_eq!(replica.last(), (Index(9), Term(4)));
}

#[test]
fn forced_recovery_elects_the_replica_once_its_log_is_persisted() {
    let mut left = Consensus::new(start(2, &[1, 2])).expect("valid");
    let mut append = from_leader(MessageType::MsgAppend);
    let entry = raft::prelude::Entry {
        term: 4,
        index: 1,
        ..raft::prelude::Entry::default()
    };
    append.set_entries(vec![entry].into());
    let taken = left.step(Message::of(&append), Instant(0));
    taken.expect("taken");
    let entries = left.ready().expect("an entry");
    left.step(
        Message::of(&from_leader(MessageType::MsgHeartbeat)),
        Instant(0),
    )
    .expect("taken");
    for _ in 0..ELECTION_TICKS {
        left.recover(Term(1 << 21), None);
        assert_eq!(left.leader(), Some((Term(4), ReplicaId(1))), "it is led");
        left.tick(Instant(0));
    }
    for _ in 0..2 {
        left.recover(Term(1 << 21), None);
        assert_eq!(left.leader_term(), None);
    }
    left.on_persisted(entries.number);
    // The recovery must finish without ticks, because a sole member gets none.
    while let Some(ready) = left.ready() {
        left.on_persisted(ready.number);
        for entry in &ready.committed {
            if entry.kind != EntryKind::Normal {
                left.change_members(entry).expect("taken");
            }
            left.applied(entry.index);
        }
    }
    assert!(left.leader_term().is_some());
    assert!(left.is_alone());
}

#[test]
fn a_leader_that_contradicts_committed_entries_is_a_conflict() {
    let conflict = Err(Error::Conflict(Conflict::LeaderLacksEntries {
        committed: Index(9),
    }));
    // The leader of term 4 was elected with a log that ends at `last`.
    for (last, expected) in [(5, &conflict), (8, &conflict), (9, &Ok(()))] {
        let mut start = start(2, &[1, 2, 3]);
        start.hard.term = Term(3);
        start.applied = (Index(9), Term(3));
        let mut follower = Consensus::new(start).expect("valid");
        let mut append = from_leader(MessageType::MsgAppend);
        (append.index, append.log_term) = (last, 3);
        let first = raft::prelude::Entry {
            term: 4,
            index: last + 1,
            ..raft::prelude::Entry::default()
        };
        append.set_entries(vec![first].into());
        assert_eq!(&follower.step(Message::of(&append), Instant(0)), expected);
    }
}
