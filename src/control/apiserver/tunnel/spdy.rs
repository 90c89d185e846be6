//! A minimal SPDY/3.1 client for a kubelet's exec and attach: the frames that open streams, carry data and
//! close them.
//!
//! No maintained crate has a compatible licence. Flow control and priorities are omitted, as in the streaming
//! server of Kubernetes' container runtimes. Response headers are never read, so nothing is decompressed.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::{Compress, Compression, FlushCompress};
use tokio_util::codec::Decoder;

/// The first 16 bits of a control frame: the control bit and version 3.
const CONTROL: u16 = 0x8003;
const SYN_STREAM: u16 = 1;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GOAWAY: u16 = 7;
/// The flag of the last frame of a stream.
const FIN: u8 = 1;
/// Size of a frame header in bytes.
const HEADER_BYTES: usize = 8;
/// Maximum size of a received frame in bytes. The servers in use write at most 32 KiB.
const MAX_FRAME: usize = 1 << 20;

/// Opens streams. The headers of all streams share one zlib stream.
pub(super) struct Opener {
    zlib: Compress,
    next: u32,
}

impl Opener {
    pub(super) fn new() -> Self {
        // SPDY's preset dictionary would only save bytes, and the zlib header tells the peer that it is not
        // used.
        Self { zlib: Compress::new(Compression::fast(), true), next: 1 }
    }

    /// The frame that opens the next stream, and the stream's ID.
    pub(super) fn open(&mut self, headers: &[(&str, &str)]) -> io::Result<(u32, Bytes)> {
        let mut plain = BytesMut::new();
        plain.put_u32(length(headers.len()));
        for text in headers.iter().flat_map(|(name, value)| [name, value]) {
            plain.put_u32(length(text.len()));
            plain.put_slice(text.as_bytes());
        }
        let mut packed = Vec::with_capacity(plain.len() + 64);
        self.zlib.compress_vec(&plain, &mut packed, FlushCompress::Sync).map_err(io::Error::other)?;
        let id = self.next;
        self.next += 2;
        let mut frame = control(SYN_STREAM, packed.len() + 10);
        frame.put_u32(id);
        frame.put_u32(0); // No associated stream.
        frame.put_u16(0); // Highest priority, no credential slot.
        frame.put_slice(&packed);
        Ok((id, frame.freeze()))
    }
}

/// A data frame. `last` half-closes the stream.
pub(super) fn data(stream: u32, last: bool, bytes: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(HEADER_BYTES + bytes.len());
    frame.put_u32(stream);
    frame.put_u32(u32::from(last) << 24 | length(bytes.len()));
    frame.put_slice(bytes);
    frame.freeze()
}

/// The reply to a ping, which echoes its ID.
pub(super) fn pong(id: u32) -> Bytes {
    let mut frame = control(PING, 4);
    frame.put_u32(id);
    frame.freeze()
}

fn control(kind: u16, length_after: usize) -> BytesMut {
    let mut frame = BytesMut::with_capacity(HEADER_BYTES + length_after);
    frame.put_u16(CONTROL);
    frame.put_u16(kind);
    frame.put_u32(length(length_after));
    frame
}

fn length(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// A frame from the server.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Frame {
    /// Data on a stream. `last` marks the end of the stream.
    Data {
        stream: u32,
        last: bool,
        bytes: Bytes,
    },
    /// A stream was aborted.
    Reset {
        stream: u32,
    },
    Ping(u32),
    /// The server takes no further streams.
    GoAway,
    /// Replies, settings and headers: nothing that a client of exec and attach has to act upon.
    Other,
}

/// Reads frames.
pub(super) struct Frames;

impl Decoder for Frames {
    type Item = Frame;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Frame>> {
        let Some(mut head) = buffer.get(..HEADER_BYTES) else { return Ok(None) };
        let (first, second) = (head.get_u32(), head.get_u32());
        let (flags, length) = ((second >> 24) as u8, (second & 0x00ff_ffff) as usize);
        if length > MAX_FRAME {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("SPDY frame of {length} bytes")));
        }
        if buffer.len() < HEADER_BYTES + length {
            buffer.reserve(HEADER_BYTES + length - buffer.len());
            return Ok(None);
        }
        buffer.advance(HEADER_BYTES);
        let mut bytes = buffer.split_to(length).freeze();
        let last = flags & FIN != 0;
        if first >> 31 == 0 {
            return Ok(Some(Frame::Data { stream: first, last, bytes }));
        }
        let mut word = || if bytes.len() < 4 { 0 } else { bytes.get_u32() };
        Ok(Some(match (first & 0xffff) as u16 {
            RST_STREAM => Frame::Reset { stream: word() },
            PING => Frame::Ping(word()),
            GOAWAY => Frame::GoAway,
            _ => Frame::Other,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{Decompress, FlushDecompress};

    #[test]
    fn streams_are_opened_with_their_headers() {
        let (mut opener, mut inflate) = (Opener::new(), Decompress::new(true));
        let mut check = |id: u32, kind: &str| {
            let (opened, frame) = opener.open(&[("streamtype", kind)]).unwrap();
            assert_eq!((opened, &frame[..4]), (id, &[0x80, 3, 0, 1][..]));
            assert_eq!(usize::try_from((&frame[4..]).get_u32()).unwrap(), frame.len() - HEADER_BYTES);
            assert_eq!((&frame[8..]).get_u32(), id);
            let mut plain = Vec::with_capacity(256);
            inflate.decompress_vec(&frame[18..], &mut plain, FlushDecompress::Sync).unwrap();
            let mut expect = vec![0, 0, 0, 1, 0, 0, 0, 10];
            expect.extend(b"streamtype");
            expect.extend([0, 0, 0, kind.len() as u8]);
            expect.extend(kind.as_bytes());
            assert_eq!(plain, expect);
        };
        check(1, "error");
        check(3, "stdout");
    }

    #[test]
    fn frames_are_read_whole() {
        let mut wire = BytesMut::new();
        wire.extend_from_slice(&data(3, false, b"hello"));
        wire.extend_from_slice(&data(3, true, b""));
        wire.extend_from_slice(&pong(2));
        wire.extend_from_slice(&[0x80, 3, 0, 3, 0, 0, 0, 8, 0, 0, 0, 5, 0, 0, 0, 1]);
        wire.extend_from_slice(&[0x80, 3, 0, 7, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0]);
        let (mut partial, mut found) = (BytesMut::new(), Vec::new());
        for byte in wire {
            partial.put_u8(byte);
            found.extend(Frames.decode(&mut partial).unwrap());
        }
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        assert_eq!(
            found,
            [
                Frame::Data { stream: 3, last: false, bytes: bytes("hello") },
                Frame::Data { stream: 3, last: true, bytes: bytes("") },
                Frame::Ping(2),
                Frame::Reset { stream: 5 },
                Frame::GoAway,
            ]
        );
    }

    #[test]
    fn an_endless_frame_is_refused() {
        let mut wire = BytesMut::from(&[0u8, 0, 0, 1, 0, 0xff, 0xff, 0xff][..]);
        assert_eq!(Frames.decode(&mut wire).unwrap_err().to_string(), "SPDY frame of 16777215 bytes");
    }

    #[test]
    fn fuzz_spdy() {
        fn read(input: &[u8], chunk_size: usize) -> Option<Vec<Frame>> {
            let mut buffer = BytesMut::new();
            let mut frames = Vec::new();
            for chunk in input.chunks(chunk_size) {
                buffer.put_slice(chunk);
                while let Some(frame) = Frames.decode(&mut buffer).ok()? {
                    frames.push(frame);
                }
            }
            Some(frames)
        }
        let opening = Opener::new().open(&[("streamtype", "error")]).unwrap().1;
        let seeds = [
            [opening, data(1, true, b"hello"), pong(2)].concat(),
            [control(RST_STREAM, 0), control(GOAWAY, 0)].concat(),
        ];
        support::fuzz::bytes(seeds, |input| assert_eq!(read(input, 3), read(input, usize::MAX)));
    }
}
