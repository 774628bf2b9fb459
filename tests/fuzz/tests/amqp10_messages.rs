//! Fuzzes the sections of AMQP 1.0 messages, their conversions, and filter expressions.

use bytes::BytesMut;
use warren_broker_core::message::MessageParts;
use warren_broker_core::message::amqp10::{Buffers, History, encode};
use warren_broker_core::message::filter::{Evaluation, Expression, Kind};
use warren_fuzz::bytes_up_to;
use warren_protocol::Properties;
use warren_protocol::amqp10::{Sections, Value, Writer, descriptor};

const SQL: &str = "NOT ( a.n * -2 % 3 >= 1.5E0 / h.priority ) AND [t] NOT LIKE '%ü_!%%' ESCAPE '!' \
    OR p.user_id IN ( 0x00 , \"it\"\"s\" , TRUE ) OR n + UTC() IS NULL";
const PIECES: [&str; 12] = [
    "",
    "'",
    "[",
    "]",
    ".",
    "ü",
    "0x",
    "0",
    "1e",
    "\0",
    "((((((((",
    "99999999999999999999",
];

fn message() -> BytesMut {
    Writer::collect(|it| {
        it.composite(descriptor::HEADER, |it| _ = it.bool(true).ubyte(1).uint(2));
        it.described(descriptor::MESSAGE_ANNOTATIONS).map(|it| {
            it.symbol("x-cc").string_array(["k"]);
            it.symbol("x-death")
                .map_array([1], |it, count| _ = it.symbol("count").long(count));
        });
        it.composite(descriptor::PROPERTIES, |it| {
            it.value(Value::Uuid([1; 16]))
                .binary(b"u")
                .null()
                .null()
                .string("/queues/%20");
            it.binary(b"c").symbol("t").null().null().timestamp(1000);
        });
        it.described(descriptor::APPLICATION_PROPERTIES)
            .map(|it| _ = it.string("n").int(1).string("t").string("üb%"));
        it.described(descriptor::DATA)
            .binary(b"a")
            .described(descriptor::DATA)
            .binary(b"b");
        it.described(descriptor::FOOTER).map(|_| {});
    })
}

fn compile(sql: &str) -> Result<Expression, String> {
    Expression::compile(&Writer::collect(|it| {
        _ = it.map(|it| _ = it.ulong(Kind::Sql as u64).string(sql));
    }))
}

#[test]
fn accepted_messages_are_valid_in_both_protocols_and_keep_their_bytes() {
    let (seed, filter) = (message().to_vec(), compile(SQL).expect("is valid"));
    bolero::check!()
        .with_generator(bytes_up_to(8))
        .for_each(|edits: &Vec<u8>| {
            let (mut input, mut buffers) = (seed.clone(), Buffers::default());
            for edit in edits.chunks_exact(2) {
                input[usize::from(edit[0]) % seed.len()] = edit[1];
            }
            let Ok((sent, parts)) =
                Sections::scan(&input).and_then(|it| Ok((it, buffers.fill(&it)?)))
            else {
                return assert_ne!(input, seed);
            };
            assert_eq!(Properties::from_raw(parts.properties).validate(), Ok(()));
            for native in [parts.native, &[]] {
                let (parts, mut head) = (MessageParts { native, ..parts }, BytesMut::new());
                let [body, tail] = encode(&parts, History::default(), &mut head);
                let payload = [&head[..], body, tail].concat();
                let found = Sections::scan(&payload).expect("a delivery is valid");
                let is_same = (found.bare_head, found.body_and_footer)
                    == (sent.bare_head, sent.body_and_footer);
                assert!(is_same || native.is_empty());
                let _ = filter.matches(&parts, &mut Evaluation::at(0));
            }
        });
}

#[test]
fn sql_filters_are_refused_or_have_a_bounded_cost() {
    let (message, mut buffers) = (message(), Buffers::default());
    let parts = buffers
        .fill(&Sections::scan(&message).expect("is valid"))
        .expect("is valid");
    let seed = Vec::from_iter(SQL.split_inclusive(' '));
    let pieces = [&seed[..], &PIECES].concat();
    bolero::check!()
        .with_generator(bytes_up_to(8))
        .for_each(|edits: &Vec<u8>| {
            let mut words = seed.clone();
            for edit in edits.chunks_exact(2) {
                words[usize::from(edit[0]) % seed.len()] =
                    pieces[usize::from(edit[1]) % pieces.len()];
            }
            let (sql, mut evaluation) = (words.concat(), Evaluation::at(0));
            match compile(&sql) {
                Ok(filter) => {
                    let negation = compile(&format!("NOT ({sql})")).expect("is valid too");
                    assert_ne!(
                        [filter, negation].map(|it| it.matches(&parts, &mut evaluation)),
                        [true; 2]
                    );
                    assert!(evaluation.cost < 20_000);
                }
                Err(error) => assert!(error.contains(" at character "), "{error}"),
            }
        });
}
