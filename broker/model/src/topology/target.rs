//! The resolved destination of a binding, and a multiset of such destinations.

use imbl::OrdMap;
use warren_cluster_core::ids::ShardId;

use super::Destination;
use crate::ids::QueueId;
use crate::names::Name;
use crate::packed::PairSet;
use crate::packed::codec::{Buffer, put_number, put_string, take_number, take_string};

/// The maximum number of targets in a plain list. Larger sets are packed.
const FEW_MAX: usize = 16;

/// The destination of a binding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Target<N = Name> {
    Queue(Destination),
    Exchange(N),
}

pub(super) type TargetRef<'a> = Target<&'a [u8]>;

/// The targets of some bindings. A target occurs once per binding.
#[derive(Clone)]
pub(super) enum Targets {
    /// Most routing keys have one binding, which needs no allocation.
    One(Target),
    Few(Vec<Target>),
    Many(Box<ManyTargets>),
}

#[derive(Clone, Default)]
pub(super) struct ManyTargets {
    queues: PairSet,
    /// The number of bindings of each exchange, and of each queue in addition to its first.
    others: OrdMap<Target, u64>,
}

impl Destination {
    #[inline]
    pub(super) fn pair(self) -> (u64, u64) {
        (self.shard.0.into(), self.queue.0)
    }

    #[inline]
    fn of_pair((shard, queue): (u64, u64)) -> Self {
        Self {
            shard: ShardId(shard as u32),
            queue: QueueId(queue),
        }
    }
}

impl Target {
    #[inline]
    pub(super) fn borrowed(&self) -> TargetRef<'_> {
        match self {
            Self::Queue(destination) => Target::Queue(*destination),
            Self::Exchange(name) => Target::Exchange(name),
        }
    }
}

impl<'a> TargetRef<'a> {
    pub(super) fn owned(self) -> Target {
        match self {
            Self::Queue(destination) => Target::Queue(destination),
            Self::Exchange(name) => Target::Exchange(Name::new(name)),
        }
    }

    /// Appends 0 and an exchange's name, or a queue's shard plus 1 and its id.
    pub(super) fn encode(self, out: &mut Buffer) {
        match self {
            Self::Queue(Destination { shard, queue }) => {
                put_number(out, u64::from(shard.0) + 1);
                put_number(out, queue.0);
            }
            Self::Exchange(name) => {
                put_number(out, 0);
                put_string(out, name);
            }
        }
    }

    #[inline]
    pub(super) fn decode(mut bytes: &'a [u8]) -> Self {
        match take_number(&mut bytes).checked_sub(1) {
            Some(shard) => Self::Queue(Destination::of_pair((shard, take_number(&mut bytes)))),
            None => Self::Exchange(take_string(&mut bytes)),
        }
    }
}

impl Default for Targets {
    fn default() -> Self {
        Self::Few(Vec::new())
    }
}

impl Targets {
    pub(super) fn new<'a>(targets: impl Iterator<Item = TargetRef<'a>>) -> Self {
        let (mut queues, mut rest) = (Vec::new(), Vec::new());
        for target in targets {
            match target {
                Target::Queue(to) => queues.push(to),
                Target::Exchange(_) => rest.push(target),
            }
        }
        let mut all = Self::default();
        if queues.len() > FEW_MAX {
            queues.sort_unstable();
            let mut many = Box::<ManyTargets>::default();
            many.queues.extend(queues.iter().map(|it| it.pair()));
            all = Self::Many(many);
            let repeated = queues.windows(2).filter(|it| it[0] == it[1]);
            queues = repeated.map(|it| it[0]).collect();
        }
        let rest = queues.into_iter().map(Target::Queue).chain(rest);
        rest.for_each(|it| all.insert(it.owned()));
        all
    }

    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Self::Few(targets) if targets.is_empty())
    }

    pub(super) fn insert(&mut self, target: Target) {
        match self {
            Self::One(first) => {
                *self = Self::Few(vec![first.clone()]);
                self.insert(target);
            }
            Self::Few(targets) if targets.is_empty() => *self = Self::One(target),
            Self::Few(targets) if targets.len() < FEW_MAX => {
                targets.reserve_exact(1);
                targets.insert(targets.partition_point(|it| *it < target), target);
            }
            Self::Few(targets) => {
                let mut many = Self::Many(Box::default());
                targets
                    .drain(..)
                    .chain([target])
                    .for_each(|it| many.insert(it));
                *self = many;
            }
            Self::Many(many) => {
                let is_other = match target {
                    Target::Queue(to) => many.queues.set(to.pair(), true),
                    Target::Exchange(_) => true,
                };
                if is_other {
                    *many.others.entry(target).or_insert(0) += 1;
                }
            }
        }
    }

    pub(super) fn remove(&mut self, target: &Target) {
        match self {
            Self::One(only) if only == target => *self = Self::default(),
            Self::One(_) => {}
            Self::Few(targets) => {
                if let Ok(at) = targets.binary_search(target) {
                    targets.remove(at);
                }
            }
            Self::Many(many) => {
                match (many.others.get(target).copied(), target) {
                    (Some(1), _) => _ = many.others.remove(target),
                    (Some(count), _) => _ = many.others.insert(target.clone(), count - 1),
                    (None, Target::Queue(to)) => _ = many.queues.set(to.pair(), false),
                    (None, Target::Exchange(_)) => {}
                }
                if many.queues.is_empty() && many.others.is_empty() {
                    *self = Self::default();
                }
            }
        }
    }

    /// Calls `show` with each target. A target may repeat.
    #[inline]
    pub(super) fn for_each(&self, mut show: impl FnMut(TargetRef<'_>)) {
        match self {
            Self::One(target) => show(target.borrowed()),
            Self::Few(targets) => targets.iter().for_each(|it| show(it.borrowed())),
            Self::Many(many) => {
                let queues = many.queues.iter().map(Destination::of_pair);
                queues.for_each(|it| show(Target::Queue(it)));
                if !many.others.is_empty() {
                    many.others.keys().for_each(|it| show(it.borrowed()));
                }
            }
        }
    }
}
