//! Writes compact, ASCII-only JSON directly into a buffer.

use std::io::Write as _;

use prost::{Message, Name};

/// A JSON scalar.
pub trait Value {
    /// Appends it.
    fn write(&self, out: &mut Vec<u8>);
}

/// A JSON object that is being written.
#[derive(Debug)]
pub struct Object<'a> {
    out: &'a mut Vec<u8>,
    is_empty: bool,
}

/// Appends an object whose members `fill` writes.
pub fn object(out: &mut Vec<u8>, fill: impl FnOnce(&mut Object<'_>)) {
    out.push(b'{');
    fill(&mut Object {
        out,
        is_empty: true,
    });
    out.push(b'}');
}

impl Object<'_> {
    /// Starts a member. The caller appends exactly one value to the returned buffer.
    pub fn key(&mut self, name: &str) -> &mut Vec<u8> {
        if !std::mem::take(&mut self.is_empty) {
            self.out.push(b',');
        }
        name.write(self.out);
        self.out.push(b':');
        self.out
    }

    /// Writes a scalar.
    pub fn field(&mut self, name: &str, value: impl Value) -> &mut Self {
        value.write(self.key(name));
        self
    }

    /// Writes a scalar if there is one.
    pub fn optional(&mut self, name: &str, value: Option<impl Value>) -> &mut Self {
        match value {
            Some(value) => self.field(name, value),
            None => self,
        }
    }

    /// Writes a protobuf message if there is one.
    pub fn message<M: Message + Name>(&mut self, name: &str, message: Option<&M>) -> &mut Self {
        if let Some(message) = message {
            super::encode_into(message, self.key(name));
        }
        self
    }

    /// Writes an object.
    pub fn object(&mut self, name: &str, fill: impl FnOnce(&mut Object<'_>)) -> &mut Self {
        object(self.key(name), fill);
        self
    }

    /// Writes an array. `write` appends one value for each item.
    pub fn array<T>(
        &mut self,
        name: &str,
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut Vec<u8>, T),
    ) -> &mut Self {
        let out = self.key(name);
        out.push(b'[');
        for (i, item) in items.into_iter().enumerate() {
            if i > 0 {
                out.push(b',');
            }
            write(out, item);
        }
        out.push(b']');
        self
    }

    /// Writes an array of scalars.
    pub fn values(&mut self, name: &str, items: impl IntoIterator<Item: Value>) -> &mut Self {
        self.array(name, items, |out, item| item.write(out))
    }

    /// Writes an array of protobuf messages.
    pub fn messages<M: Message + Name>(&mut self, name: &str, items: &[M]) -> &mut Self {
        self.array(name, items, |out, item| super::encode_into(item, out))
    }

    /// Writes an array of objects.
    pub fn objects<T>(
        &mut self,
        name: &str,
        items: impl IntoIterator<Item = T>,
        mut fill: impl FnMut(&mut Object<'_>, T),
    ) -> &mut Self {
        self.array(name, items, |out, item| object(out, |o| fill(o, item)))
    }
}

impl<T: Value + ?Sized> Value for &T {
    fn write(&self, out: &mut Vec<u8>) {
        (**self).write(out);
    }
}

macro_rules! plain_values {
    ($($kind:ty),*) => {
        $(impl Value for $kind {
            fn write(&self, out: &mut Vec<u8>) {
                // Writing to a vector cannot fail.
                let _ = serde_json::to_writer(out, self);
            }
        })*
    };
}

plain_values!(bool, i32, i64, u32, u64, usize);

/// Written with a decimal point or an exponent. As in Mesos, a value that JSON cannot represent is
/// written as a string.
impl Value for f64 {
    fn write(&self, out: &mut Vec<u8>) {
        if self.is_finite() {
            let _ = serde_json::to_writer(out, self);
        } else if self.is_nan() {
            "NaN".write(out);
        } else if *self < 0.0 {
            "-Infinity".write(out);
        } else {
            "Infinity".write(out);
        }
    }
}

impl Value for String {
    fn write(&self, out: &mut Vec<u8>) {
        self.as_str().write(out);
    }
}

impl Value for str {
    fn write(&self, out: &mut Vec<u8>) {
        let is_plain = |byte: u8| (b' '..=b'~').contains(&byte) & (byte != b'"') & (byte != b'\\');
        out.push(b'"');
        // Without an early exit, the compiler vectorizes the loop.
        if self.bytes().fold(true, |all, byte| all & is_plain(byte)) {
            out.extend_from_slice(self.as_bytes());
        } else {
            self.chars().for_each(|character| escape(character, out));
        }
        out.push(b'"');
    }
}

fn escape(character: char, out: &mut Vec<u8>) {
    match character {
        '"' => out.extend_from_slice(b"\\\""),
        '\\' => out.extend_from_slice(b"\\\\"),
        '\n' => out.extend_from_slice(b"\\n"),
        '\r' => out.extend_from_slice(b"\\r"),
        '\t' => out.extend_from_slice(b"\\t"),
        ' '..='~' => out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        other => {
            for unit in other.encode_utf16(&mut [0; 2]) {
                let _ = write!(out, "\\u{unit:04x}");
            }
        }
    }
}
