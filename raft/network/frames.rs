//! The frames on a connection between members: a length, a request ID and a message.
//!
//! A reader also sees the arrival of each part of a frame, which may take many seconds on a slow link.

use crate::{level, storage::codec};
use bytes::{BufMut, Bytes, BytesMut};
use futures::StreamExt;
use platform::net::Socket;
use std::io;
use tokio_util::codec::{Decoder, Encoder, Framed, LengthDelimitedCodec};

/// The request ID of a ping.
pub(super) const PING: u64 = 0;
/// The request ID of the frame with which a stopping member asks its peer to close the connection.
pub(super) const CLOSE_NOTICE: u64 = u64::MAX;
/// The request ID of the frame that says that parts of a request are arriving.
pub(super) const PROGRESS_NOTICE: u64 = u64::MAX - 1;

/// A connection as a stream of frames.
pub(super) type Frames = Framed<Socket, Codec>;

pub(super) enum Received {
    Frame(BytesMut),
    /// More bytes of an incomplete frame.
    Part,
}

pub(super) struct Codec {
    frames: LengthDelimitedCodec,
    /// The bytes that the last call left in the buffer.
    buffered: usize,
}

impl Decoder for Codec {
    type Item = Received;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Received>> {
        let has_grown = buffer.len() > self.buffered;
        let frame = self.frames.decode(buffer)?;
        self.buffered = buffer.len();
        Ok(frame.map(Received::Frame).or(has_grown.then_some(Received::Part)))
    }
}

impl Encoder<Bytes> for Codec {
    type Error = io::Error;

    fn encode(&mut self, frame: Bytes, buffer: &mut BytesMut) -> io::Result<()> {
        self.frames.encode(frame, buffer)
    }
}

pub(super) fn framed(stream: Socket) -> Frames {
    let frames = LengthDelimitedCodec::builder().max_frame_length(codec::LIMIT + 64).new_codec();
    Framed::new(stream, Codec { frames, buffered: 0 })
}

/// Waits for a whole frame.
pub(super) async fn next_frame(frames: &mut Frames) -> io::Result<BytesMut> {
    loop {
        if let Received::Frame(frame) = frames.next().await.ok_or(io::ErrorKind::UnexpectedEof)?? {
            return Ok(frame);
        }
    }
}

/// Prefixes a message with its request ID.
pub(super) fn frame(id: u64, message: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(8 + message.len());
    bytes.put_u64(id);
    bytes.put_slice(message);
    bytes.freeze()
}

/// Splits a frame into request ID and message.
pub(super) fn parse<T: serde::de::DeserializeOwned>(frame: &[u8]) -> io::Result<(u64, T)> {
    let (id, message) = frame
        .split_first_chunk::<8>()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a frame has no request ID"))?;
    Ok((u64::from_be_bytes(*id), codec::decode(message)?))
}

/// The first frame in each direction carries the sender's highest supported cluster level in place of a
/// request ID. A 0 there means the first level.
pub(super) fn first_frame(supported: u32, message: &impl serde::Serialize) -> Bytes {
    frame(supported.into(), &codec::encode(message))
}

/// The level and the message of a first frame.
pub(super) fn parse_first<T: serde::de::DeserializeOwned>(frame: &[u8]) -> io::Result<(u32, T)> {
    let (supported, message) = parse(frame)?;
    Ok((u32::try_from(supported).map_err(io::Error::other)?.max(level::FIRST), message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::messages::{Reply, Request};

    const CONVERSATION: &str = include_str!("../tests/integration/backup/format-2/conversation.txt");

    /// Decodes and re-encodes frames recorded between store members built from git commit 3c951b7. `>` marks
    /// a request and `<` a reply.
    #[test]
    fn frames_of_the_first_release_round_trip() {
        fn again<T: serde::Serialize + serde::de::DeserializeOwned>(bytes: &[u8]) -> Bytes {
            let (id, message) = parse::<T>(bytes).unwrap();
            frame(id, &codec::encode(&message))
        }
        for (direction, hex) in CONVERSATION.lines().map(|line| line.split_once(' ').unwrap()) {
            let bytes = codec::from_hex(hex);
            let sent = if direction == ">" { again::<Request>(&bytes) } else { again::<Reply>(&bytes) };
            assert_eq!(sent, bytes, "{direction} {hex}");
        }
        assert!(CONVERSATION.lines().count() > 50);
    }

    #[test]
    fn fuzz_peer_frames() {
        fn read<T: serde::Serialize + serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<T> {
            let _ = parse_first::<T>(bytes);
            let message = parse::<T>(bytes).ok()?.1;
            let encoded = codec::encode(&message);
            assert_eq!(codec::encode(&codec::decode::<T>(&encoded).unwrap()), encoded);
            Some(message)
        }
        support::fuzz::bytes(CONVERSATION.lines().map(|line| codec::from_hex(&line[2..])), |input| {
            read::<Reply>(input);
            if let Some(Request::Propose(commands)) = read(input) {
                let _ = commands.open();
            }
        });
    }
}
