//! The messages of a move, in Protocol Buffers because file names and data are bytes. Kubelets of different releases
//! exchange them, so a tag never changes its meaning.
//!
//! A round's stream is a `Head`, any number of `Entry` and `Data`, and an `End` or a `Failure`. Each follows its length.

use std::io::{self, BufWriter, Read, Write};

use prost::{Message, Oneof};

use crate::{Error, error::Result};

/// The most data in one frame.
pub(super) const CHUNK_BYTES: usize = 128 << 10;
/// The largest frames are directories with the names of their entries.
const MAX_FRAME_BYTES: u32 = 256 << 20;

/// The target's request for a round.
#[derive(Message)]
pub(super) struct Request {
    #[prost(string, tag = "1")]
    pub(super) round: String,
    #[prost(bool, tag = "2")]
    pub(super) is_image: bool,
    /// The name of the snapshot that an image has.
    #[prost(string, optional, tag = "3")]
    pub(super) base: Option<String>,
    /// The stamps of the files that a directory has.
    #[prost(bytes = "vec", repeated, tag = "4")]
    pub(super) stamps: Vec<Vec<u8>>,
}

#[derive(Message)]
pub(super) struct Head {
    #[prost(string, tag = "1")]
    pub(super) round: String,
    #[prost(bool, tag = "2")]
    pub(super) is_last: bool,
    /// The snapshot to which the changes of an image apply; `None` if everything is sent.
    #[prost(string, optional, tag = "3")]
    pub(super) base: Option<String>,
    /// The name of the snapshot that is sent.
    #[prost(string, tag = "4")]
    pub(super) snapshot: String,
}

/// A file of any type in a directory. Entries come in the order of their paths.
#[derive(Message)]
pub(super) struct Entry {
    /// The path in the volume, which is empty for its root.
    #[prost(bytes = "vec", tag = "1")]
    pub(super) path: Vec<u8>,
    /// A value that changes whenever the file does; `None` if that is not certain.
    #[prost(bytes = "vec", optional, tag = "2")]
    pub(super) stamp: Option<Vec<u8>>,
    #[prost(uint64, tag = "3")]
    pub(super) size: u64,
    /// `None` for a hard link, and for a file whose stamp the target has.
    #[prost(message, optional, tag = "4")]
    pub(super) attributes: Option<Attributes>,
    /// The path of an earlier entry that is the same file.
    #[prost(bytes = "vec", optional, tag = "5")]
    pub(super) hard_link: Option<Vec<u8>>,
    #[prost(bytes = "vec", tag = "6")]
    pub(super) symlink: Vec<u8>,
    /// The sorted names in a directory.
    #[prost(bytes = "vec", repeated, tag = "7")]
    pub(super) names: Vec<Vec<u8>>,
}

#[derive(Message, PartialEq)]
pub(super) struct Attributes {
    /// The type and the permissions.
    #[prost(uint32, tag = "1")]
    pub(super) mode: u32,
    #[prost(uint32, tag = "2")]
    pub(super) uid: u32,
    #[prost(uint32, tag = "3")]
    pub(super) gid: u32,
    #[prost(int64, tag = "4")]
    pub(super) modified_seconds: i64,
    #[prost(int64, tag = "5")]
    pub(super) modified_nanos: i64,
    #[prost(uint64, tag = "6")]
    pub(super) device: u64,
    #[prost(message, repeated, tag = "7")]
    pub(super) extended: Vec<Pair>,
}

#[derive(Message, PartialEq)]
pub(super) struct Pair {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) value: Vec<u8>,
}

/// A part of the output of `btrfs send`, or of the regular file in the last entry. An empty part ends that file.
#[derive(Message)]
pub(super) struct Data {
    #[prost(uint64, tag = "1")]
    pub(super) offset: u64,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) bytes: Vec<u8>,
    /// The flags of some files. They follow all content, in parts without bytes.
    #[prost(message, repeated, tag = "3")]
    pub(super) flags: Vec<Flagged>,
}

/// A file with flags of chattr(1).
#[derive(Message)]
pub(super) struct Flagged {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) path: Vec<u8>,
    #[prost(uint32, tag = "2")]
    pub(super) flags: u32,
}

#[derive(Oneof)]
pub(super) enum Frame {
    #[prost(message, tag = "1")]
    Head(Head),
    #[prost(message, tag = "2")]
    Entry(Entry),
    #[prost(message, tag = "3")]
    Data(Data),
    /// The round is complete. For an image, this has the snapshot's fingerprint.
    #[prost(bytes, tag = "4")]
    End(Vec<u8>),
    /// The reason why the source has ended the round.
    #[prost(string, tag = "5")]
    Failure(String),
}

#[derive(Message)]
struct Envelope {
    #[prost(oneof = "Frame", tags = "1, 2, 3, 4, 5")]
    frame: Option<Frame>,
}

/// Fails when a round has been cancelled.
pub(super) type Check<'a> = &'a (dyn Fn() -> Result<()> + Sync);

pub(super) struct Writer<'a> {
    output: BufWriter<&'a mut (dyn Write + Send)>,
    check: Check<'a>,
    /// Whether the connection has failed.
    pub(super) is_cut: bool,
}

impl<'a> Writer<'a> {
    pub(super) fn new(output: &'a mut (dyn Write + Send), check: Check<'a>) -> Self {
        Self { output: BufWriter::new(output), check, is_cut: false }
    }

    pub(super) fn write(&mut self, frame: Frame) -> Result<()> {
        let is_urgent = !matches!(frame, Frame::Entry(_) | Frame::Data(_));
        self.send(frame, is_urgent)
    }

    /// As [`Self::write`], without waiting for further frames.
    pub(super) fn write_now(&mut self, frame: Frame) -> Result<()> {
        self.send(frame, true)
    }

    fn send(&mut self, frame: Frame, is_urgent: bool) -> Result<()> {
        if !matches!(frame, Frame::Failure(_)) {
            (self.check)()?;
        }
        let written = self.encode(frame, is_urgent);
        self.is_cut |= written.is_err();
        written.map_err(|error| Error::Volume(format!("the changes could not be sent: {error}")))
    }

    fn encode(&mut self, frame: Frame, is_urgent: bool) -> io::Result<()> {
        let bytes = Envelope { frame: Some(frame) }.encode_to_vec();
        self.output.write_all(&u32::try_from(bytes.len()).map_err(io::Error::other)?.to_be_bytes())?;
        self.output.write_all(&bytes)?;
        if is_urgent { self.output.flush() } else { Ok(()) }
    }
}

pub(super) struct Reader<'a> {
    input: &'a mut (dyn Read + Send),
    pub(super) check: Check<'a>,
    /// Whether the round has failed for a reason outside the target.
    pub(super) is_cut: bool,
    /// Whether the source has stated that reason.
    pub(super) has_source_failed: bool,
}

impl<'a> Reader<'a> {
    pub(super) fn new(input: &'a mut (dyn Read + Send), check: Check<'a>) -> Self {
        Self { input, check, is_cut: false, has_source_failed: false }
    }

    pub(super) fn read(&mut self) -> Result<Frame> {
        let frame = (self.check)().and_then(|()| decode(self.input));
        self.has_source_failed |= matches!(frame, Ok(Frame::Failure(_)));
        let frame = frame.and_then(unless_failure);
        self.is_cut |= frame.is_err();
        frame
    }
}

/// The next frame. A `Failure` becomes an error.
pub(super) fn read(input: &mut dyn Read) -> Result<Frame> {
    decode(input).and_then(unless_failure)
}

fn unless_failure(frame: Frame) -> Result<Frame> {
    match frame {
        Frame::Failure(why) => Err(Error::Volume(format!("the source has ended the copy: {why}"))),
        frame => Ok(frame),
    }
}

fn decode(input: &mut dyn Read) -> Result<Frame> {
    let cut = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => Error::Volume("the changes have not arrived completely".into()),
        _ => Error::Volume(format!("the changes have not arrived completely: {error}")),
    };
    let mut length = [0; 4];
    input.read_exact(&mut length).map_err(cut)?;
    let length = u32::from_be_bytes(length);
    if length > MAX_FRAME_BYTES {
        return Err(invalid("a frame is too large"));
    }
    let mut bytes = vec![0; length as usize];
    input.read_exact(&mut bytes).map_err(cut)?;
    Envelope::decode(bytes.as_slice())
        .map_err(invalid)?
        .frame
        .ok_or_else(|| invalid("a frame has an unknown type"))
}

pub(super) fn invalid(why: impl std::fmt::Display) -> Error {
    Error::Volume(format!("the other node's message is invalid: {why}"))
}

pub(super) fn out_of_order() -> Error {
    invalid("a frame is out of order")
}
