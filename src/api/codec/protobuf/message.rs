//! A message under construction.

/// The bytes of a message, with fields in the order in which they are added.
#[derive(Debug, Default)]
pub(crate) struct Message(pub(crate) Vec<u8>);

impl Message {
    pub(crate) fn varint(&mut self, mut n: u64) {
        while n >= 0x80 {
            self.0.push((n & 0x7f) as u8 | 0x80);
            n >>= 7;
        }
        self.0.push(n as u8);
    }

    /// Appends an integer or boolean field.
    pub(crate) fn number(&mut self, tag: u32, n: u64) {
        self.varint(u64::from(tag) << 3);
        self.varint(n);
    }

    pub(crate) fn float(&mut self, tag: u32, n: f64) {
        self.varint(u64::from(tag) << 3 | 1);
        self.0.extend_from_slice(&n.to_le_bytes());
    }

    /// Appends a string or bytes field.
    pub(crate) fn bytes(&mut self, tag: u32, bytes: &[u8]) {
        self.varint(u64::from(tag) << 3 | 2);
        self.varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    pub(crate) fn message(&mut self, tag: u32, message: &Self) {
        self.bytes(tag, &message.0);
    }
}
