//! The options `sort` and `sort_reverse`. For a page, only its own rows are put in order.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use serde_json::Value;

use super::Row;
use crate::http::call::Call;
use crate::http::columns::Columns;

/// What a row is sorted by. Numbers go ahead of text; what is missing counts as 0, as in RabbitMQ.
#[derive(Clone, PartialEq, Debug)]
pub(in crate::http) enum Key<'a> {
    Number(f64),
    Text(Cow<'a, [u8]>),
}

impl Key<'_> {
    fn compare(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Number(a), Self::Number(b)) => a.total_cmp(b),
            (Self::Text(a), Self::Text(b)) => a.cmp(b),
            (Self::Number(_), Self::Text(_)) => Ordering::Less,
            (Self::Text(_), Self::Number(_)) => Ordering::Greater,
        }
    }
}

impl From<u64> for Key<'_> {
    fn from(number: u64) -> Self {
        Self::Number(number as f64)
    }
}

impl<'a> From<&'a str> for Key<'a> {
    fn from(text: &'a str) -> Self {
        Self::Text(text.as_bytes().into())
    }
}

impl From<&Value> for Key<'_> {
    fn from(value: &Value) -> Self {
        match value {
            // Lists and objects have no order, and their texts no bound.
            Value::Null | Value::Array(_) | Value::Object(_) => Self::Number(0.0),
            Value::Bool(value) => u64::from(*value).into(),
            Value::Number(number) => Self::Number(number.as_f64().unwrap_or_default()),
            Value::String(text) => Self::Text(text.clone().into_bytes().into()),
        }
    }
}

/// How a query wants its rows.
pub(super) struct Order {
    field: Option<String>,
    is_reversed: bool,
}

/// A row while it is sorted: side by side, these spare most visits to the rows themselves.
struct Entry<'a> {
    key: Key<'a>,
    vhost: &'a str,
    name: &'a [u8],
    index: usize,
}

impl Order {
    pub(super) fn of(call: &Call) -> Self {
        Self {
            field: call.option("sort").map(str::to_owned),
            is_reversed: call.flag("sort_reverse"),
        }
    }

    /// The rows that have these places when all are in order.
    pub(super) fn select<R: Row>(
        &self,
        rows: Vec<R>,
        places: Range<usize>,
    ) -> serde_json::Result<Vec<R>> {
        let mut entries = self.entries(&rows)?;
        let compare = |a: &Entry<'_>, b: &Entry<'_>| {
            let (a, b) = if self.is_reversed { (b, a) } else { (a, b) };
            let rest = || (a.vhost, a.name, a.index).cmp(&(b.vhost, b.name, b.index));
            a.key.compare(&b.key).then_with(rest)
        };
        if places.end < entries.len() {
            entries.select_nth_unstable_by(places.end, compare);
            entries.truncate(places.end);
        }
        if places.start > 0 {
            entries.select_nth_unstable_by(places.start - 1, compare);
        }
        let wanted = &mut entries[places];
        wanted.sort_unstable_by(compare);
        let indexes: Vec<usize> = wanted.iter().map(|entry| entry.index).collect();
        drop(entries);
        let mut rows: Vec<Option<R>> = rows.into_iter().map(Some).collect();
        let selected = indexes.into_iter().filter_map(|index| rows[index].take());
        Ok(selected.collect())
    }

    fn entries<'a, R: Row>(&self, rows: &'a [R]) -> serde_json::Result<Vec<Entry<'a>>> {
        let field = self.field.as_deref().unwrap_or_default();
        let (column, mut scratch) = (Columns::parse(field), Vec::new());
        let mut entries = Vec::with_capacity(rows.len());
        for (index, row) in rows.iter().enumerate() {
            let (vhost, name) = (row.vhost(), row.name());
            let key = match field {
                "" | "vhost" => Some(Key::Number(0.0)),
                "name" => Some(Key::Text(name.into())),
                field => row.key(field),
            };
            let key = match key {
                Some(key) => key,
                None => {
                    let picked = column.pick(row, &mut scratch)?;
                    Key::from(field.split('.').fold(&picked, |value, part| &value[part]))
                }
            };
            entries.push(Entry {
                key,
                vhost,
                name,
                index,
            });
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_page_is_its_part_of_the_whole_order() {
        let row = |n: usize| json!({ "name": format!("q{:02}", n * 7 % 30), "a": { "b": n % 4 } });
        let rows: Vec<Value> = (0..30).map(row).collect();
        for is_reversed in [false, true] {
            let field = Some("a.b".to_owned());
            let order = Order { field, is_reversed };
            let mut whole = rows.clone();
            whole.sort_by_key(|it| (it["a"]["b"].as_u64(), it.name().to_vec()));
            if is_reversed {
                whole.reverse();
            }
            for places in [0..0, 0..30, 0..7, 7..14, 28..30] {
                let page = order.select(rows.clone(), places.clone());
                assert_eq!(page.expect("is JSON"), whole[places]);
            }
        }
    }
}
