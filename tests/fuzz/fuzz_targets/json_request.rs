//! Fuzzes the JSON request reader of the admin API. The first byte selects the call.
#![no_main]

use komainu_admin::api::rest::read_json_request;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Some((&call_index, body)) = data.split_first() else { return };
    match read_json_request(call_index.into(), body) {
        // Converting JSON to protobuf at most doubles the size. The worst case is a repeated field
        // that has a long protobuf tag and contains only empty strings or objects.
        (call, Ok(encoded)) => assert!(encoded.len() <= 2 * body.len(), "{call}: the request grew"),
        (call, Err(error)) => {
            assert!(!error.is_empty() && error.len() < 4096, "{call}: unusable error: {error}");
            assert!(!error.contains("invalid protobuf"), "{call}: the reader encoded a bad message: {error}");
        }
    }
});
