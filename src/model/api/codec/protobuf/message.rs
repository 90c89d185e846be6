//! A message under construction.

/// The first bytes of an object.
pub(super) const MAGIC: &[u8] = b"k8s\0";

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
        self.header(tag, bytes.len());
        self.0.extend_from_slice(bytes);
    }

    /// Appends the start of a field of `length` bytes.
    pub(crate) fn header(&mut self, tag: u32, length: usize) {
        self.varint(u64::from(tag) << 3 | 2);
        self.varint(length as u64);
    }

    /// The size of a field of `length` bytes, with its header.
    pub(crate) fn field_length(tag: u32, length: usize) -> usize {
        varint_length(u64::from(tag) << 3) + varint_length(length as u64) + length
    }

    /// Appends a message field whose fields `write` appends.
    pub(crate) fn nested<T>(&mut self, tag: u32, write: impl FnOnce(&mut Self) -> T) -> T {
        let start = self.open(tag);
        let result = write(self);
        self.close(start);
        result
    }

    /// Starts a message field whose length is not known yet. Returns the offset for [`Message::close`].
    pub(crate) fn open(&mut self, tag: u32) -> usize {
        self.header(tag, 0);
        self.0.len()
    }

    /// Fills in the length of the message at `start`. The message moves if its length needs several bytes.
    pub(crate) fn close(&mut self, start: usize) {
        let end = self.0.len();
        let mut length = end - start;
        let more = varint_length(length as u64) - 1;
        if more > 0 {
            self.0.resize(end + more, 0);
            self.0.copy_within(start..end, start + more);
        }
        for byte in &mut self.0[start - 1..start + more] {
            *byte = (length & 0x7f) as u8 | if length >= 0x80 { 0x80 } else { 0 };
            length >>= 7;
        }
    }

    pub(crate) fn message(&mut self, tag: u32, message: &Self) {
        self.bytes(tag, &message.0);
    }
}

fn varint_length(n: u64) -> usize {
    (n | 1).ilog2() as usize / 7 + 1
}
