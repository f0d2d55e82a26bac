//! Size limits for configurations and API requests.
//!
//! The limits leave room for the largest configuration that a cluster accepts (2048 services with
//! 20,480 backends). They apply to input only, never to a configuration that is already stored.

use toml_parser::lexer::TokenKind;

/// The maximum size in bytes of an API request body.
pub const MAX_API_REQUEST_BYTES: usize = 16 << 20;
/// The maximum size in bytes of a TOML text, in UTF-8.
pub const MAX_TOML_LEN: usize = 8 << 20;
/// The maximum number of values in a request. In TOML, keys count as values too.
pub const MAX_TOML_KEYS_AND_VALUES: usize = 500_000;
/// The maximum number of JSON objects or protobuf messages in a request. The same limit applies to
/// the tables in one TOML array. Even an empty object, message or table can take about 1 KB of
/// memory.
pub const MAX_PARSED_OBJECT_COUNT: usize = 32_768;
/// The maximum number of errors that are reported for one file.
pub const MAX_REPORTED_ERRORS_PER_FILE: usize = 100;

/// The maximum number of `[`, `{` and `.` characters in a TOML text, excluding strings and
/// comments. Each of these characters can make the parser allocate a table or an array.
const MAX_TOML_TABLES_AND_ARRAYS: usize = 125_000;
/// The maximum number of TOML tokens, including whitespace, newlines and comments. The parser
/// keeps 48 bytes for each.
const MAX_TOML_TOKENS: usize = 1_500_000;

/// Checks the size of a TOML text.
pub(crate) fn check_toml_len(text: &str) -> Result<(), String> {
    if text.len() > MAX_TOML_LEN {
        return Err(format!(
            "the configuration is too large: {} bytes, and the limit is {} MiB",
            text.len(),
            MAX_TOML_LEN >> 20
        ));
    }
    Ok(())
}

/// Counts the tokens of a TOML text without storing them, and fails at the first exceeded limit.
pub(crate) fn check_toml_token_limits(text: &str) -> Result<(), String> {
    let (mut values, mut containers) = (0, 0);
    for (tokens, token) in toml_parser::Source::new(text).lex().enumerate() {
        match token.kind() {
            TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket | TokenKind::Dot => containers += 1,
            TokenKind::Atom
            | TokenKind::BasicString
            | TokenKind::LiteralString
            | TokenKind::MlBasicString
            | TokenKind::MlLiteralString => values += 1,
            _ => {}
        }
        let (limit, what) = if values > MAX_TOML_KEYS_AND_VALUES {
            (MAX_TOML_KEYS_AND_VALUES, "keys and values")
        } else if containers > MAX_TOML_TABLES_AND_ARRAYS {
            (MAX_TOML_TABLES_AND_ARRAYS, "opening brackets and dots")
        } else if tokens > MAX_TOML_TOKENS {
            (MAX_TOML_TOKENS, "tokens")
        } else {
            continue;
        };
        return Err(format!("the configuration is too large: the limit is {limit} {what}"));
    }
    Ok(())
}
