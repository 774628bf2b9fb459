//! The bytes of frames, chunks and sub-batches.

use bytes::BytesMut;

use super::{
    ChunkWriter, ClientFrame, Code, Compression, Entry, OffsetSpec, ServerFrame, SubBatch,
    frame_size,
};

#[test]
fn publish_has_the_specified_bytes_and_no_padding() {
    let bytes = b"\0\0\0\x17\0\x02\0\x01\x07\0\0\0\x01\0\0\0\0\0\0\0\x09\0\0\0\x02hi";
    let frame = ClientFrame::Publish {
        publisher: 7,
        entries: vec![(9, Entry::Message(b"hi"))],
    };
    let mut out = BytesMut::new();
    frame.encode(&mut out);
    assert_eq!(&out[..], bytes);
    assert_eq!(ClientFrame::decode(bytes), Ok(frame));
    let error = ClientFrame::decode(&bytes[..26]).expect_err("truncated");
    assert_eq!(
        error.to_string(),
        "field 'entries' of Publish is truncated or invalid"
    );
    out.extend_from_slice(b"!");
    assert!(ClientFrame::decode(&out).is_err());
}

#[test]
fn omitted_properties_and_padded_consumer_updates_are_accepted() {
    let subscribe = ClientFrame::decode(b"\0\0\0\x10\0\x07\0\x01\0\0\0\x01\x02\0\x01s\0\x01\0\x0a");
    assert!(matches!(
        subscribe,
        Ok(ClientFrame::Subscribe { credit: 10, .. })
    ));
    let padded = b"\0\0\0\x14\x80\x1a\0\x01\0\0\0\x05\0\x01\0\x03\0\0\0\0\0\0\0\0";
    let expected = ClientFrame::ConsumerUpdated {
        id: 5,
        code: Code::OK,
        start: OffsetSpec::Next,
    };
    assert_eq!(ClientFrame::decode(padded), Ok(expected));
}

#[test]
fn chunk_ends_at_the_frame_limit_and_detects_corruption() {
    let mut out = BytesMut::new();
    let mut writer = ChunkWriter::new(&mut out, 3, None);
    let added = [b"a", b"b", b"c"].map(|it| writer.push(67, |out| out.extend_from_slice(it)));
    writer.finish(40, 1000);
    assert_eq!((added, frame_size(&out)), ([true, true, false], Some(67)));
    let Ok(ServerFrame::Deliver { chunk, .. }) = ServerFrame::decode(&out) else {
        unreachable!("a delivery");
    };
    assert_eq!((chunk.first_offset, chunk.timestamp), (40, 1000));
    assert_eq!(chunk.entries().last(), Some(Ok(Entry::Message(b"b"))));
    out[66] ^= 1;
    assert!(ServerFrame::decode(&out).is_err());
}

#[test]
fn sub_batch_is_limited_before_and_during_decompression() {
    let large = vec![7_u8; 100_000];
    let messages: [&[u8]; 3] = [b"first", b"", &large];
    for compression in Compression::ALL {
        let mut packed = Vec::new();
        let mut buffer = Vec::new();
        let batch = SubBatch::pack(compression, &messages, &mut packed).expect("fits");
        assert_eq!(batch.unpack(1 << 20, &mut buffer).expect("valid"), messages);
        let error = batch.unpack(1000, &mut buffer).expect_err("too large");
        assert_eq!(error.code(), Code::FRAME_TOO_LARGE);
        let understated = SubBatch { size: 100, ..batch };
        assert!(understated.unpack(1000, &mut buffer).is_err());
        assert!(buffer.len() <= 113, "{compression:?}");
        let miscounted = SubBatch {
            messages: 2,
            ..batch
        };
        assert!(miscounted.unpack(1 << 20, &mut buffer).is_err());
    }
}

#[test]
fn sub_batch_with_a_wrong_checksum_is_refused() {
    let mut packed = Vec::new();
    let batch = SubBatch::pack(Compression::Gzip, &[b"message"], &mut packed).expect("fits");
    let mut data = batch.data.to_vec();
    data[batch.data.len() - 8] ^= 1;
    let corrupt = SubBatch {
        data: &data,
        ..batch
    };
    assert!(corrupt.unpack(1000, &mut Vec::new()).is_err());
}

#[test]
fn sub_batch_is_exact_with_its_true_size_and_without_trailing_bytes() {
    for compression in Compression::ALL {
        let [mut packed, mut plain] = [Vec::new(), Vec::new()];
        let batch = SubBatch::pack(compression, &[b"a", b"b"], &mut packed).expect("fits");
        for size in [2, batch.size, 100] {
            let found = SubBatch { size, ..batch }.examine(100, &mut plain);
            assert_eq!(found.expect("is valid").exact, Some(batch));
        }
        let data = &[batch.data, b"trailer"].concat();
        let found = SubBatch { data, ..batch }.examine(100, &mut plain);
        assert_eq!(found.ok().and_then(|it| it.exact), None);
    }
}
