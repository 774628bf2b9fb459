//! Compares the packed collections with those of the standard library.

use std::collections::{BTreeMap, BTreeSet};

use super::codec::{self, Buffer};
use super::*;
use crate::splitmix::mix;

const PAGE_BYTES: usize = 64;
type Map = PackedMap<PAGE_BYTES>;

/// A string and a number. Some strings are longer than a page.
fn key(random: u64) -> Vec<u8> {
    let width = [1, 1, 9, 130, 600][random as usize % 5];
    let mut key = Buffer::new();
    codec::put_string(
        &mut key,
        format!("{:0width$b}", random >> 8 & 15).as_bytes(),
    );
    codec::put_number(
        &mut key,
        (random >> 16 & 7) << (random >> 24 & 1) << (random >> 32 & 8),
    );
    key.to_vec()
}

fn records(map: &Map, prefix: &[u8]) -> Vec<Vec<u8>> {
    let (mut cursor, mut record) = (map.with_prefix(prefix), Buffer::from_slice(prefix));
    std::iter::from_fn(|| Some([prefix, cursor.advance(&mut record)?].concat())).collect()
}

fn assert_same(map: &Map, model: &BTreeMap<Vec<u8>, u64>, prefix: &[u8]) {
    let expected = model.iter().filter(|it| it.0.starts_with(prefix));
    let expected = expected.map(|(key, count)| {
        let mut record = Buffer::from_slice(key);
        codec::put_count(&mut record, *count);
        record.to_vec()
    });
    assert_eq!(records(map, prefix), Vec::from_iter(expected));
}

#[test]
fn numbers_of_any_size_keep_their_value_and_order() {
    let powers = (9..64).flat_map(|it| [(1 << it) - 1, 1 << it]);
    let mut previous = Buffer::new();
    for number in (0..300).chain(powers).chain([u64::MAX]) {
        let mut encoded = Buffer::new();
        codec::put_number(&mut encoded, number);
        assert_eq!(codec::take_number(&mut &encoded[..]), number);
        assert!(previous < encoded);
        previous = encoded;
    }
}

#[test]
fn multiset_matches_a_btree_map_and_its_clones_do_not_change() {
    let (mut map, mut model) = (Map::default(), BTreeMap::<Vec<u8>, u64>::new());
    let mut clones = Vec::new();
    for step in 0..20_000 {
        let (key, random) = (key(mix(1, step)), mix(2, step) as usize);
        assert_eq!(map.get(&key).map(codec::count), model.get(&key).copied());
        let mut count = model.remove(&key).unwrap_or(0);
        if step % 10_000 < 3000 && random % 8 > 0 {
            map.increment(&key);
            count += 1;
        } else {
            assert_eq!(map.decrement(&key), count > 0);
            count = count.saturating_sub(1);
        }
        model.extend((count > 0).then(|| (key.clone(), count)));
        if step % 20 == 0 {
            assert_same(&map, &model, &key[..key.len().saturating_sub(random % 7)]);
        }
        if step % 500 == 0 {
            clones.push((map.clone(), model.clone()));
        }
        if step == 12_000 {
            let keys = model.iter().rev().flat_map(|it| vec![it.0; *it.1 as usize]);
            map = Map::counting(keys, |key, out| out.extend_from_slice(key));
        }
    }
    for (map, model) in &clones {
        assert_same(map, model, &[]);
        assert!(map.pages.iter().all(|it| it.weight() <= PAGE_BYTES));
    }
}

#[test]
fn deletions_in_any_order_free_their_pages() {
    for stride in [1, 3999, 777] {
        let keys = || (0..4000_u32).map(|it| it * stride % 4000);
        let mut map = Map::default();
        keys().for_each(|it| map.increment(&it.to_be_bytes()));
        let full = map.pages.len();
        for key in keys().filter(|it| it % 20 > 0) {
            assert!(map.decrement(&key.to_be_bytes()));
        }
        assert!(map.pages.len() < full / 8, "{} of {full}", map.pages.len());
        keys().for_each(|it| _ = map.decrement(&it.to_be_bytes()));
        assert!(map.is_empty());
    }
}

#[test]
fn pair_set_matches_a_btree_set() {
    let pair = |it: u64| {
        (
            (it % 20) << (it >> 8 & 32),
            (it >> 16 & 31) << (it >> 32 & 48),
        )
    };
    let mut model = BTreeSet::from_iter((0..2000).map(|it| pair(mix(3, it))));
    let mut set = PairSet::default();
    set.extend(model.iter().rev().copied());
    for step in 0..12_000 {
        let (pair, is_present) = (pair(mix(4, step)), step < 3000);
        assert_eq!(set.set(pair, is_present), model.remove(&pair));
        model.extend(is_present.then_some(pair));
        assert_eq!(set.contains(pair), is_present);
        let members = |first| {
            model
                .range((pair.0, first)..=(pair.0, u64::MAX))
                .map(|it| it.1)
        };
        assert_eq!(set.last_member(pair.0), members(0).next_back());
        if step % 100 == 0 {
            assert!(set.members(pair.0, pair.1).eq(members(pair.1)));
            assert!(set.iter().eq(model.iter().copied()));
        }
    }
}
