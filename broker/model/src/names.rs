//! A byte string that is cheap to clone, for queue names, exchange names and routing keys.
//!
//! AMQP short strings are arbitrary bytes. Names are checked for UTF-8 when they are declared.

use std::borrow::{Borrow, Cow};
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

/// The longest name that needs no allocation. It makes a [`Name`] three words long.
const INLINE_BYTES: usize = 22;

/// A name or a routing key. Short names are inline, and clones of longer ones share the bytes.
#[derive(Clone)]
pub struct Name(Storage);

#[derive(Clone)]
enum Storage {
    Inline {
        len: u8,
        bytes: [u8; INLINE_BYTES],
    },
    /// The name is the buffer without this many bytes at each end, which belong to other names.
    Shared {
        before: u16,
        after: u16,
        buffer: Arc<[u8]>,
    },
}

impl Name {
    #[must_use]
    pub fn new(name: &[u8]) -> Self {
        let mut bytes = [0; INLINE_BYTES];
        let Some(start) = bytes.get_mut(..name.len()) else {
            return Self(Storage::Shared {
                before: 0,
                after: 0,
                buffer: name.into(),
            });
        };
        start.copy_from_slice(name);
        let len = name.len() as u8;
        Self(Storage::Inline { len, bytes })
    }

    /// Moves the long names of these objects into one allocation, if they fit into 64 KiB.
    pub(crate) fn pack<T>(objects: &mut [T], name_of: impl Fn(&mut T) -> &mut Self) {
        let is_long = |it: &&mut Self| matches!(it.0, Storage::Shared { .. });
        let long = objects.iter_mut().map(&name_of).filter(is_long);
        let total: usize = long.map(|it| it.len()).sum();
        let Ok(mut after @ 1..) = u16::try_from(total) else {
            return;
        };
        let mut joined = Vec::with_capacity(total);
        for name in objects.iter_mut().map(&name_of).filter(is_long) {
            joined.extend_from_slice(name);
        }
        let joined = Arc::<[u8]>::from(joined);
        for name in objects.iter_mut().map(&name_of).filter(is_long) {
            let before = total as u16 - after;
            after -= name.len() as u16;
            let buffer = Arc::clone(&joined);
            name.0 = Storage::Shared {
                before,
                after,
                buffer,
            };
        }
    }

    #[inline]
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Storage::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Storage::Shared {
                before,
                after,
                buffer,
            } => &buffer[usize::from(*before)..buffer.len() - usize::from(*after)],
        }
    }

    /// The name as text, with invalid UTF-8 replaced.
    #[must_use]
    pub fn to_text(&self) -> String {
        String::from_utf8_lossy(self).into_owned()
    }
}

/// Removes carriage returns and line feeds from a client's name, as RabbitMQ does.
#[must_use]
pub fn strip_line_breaks(name: &[u8]) -> Cow<'_, [u8]> {
    let is_kept = |byte: &u8| !matches!(byte, b'\r' | b'\n');
    match name.iter().all(is_kept) {
        true => Cow::Borrowed(name),
        false => name.iter().copied().filter(is_kept).collect(),
    }
}

impl PartialEq for Name {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Name {}

impl PartialOrd for Name {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Name {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl Hash for Name {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl Default for Name {
    fn default() -> Self {
        Self::new(b"")
    }
}

impl From<&[u8]> for Name {
    fn from(bytes: &[u8]) -> Self {
        Self::new(bytes)
    }
}

impl From<&str> for Name {
    fn from(text: &str) -> Self {
        Self::new(text.as_bytes())
    }
}

impl Deref for Name {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl Borrow<[u8]> for Name {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl AsRef<[u8]> for Name {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.escape_ascii())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(self))
    }
}
