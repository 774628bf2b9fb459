//! Encodes AMQP 1.0 values, each in its shortest form.

use bytes::{BufMut, BytesMut};

use super::{List, Value};

/// Appends values to a buffer, and counts them for the enclosing list or map.
pub struct Writer<'o> {
    out: &'o mut BytesMut,
    count: u32,
    /// The nulls at the end of the output, which a composite type omits.
    trailing_nulls: u32,
}

impl<'o> Writer<'o> {
    #[inline]
    pub fn new(out: &'o mut BytesMut) -> Self {
        Self {
            out,
            count: 0,
            trailing_nulls: 0,
        }
    }

    /// Returns the values that `write` produces in a new buffer.
    pub fn collect(write: impl FnOnce(&mut Writer<'_>)) -> BytesMut {
        let mut out = BytesMut::new();
        write(&mut Writer::new(&mut out));
        out
    }

    /// Appends one value that is already encoded.
    #[inline]
    pub fn raw(&mut self, encoded: &[u8]) -> &mut Self {
        self.out.extend_from_slice(encoded);
        self.count += 1;
        self.trailing_nulls = 0;
        self
    }

    #[inline]
    fn fixed(&mut self, code: u8, data: &[u8]) -> &mut Self {
        self.out.extend_from_slice(&[code]);
        self.raw(data)
    }

    #[inline]
    pub fn null(&mut self) -> &mut Self {
        self.out.extend_from_slice(&[0x40]);
        self.count += 1;
        self.trailing_nulls += 1;
        self
    }

    #[inline]
    pub fn bool(&mut self, value: bool) -> &mut Self {
        self.raw(&[0x42 - u8::from(value)])
    }

    #[inline]
    pub fn ubyte(&mut self, value: u8) -> &mut Self {
        self.raw(&[0x50, value])
    }

    pub fn ushort(&mut self, value: u16) -> &mut Self {
        self.fixed(0x60, &value.to_be_bytes())
    }

    #[inline]
    pub fn uint(&mut self, value: u32) -> &mut Self {
        match u8::try_from(value) {
            Ok(0) => self.raw(&[0x43]),
            Ok(small) => self.raw(&[0x52, small]),
            Err(_) => self.fixed(0x70, &value.to_be_bytes()),
        }
    }

    #[inline]
    pub fn ulong(&mut self, value: u64) -> &mut Self {
        match u8::try_from(value) {
            Ok(0) => self.raw(&[0x44]),
            Ok(small) => self.raw(&[0x53, small]),
            Err(_) => self.fixed(0x80, &value.to_be_bytes()),
        }
    }

    pub fn int(&mut self, value: i32) -> &mut Self {
        match i8::try_from(value) {
            Ok(small) => self.fixed(0x54, &small.to_be_bytes()),
            Err(_) => self.fixed(0x71, &value.to_be_bytes()),
        }
    }

    pub fn long(&mut self, value: i64) -> &mut Self {
        match i8::try_from(value) {
            Ok(small) => self.fixed(0x55, &small.to_be_bytes()),
            Err(_) => self.fixed(0x81, &value.to_be_bytes()),
        }
    }

    pub fn timestamp(&mut self, unix_ms: i64) -> &mut Self {
        self.fixed(0x83, &unix_ms.to_be_bytes())
    }

    #[inline]
    fn size(&mut self, short_code: u8, len: usize) -> &mut Self {
        match u8::try_from(len) {
            Ok(small) => self.raw(&[short_code, small]),
            Err(_) => self.fixed(short_code | 0x10, &(len as u32).to_be_bytes()),
        }
    }

    #[inline]
    fn sized(&mut self, short_code: u8, data: &[u8]) -> &mut Self {
        self.size(short_code, data.len())
            .out
            .extend_from_slice(data);
        self
    }

    #[inline]
    pub fn binary(&mut self, data: &[u8]) -> &mut Self {
        self.sized(0xa0, data)
    }

    /// Starts a binary value whose `len` bytes the caller sends from another buffer.
    #[inline]
    pub fn binary_header(&mut self, len: usize) -> &mut Self {
        self.size(0xa0, len)
    }

    pub fn string(&mut self, text: impl AsRef<[u8]>) -> &mut Self {
        self.sized(0xa1, text.as_ref())
    }

    pub fn symbol(&mut self, text: impl AsRef<[u8]>) -> &mut Self {
        self.sized(0xa3, text.as_ref())
    }

    /// Writes a numeric descriptor for the next value.
    #[inline]
    pub fn described(&mut self, code: u64) -> &mut Self {
        self.out.extend_from_slice(&[0]);
        self.ulong(code).count -= 1;
        self
    }

    /// Writes a symbolic descriptor for the next value.
    pub fn described_by_name(&mut self, name: impl AsRef<[u8]>) -> &mut Self {
        self.out.extend_from_slice(&[0]);
        self.symbol(name).count -= 1;
        self
    }

    pub fn list(&mut self, items: impl FnOnce(&mut Writer<'_>)) -> &mut Self {
        self.compound(0xc0, items)
    }

    /// Writes a map. `entries` writes keys and values alternately.
    pub fn map(&mut self, entries: impl FnOnce(&mut Writer<'_>)) -> &mut Self {
        self.compound(0xc1, entries)
    }

    /// Writes a described list without its trailing nulls.
    #[inline]
    pub fn composite(&mut self, code: u64, fields: impl FnOnce(&mut Writer<'_>)) -> &mut Self {
        self.described(code).compound(0xc0, |list| {
            fields(list);
            list.count -= list.trailing_nulls;
            list.out
                .truncate(list.out.len() - list.trailing_nulls as usize);
        })
    }

    /// Writes an array. `elements` appends the data of each element without a type code, and
    /// returns their number.
    pub fn array(&mut self, code: u8, elements: impl FnOnce(&mut BytesMut) -> u32) -> &mut Self {
        self.compound(0xe0, |array| {
            array.out.put_u8(code);
            array.count = elements(array.out);
        })
    }

    pub fn symbol_array(&mut self, items: impl IntoIterator<Item: AsRef<[u8]>>) -> &mut Self {
        self.array(0xb3, |out| put_texts(out, items))
    }

    pub fn string_array(&mut self, items: impl IntoIterator<Item: AsRef<[u8]>>) -> &mut Self {
        self.array(0xb1, |out| put_texts(out, items))
    }

    /// Writes an array with one map per item.
    pub fn map_array<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut entries: impl FnMut(&mut Writer<'_>, T),
    ) -> &mut Self {
        self.array(0xd1, |out| {
            let mut maps = 0;
            for item in items {
                let start = out.len();
                out.put_u64(0);
                let mut map = Writer::new(out);
                entries(&mut map, item);
                let count = map.count;
                set_long_header(&mut out[start..], count);
                maps += 1;
            }
            maps
        })
    }

    #[inline]
    fn compound(&mut self, short_code: u8, items: impl FnOnce(&mut Writer<'_>)) -> &mut Self {
        let start = self.out.len();
        self.raw(&[short_code, 0, 0]);
        let mut inner = Writer::new(self.out);
        items(&mut inner);
        let count = inner.count;
        self.finish_compound(start, count);
        self
    }

    /// Fills in the size and count. Most values are small, so only the short form was reserved.
    fn finish_compound(&mut self, start: usize, count: u32) {
        let end = self.out.len();
        if count == 0 && self.out[start] == 0xc0 {
            self.out[start] = 0x45;
            self.out.truncate(start + 1);
        } else if let (Ok(size), Ok(count)) = (u8::try_from(end - start - 2), u8::try_from(count)) {
            self.out[start + 1] = size;
            self.out[start + 2] = count;
        } else {
            self.out.put_bytes(0, 6);
            self.out.copy_within(start + 3..end, start + 9);
            self.out[start] |= 0x10;
            set_long_header(&mut self.out[start + 1..], count);
        }
    }

    fn copy(&mut self, short_code: u8, list: List<'_>) -> &mut Self {
        self.compound(short_code, |copy| copy.raw(list.bytes).count = list.count)
    }

    /// Writes any value. The contents of a compound value are copied unchanged.
    pub fn value(&mut self, value: Value<'_>) -> &mut Self {
        match value {
            Value::Null => self.null(),
            Value::Bool(value) => self.bool(value),
            Value::Ubyte(n) => self.ubyte(n),
            Value::Ushort(n) => self.ushort(n),
            Value::Uint(n) => self.uint(n),
            Value::Ulong(n) => self.ulong(n),
            Value::Byte(n) => self.fixed(0x51, &n.to_be_bytes()),
            Value::Short(n) => self.fixed(0x61, &n.to_be_bytes()),
            Value::Int(n) => self.int(n),
            Value::Long(n) => self.long(n),
            Value::Float(n) => self.fixed(0x72, &n.to_be_bytes()),
            Value::Double(n) => self.fixed(0x82, &n.to_be_bytes()),
            Value::Decimal(data) => match data.len() {
                4 => self.fixed(0x74, data),
                8 => self.fixed(0x84, data),
                _ => self.fixed(0x94, data),
            },
            Value::Char(n) => self.fixed(0x73, &n.to_be_bytes()),
            Value::Timestamp(unix_ms) => self.timestamp(unix_ms),
            Value::Uuid(data) => self.fixed(0x98, &data),
            Value::Binary(data) => self.binary(data),
            Value::String(text) => self.string(text),
            Value::Symbol(text) => self.symbol(text),
            Value::List(list) => self.copy(0xc0, list),
            Value::Map(map) => self.copy(0xc1, map.0),
            Value::Array(array) => self.copy(0xe0, array.0),
            Value::Described(described) => {
                self.fixed(0, described.constructor)
                    .out
                    .extend_from_slice(described.data);
                self
            }
        }
    }
}

/// Fills in the four-byte size and count at the start of `data`.
fn set_long_header(data: &mut [u8], count: u32) {
    let size = data.len() as u32 - 4;
    data[..4].copy_from_slice(&size.to_be_bytes());
    data[4..8].copy_from_slice(&count.to_be_bytes());
}

fn put_texts(out: &mut BytesMut, items: impl IntoIterator<Item: AsRef<[u8]>>) -> u32 {
    let mut count = 0;
    for item in items {
        out.put_u32(item.as_ref().len() as u32);
        out.extend_from_slice(item.as_ref());
        count += 1;
    }
    count
}
