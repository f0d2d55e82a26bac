//! Generates the replies of the backends.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::conversation::Reply;
use super::oddities::{HEADER_BYTES_LIMIT, HEADER_COUNT_LIMIT, near};
use super::requests::choose_word;

const LOCATIONS: &str = "http://{host}:{port}/docs/ http://{host}:{port}/docs/?a=b https://{host}:{port}/docs/ \
    http://{host}:{port} http://{host}:{port}//x/ http://{host}:{port}/\\x HTTP://{host}:{port}/docs/ \
    http://SHOP.example.com:{port}/docs/ http://{host}/docs/ https://{host}/docs/ http://{authority}/docs/ \
    http://{host}:1/docs/ http://{address}:{port}/docs/ http://{address}/docs/ http://{name}:{port}/docs/ \
    http://{name}.internal:{port}/docs/ http://elsewhere.test:{port}/ /docs/ /v2/items /inner/page //x/ docs";
const HEADER_LINES: [&str; 12] = [
    "Set-Cookie: id=1; Path=/",
    "Set-Cookie: id=1; path=/v2/items",
    "Set-Cookie: SRV=own",
    "Set-Cookie: session=renewed",
    "Cache-Control: public, max-age=60",
    "Cache-Control: no-store",
    "Strict-Transport-Security: max-age=1",
    "etag: \"1\"",
    "X_Underscore: 1",
    "Invalid Name: 1",
    "Invalid[Name]: 1",
    "Invalid{Name}: 1",
];

/// Returns a reply. With `may_close`, the backends may first close some connections without a response.
pub fn generate(rng: &mut StdRng, may_close: bool) -> Reply {
    let mut reply =
        Reply { status: 200, body_length: 20, headers: vec!["Server: test".to_owned()], ..Reply::default() };
    match rng.random_range(0..40) {
        0..6 => {
            reply.status = *[301, 302, 307, 201, 200].choose(rng).unwrap();
            reply.headers.push(format!("Location: {}", choose_word(rng, LOCATIONS)));
        }
        6..11 => reply.headers.push((*HEADER_LINES.choose(rng).unwrap()).to_owned()),
        11..13 => reply.status = *[204, 304, 404, 500, 503].choose(rng).unwrap(),
        13 => reply.body_length = rng.random_range(0..100_000),
        14 => reply.is_chunked = true,
        15 => reply.has_early_hints = true,
        16 => reply.headers.push("Content-Type: text/css".to_owned()),
        17 => {
            reply.headers.push(format!("X-Large: {}", "v".repeat(near(rng, HEADER_BYTES_LIMIT - 1000, 2000))))
        }
        18 => reply.headers.extend((0..near(rng, HEADER_COUNT_LIMIT - 4, 6)).map(|n| format!("X-{n}: v"))),
        _ => {}
    }
    if may_close && rng.random_bool(0.12) {
        reply.closed_attempts = *[1, 1, 1, 2, 3, 4].choose(rng).unwrap();
    }
    reply
}
