//! Reads the typed keys of a link parameter, and finds the keys that nothing has read.

use std::ops::RangeInclusive;

use warren_protocol::ShortString;
use warren_protocol::table::{FieldTable, FieldValue};

use super::Uri;
use super::remarks::Remarks;

pub(super) const PREFETCH: u16 = 1000;
pub(super) const RECONNECT_SECONDS: u32 = 5;

/// The keys that have not been read yet. A key whose value is `null` counts as absent.
pub(super) struct Fields {
    unread: FieldTable,
    pub(super) remarks: Remarks,
}

impl Fields {
    pub(super) fn of(value: Option<&FieldValue>) -> Result<Self, String> {
        let table = value.and_then(FieldValue::as_table);
        let mut table = table.ok_or("the value must be an object")?.clone();
        table.0.retain(|(_, value)| *value != FieldValue::Void);
        Ok(Self {
            unread: table,
            remarks: Remarks::default(),
        })
    }

    pub(super) fn set_all(&mut self, values: &FieldTable) {
        for (key, value) in values.iter() {
            self.unread.set(key.clone(), value.clone());
        }
    }

    /// Moves the value of an older key to its current name.
    pub(super) fn rename(&mut self, old: &str, new: &'static str) {
        let value = self.unread.remove(old);
        if let Some(value) = value.filter(|_| self.unread.get(new).is_none()) {
            self.unread = std::mem::take(&mut self.unread).with(new, value);
        }
    }

    pub(super) fn note_ignored(&mut self, key: &str, reason: &str) {
        self.remarks
            .note(format!("'{key}' has no effect: {reason}"));
    }

    /// Reads and removes a key. `expected` completes the error text "KEY must be".
    pub(super) fn take<T>(
        &mut self,
        key: &str,
        expected: &str,
        convert: impl FnOnce(&FieldValue) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let convert = |value| convert(&value).ok_or_else(|| format!("'{key}' must be {expected}"));
        self.unread.remove(key).map(convert).transpose()
    }

    pub(super) fn text(&mut self, key: &str) -> Result<Option<ShortString>, String> {
        self.take(key, "a string of at most 255 bytes", |it| {
            it.as_long_str()?.try_into().ok()
        })
    }

    /// Like [`Self::text`], but the empty string counts as absent.
    pub(super) fn name(&mut self, key: &str) -> Result<Option<ShortString>, String> {
        Ok(self.text(key)?.filter(|it| !it.as_bytes().is_empty()))
    }

    pub(super) fn flag(&mut self, key: &str) -> Result<bool, String> {
        let flag = self.take(key, "true or false", FieldValue::as_bool)?;
        Ok(flag.unwrap_or(false))
    }

    /// RabbitMQ accepts any JSON number for most keys. A fraction is rounded up, and a value above
    /// the range is reduced to its end.
    pub(super) fn number<T: TryFrom<i64>>(
        &mut self,
        key: &str,
        range: RangeInclusive<i64>,
    ) -> Result<Option<T>, String> {
        self.clamped(key, *range.start(), range)
    }

    /// Reads a number and clamps it to `range`. A value below `least` is an error.
    pub(super) fn clamped<T: TryFrom<i64>>(
        &mut self,
        key: &str,
        least: i64,
        range: RangeInclusive<i64>,
    ) -> Result<Option<T>, String> {
        let expected = match least {
            i64::MIN => "a number".to_owned(),
            _ => format!("a number of at least {least}"),
        };
        let found = self.take(key, &expected, |value| {
            let whole = value.as_i64().or_else(|| Some(float(value)?.ceil() as i64));
            Some((value.clone(), whole.filter(|it| *it >= least)?))
        });
        let Some((value, whole)) = found? else {
            return Ok(None);
        };
        let used = whole.clamp(*range.start(), *range.end());
        if whole_number(&value) != Some(used) {
            self.remarks.note(format!("'{key}' is rounded to {used}"));
        }
        Ok(used.try_into().ok())
    }

    pub(super) fn choice(
        &mut self,
        key: &str,
        choices: &[&'static str],
    ) -> Result<Option<&'static str>, String> {
        self.take(key, &format!("one of {}", choices.join(", ")), |value| {
            let mut choices = choices.iter().copied();
            choices.find(|it| Some(*it) == value.as_str())
        })
    }

    pub(super) fn table(&mut self, key: &str) -> Result<FieldTable, String> {
        let table = self.take(key, "an object", |value| match value.as_array() {
            // RabbitMQ exports an empty object as an empty list.
            Some([]) => Some(FieldTable::new()),
            _ => value.as_table().cloned(),
        });
        Ok(table?.unwrap_or_default())
    }

    pub(super) fn uris(&mut self, key: &str, is_amqp10: bool) -> Result<Vec<Uri>, String> {
        let texts = self.take(key, "a URI or a list of URIs", |value| {
            let values = value
                .as_array()
                .unwrap_or_else(|| std::slice::from_ref(value));
            let texts = values.iter().map(|it| it.as_str().map(str::to_owned));
            texts.collect::<Option<Vec<_>>>()
        })?;
        let texts = texts.filter(|it| !it.is_empty());
        let texts = texts.ok_or_else(|| format!("'{key}' is required"))?;
        let parse = |text: &String| {
            let mut remarks = Remarks::default();
            let uri = Uri::parse_with(text, is_amqp10, &mut remarks);
            self.remarks.append(key, remarks);
            uri.map_err(|cause| format!("'{key}': {cause}"))
        };
        texts.iter().map(parse).collect()
    }

    /// Reads a prefetch count. The value 0, which is unlimited in RabbitMQ, selects the default.
    pub(super) fn prefetch(&mut self, key: &str) -> Result<u16, String> {
        let prefetch = self.clamped(key, i64::MIN, 0..=u16::MAX.into())?;
        Ok(prefetch.filter(|it| *it > 0).unwrap_or(PREFETCH))
    }

    pub(super) fn reconnect_seconds(&mut self) -> Result<u32, String> {
        let seconds = self.clamped("reconnect-delay", i64::MIN, 0..=u32::MAX.into())?;
        Ok(seconds.unwrap_or(RECONNECT_SECONDS))
    }

    pub(super) fn skip_ack_mode(&mut self) -> Result<(), String> {
        let mode = self.choice("ack-mode", &["on-confirm", "on-publish", "no-ack"])?;
        if mode.is_some_and(|it| it != "on-confirm") {
            self.note_ignored("ack-mode", "a link always waits for the confirm");
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<Remarks, String> {
        match self.unread.iter().next() {
            Some((key, _)) => Err(format!("'{key}' is not a supported key")),
            None => Ok(self.remarks),
        }
    }
}

fn float(value: &FieldValue) -> Option<f64> {
    match value {
        FieldValue::Double(number) => Some(*number).filter(|it| it.is_finite()),
        _ => None,
    }
}

/// An integer, also in a form such as `5.0` or `1e3`.
pub(super) fn whole_number(value: &FieldValue) -> Option<i64> {
    let whole = || float(value).filter(|it| it.fract() == 0.0);
    value.as_i64().or_else(|| Some(whole()? as i64))
}
